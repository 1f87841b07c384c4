//! Attaches a subscription to the engine for clients that pull leases with deadlines at the topic's owner.
//!
//! All members of a group on this broker share one attachment. Its leases outlive it until their deadlines.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use magnetar_broker_cluster::jobs;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_topic::accounts::Charge;
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{
    ConsumerKey, Handle, NO_HOLDER, QueueCommand, QueueOptions, Settlement, TopicError, TopicEvent,
    client_with_callback,
};
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// Maximum time for which an attachment outlives its last member to store dead letters. The next attachment stores the rest.
const DEAD_LETTERS_TIMEOUT: Duration = Duration::from_secs(30);

/// A topic and the name of a subscription.
type Key = (TopicName, String);

/// An attachment to the engine, which ends when it is dropped.
pub struct PullQueue {
    pub topic: Handle,
    pub subscription: String,
    key: ConsumerKey,
    /// Whether the topic has closed, or the subscription was reset or deleted.
    has_ended: Arc<AtomicBool>,
    members: AtomicUsize,
    member_joined: Notify,
    clock: SharedClock,
}

#[derive(Default)]
pub struct PullQueues {
    attached: Mutex<HashMap<Key, Weak<PullQueue>>>,
    attaching: KeyedLocks<Key, ()>,
}

impl Drop for PullQueue {
    fn drop(&mut self) {
        self.topic.connection_closed(self.key.connection);
    }
}

impl PullQueue {
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst) || self.topic.is_closed()
    }

    pub fn add_member(&self) {
        self.members.fetch_add(1, Ordering::SeqCst);
        self.member_joined.notify_waiters();
    }

    /// Removes a member. After the last one, the attachment and `charge` stay until the dead letters are stored.
    pub fn remove_member(self: Arc<Self>, charge: Charge) {
        let was_last = self.members.fetch_sub(1, Ordering::SeqCst) == 1;
        if was_last && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                self.await_dead_letters().await;
                drop(charge);
            });
        }
    }

    /// Waits until the dead letters are stored, or until a new member keeps the attachment.
    async fn await_dead_letters(&self) {
        let joined = self.member_joined.notified();
        if self.members.load(Ordering::SeqCst) > 0 {
            return;
        }
        let (reply, stored) = oneshot::channel();
        self.send(vec![QueueCommand::AwaitDeadLetters { reply }]);
        tokio::select! {
            biased;
            () = joined => {}
            _ = jobs::within(&self.clock, DEAD_LETTERS_TIMEOUT, stored) => {}
        }
    }

    pub fn send(&self, commands: Vec<QueueCommand>) {
        self.topic.command_queue(self.key, 0, commands);
    }

    pub fn settle(&self, messages: Vec<MessageId>, how: Settlement) {
        if !messages.is_empty() {
            self.send(vec![QueueCommand::Settle { holder: NO_HOLDER, messages, how }]);
        }
    }
}

impl PullQueues {
    /// Returns the attachment to a subscription. If there is none, `prepare` runs first: it creates the subscription if
    /// necessary, and returns its options. The topic's statistics show `client_version`.
    pub async fn get<E: From<TopicError>>(
        &self,
        node: &Node,
        key: Key,
        topic: &Handle,
        client_version: &str,
        prepare: impl Future<Output = Result<QueueOptions, E>>,
    ) -> Result<Arc<PullQueue>, E> {
        let _turn = self.attaching.lock(&key).await;
        if let Some(queue) = self.find(&key).filter(|queue| !queue.has_ended()) {
            return Ok(queue);
        }
        let options = prepare.await?;
        let consumer = ConsumerKey { connection: node.new_client_id(), consumer_id: 0 };
        let has_ended = Arc::new(AtomicBool::new(false));
        // The queue exists before the request, so that its drop ends the attachment if this call is cancelled.
        let queue = Arc::new(PullQueue {
            topic: topic.clone(),
            subscription: key.1.clone(),
            key: consumer,
            has_ended: Arc::clone(&has_ended),
            members: AtomicUsize::new(0),
            member_joined: Notify::new(),
            clock: Arc::clone(&node.clock),
        });
        let on_event = move |event| {
            has_ended.fetch_or(matches!(event, TopicEvent::Detached { .. }), Ordering::SeqCst);
        };
        let client =
            client_with_callback(consumer.connection, "broker".into(), client_version.into(), on_event);
        topic.attach_queue(&queue.subscription, consumer, client, options).await?;
        let mut attached = self.attached.lock();
        if attached.len() == attached.capacity() {
            attached.retain(|_, queue| queue.strong_count() > 0);
        }
        attached.insert(key, Arc::downgrade(&queue));
        Ok(queue)
    }

    /// Returns the number of members that pull from a subscription at this broker. The topic does not see them.
    pub fn members(&self, key: &Key) -> usize {
        self.find(key).map_or(0, |queue| queue.members.load(Ordering::SeqCst))
    }

    fn find(&self, key: &Key) -> Option<Arc<PullQueue>> {
        self.attached.lock().get(key).and_then(Weak::upgrade)
    }
}
