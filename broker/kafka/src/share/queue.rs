//! Attaches a share group to the delivery engine of a partition. All its members on this broker share the attachment.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use magnetar_broker_core::keyed_locks::KeyedLocks;
use magnetar_broker_core::readers;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::accounts::Charge;
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::{
    ConsumerKey, Handle, LengthLimit, NO_HOLDER, QueueCommand, QueueOptions, Settlement, TopicEvent, Traits,
    Why, client_with_callback,
};
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::settings::{ShareGroup, Start};
use crate::context::{Context, OpenPartition};
use crate::error::KafkaError;

/// Maximum time for which an attachment outlives its last member to store dead letters. The next attachment stores the rest.
const DEAD_LETTERS_TIMEOUT: Duration = Duration::from_secs(30);
const DEAD_LETTERS_INTERVAL: Duration = Duration::from_millis(50);

/// A partition and the name of a group.
type Key = (TopicName, String);

/// An attachment to the engine. Dropping it leaves the leases in force until their deadlines.
pub(super) struct Queue {
    pub(super) topic: Handle,
    pub(super) group: String,
    key: ConsumerKey,
    /// Whether the topic has closed, or the subscription was reset or deleted.
    has_ended: Arc<AtomicBool>,
    members: AtomicUsize,
    clock: SharedClock,
}

#[derive(Default)]
pub(crate) struct Queues {
    attached: Mutex<HashMap<Key, Weak<Queue>>>,
    attaching: KeyedLocks<Key, ()>,
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.topic.connection_closed(self.key.connection);
    }
}

impl Queue {
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst) || self.topic.is_closed()
    }

    pub(super) fn add_member(&self) {
        self.members.fetch_add(1, Ordering::SeqCst);
    }

    /// Removes a member. After the last one, the attachment and `charge` stay until the dead letters are stored.
    pub(super) fn remove_member(self: Arc<Self>, charge: Charge) {
        let was_last = self.members.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                self.await_dead_letters().await;
                drop(charge);
            });
        }
    }

    async fn await_dead_letters(&self) {
        let deadline = self.clock.now() + DEAD_LETTERS_TIMEOUT;
        while self.members.load(Ordering::SeqCst) == 0 && self.clock.now() < deadline {
            let (reply, status) = oneshot::channel();
            self.send(vec![QueueCommand::Status { waits: false, reply }]);
            if !status.await.is_ok_and(|status| status.leaving > 0) {
                return;
            }
            self.clock.sleep(DEAD_LETTERS_INTERVAL).await;
        }
    }

    pub(super) fn send(&self, commands: Vec<QueueCommand>) {
        self.topic.command_queue(self.key, 0, commands);
    }

    pub(super) fn settle(&self, messages: Vec<MessageId>, how: Settlement) {
        if !messages.is_empty() {
            self.send(vec![QueueCommand::Settle { holder: NO_HOLDER, messages, how }]);
        }
    }
}

pub(super) async fn options(
    context: &Context,
    topic: &TopicName,
    name: &str,
    group: &ShareGroup,
) -> Result<QueueOptions, KafkaError> {
    let has_policy =
        context.service.policies.of(topic).await?.dead_letters.of(topic.as_str(), name).is_some();
    Ok(QueueOptions {
        priority_max: 0,
        message_ttl_ms: None,
        limit: LengthLimit::default(),
        drops_head: false,
        failed_attempts_max: group.failed_attempts_max(has_policy),
        has_single_active_consumer: false,
        is_deleted_when_unused: false,
        describe: |_| Traits::default(),
        dead_letters: None,
    })
}

impl Queues {
    /// Returns the group's attachment to a partition, and creates it and the subscription if necessary.
    pub(super) async fn get(
        &self,
        context: &Context,
        opened: &OpenPartition,
        name: &str,
    ) -> Result<Arc<Queue>, KafkaError> {
        let place = (opened.topic.clone(), name.to_owned());
        let _turn = self.attaching.lock(&place).await;
        let known = self.attached.lock().get(&place).and_then(Weak::upgrade);
        if let Some(queue) = known.filter(|queue| !queue.has_ended()) {
            return Ok(queue);
        }
        create_subscription(context, opened, name).await?;
        let options = options(context, &opened.topic, name, &*context.known_share_group(name)?).await?;
        let key = ConsumerKey { connection: context.service.new_client_id(), consumer_id: 0 };
        let has_ended = Arc::new(AtomicBool::new(false));
        // The queue exists before the request, so that its drop ends the attachment if this call is cancelled.
        let queue = Arc::new(Queue {
            topic: opened.handle.clone(),
            group: name.into(),
            key,
            has_ended: Arc::clone(&has_ended),
            members: AtomicUsize::new(0),
            clock: Arc::clone(&context.service.clock),
        });
        let on_event = move |event| {
            _ = has_ended.fetch_or(matches!(event, TopicEvent::Detached { .. }), Ordering::SeqCst)
        };
        let client = client_with_callback(key.connection, "broker".into(), "Kafka".into(), on_event);
        opened.handle.attach_queue(name, key, client, options).await?;
        let mut attached = self.attached.lock();
        if attached.len() == attached.capacity() {
            attached.retain(|_, queue| queue.strong_count() > 0);
        }
        attached.insert(place, Arc::downgrade(&queue));
        Ok(queue)
    }

    /// Corrects the diagnosis of a subscription whose consumers are a share group's members, which the topic does not see.
    pub(crate) fn explain(&self, topic: &TopicName, group: &str, why: &mut Why) {
        let queue = self.attached.lock().get(&(topic.clone(), group.to_owned())).and_then(Weak::upgrade);
        let members = queue.map_or(0, |queue| queue.members.load(Ordering::SeqCst));
        if members > 0 {
            why.flowing = true;
            why.because = format!("a Kafka share group ({members} members) fetches from the subscription");
        }
    }
}

async fn create_subscription(
    context: &Context,
    opened: &OpenPartition,
    name: &str,
) -> Result<(), KafkaError> {
    let service = &context.service;
    let mut reader = opened.handle.index_reader().await?;
    if let Some(offset) = opened.handle.subscription_index(name).await? {
        return register(&opened.handle, name, offset).await;
    }
    if !service.may_create_subscription(&opened.topic).await? {
        let reason = format!(
            "{} has no subscription {name:?}, and its namespace does not allow auto-creation",
            opened.topic
        );
        return Err(KafkaError::new(Code::TopicAuthorizationFailed, reason));
    }
    service.count_outside_consumers(&opened.topic, &opened.handle).await;
    let end = reader.bounds().map_or(0, |bounds| bounds.stable);
    // A wrong start would skip records for good, so a copy that may lag behind is not enough.
    let start = match context.current_share_group(name).await?.start() {
        Start::Earliest => 0,
        Start::Latest => u64::MAX,
        Start::SecondsAgo(seconds) => {
            let since_ms = service.clock.unix_ms().saturating_sub(seconds.saturating_mul(1_000));
            reader.first_since(since_ms).await?.map_or(end, |(offset, _)| offset)
        }
    };
    start_at(service, &opened.handle, name, start).await
}

/// Creates a group's subscription at an offset, or moves it forward to it, and registers the group.
pub(super) async fn start_at(
    service: &BrokerService,
    topic: &Handle,
    name: &str,
    offset: u64,
) -> Result<(), KafkaError> {
    let Some(first) = topic.compacted_only_until(offset).await? else {
        topic.index_reader().await?.advance_subscription(name, offset).await?;
        return register(topic, name, offset).await;
    };
    if !readers::are_recorded(service).await? {
        let reason = format!(
            "a share group reads compacted records only after the upgrade is finalised; reset its offset to {first} or later"
        );
        return Err(KafkaError::new(Code::InvalidRequest, reason));
    }
    topic.create_before_compacted(name).await?;
    register(topic, name, offset).await?;
    Ok(topic.reset_to_index(name, offset).await?)
}

/// Registers a group whose next offset is this one. Without a registration, it would hold its records beyond the retention,
/// and skip those that only the compacted ledger has.
async fn register(topic: &Handle, name: &str, offset: u64) -> Result<(), KafkaError> {
    let Err(error) = topic.change_readers(ReaderChange::Add(ReaderKind::ShareGroup, name.into())).await
    else {
        return Ok(());
    };
    if topic.compacted_only_until(0).await?.is_some_and(|first| offset <= first) {
        return Err(error.into());
    }
    tracing::warn!(topic = topic.name(), group = name, %error, "could not register a share group; its next member retries");
    Ok(())
}
