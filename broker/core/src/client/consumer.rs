//! Implements the consumer, which has the same interface for subscriptions on this broker and on other
//! brokers.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::{
    AckError, AckWaiter, Acks, ConsumerKey, Delivery, Handle, InProcess, InitialPosition, KeySharedPolicy,
    StartPosition, Subscribe, SubscriptionType, TopicError, TopicEvent, Welcome,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::message::summarize_entry;

use super::permits::Permits;
use super::relay::RemoteConsumer;
use super::retry::{RETRY_DELAY_MIN, with_retries};
use super::{ClientError, Messaging};

/// The options of a consumer.
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    pub subscription: String,
    /// The consumer's name. The topic chooses one if this is `None`. The `subscribeRate` policy is counted
    /// per name.
    pub consumer_name: Option<String>,
    pub kind: SubscriptionType,
    /// The start position of the subscription, if it does not exist yet.
    pub initial_position: InitialPosition,
    /// Whether the subscription is durable. A non-durable subscription ends when its topic is unloaded, and
    /// its consumer fails with [`ClientError::Detached`].
    pub is_durable: bool,
    /// The first entry for a subscription that is not durable. It overrides `initial_position`.
    pub start: Option<Position>,
}

/// Receives the entries of one subscription in Pulsar's format. Dropping the consumer leaves the subscription.
///
/// The consumer of a durable subscription follows its topic. After a move or a broken connection it subscribes again, keeps its
/// unused permits, and receives the unacknowledged entries again. It fails if it cannot subscribe within 30 s.
pub struct Consumer {
    target: Arc<Target>,
    state: State,
    permits: Permits,
    /// Entries that arrived while the consumer waited for an acknowledgement. The permits at the topic bound
    /// their number.
    buffered: VecDeque<Delivery>,
    /// The charge for `buffered`.
    charge: Charge,
    next_request_id: u64,
    has_reached_end: bool,
}

struct Target {
    messaging: Arc<Messaging>,
    topic: TopicName,
    options: ConsumerOptions,
    /// Whether the consumer subscribes again after it was detached.
    follows: bool,
}

enum State {
    Subscribed(Source),
    /// The consumer is resubscribing. The future is stored here so that it survives a cancelled call.
    Subscribing(BoxFuture<'static, Result<Source, ClientError>>),
    Failed(ClientError),
}

enum Source {
    Local(InProcess, ConsumerKey),
    Remote(RemoteConsumer),
}

impl Consumer {
    /// Subscribes to a topic of any broker. The topic and the subscription are created if the namespace allows auto-creation.
    /// Nothing is delivered before [`Self::grant`].
    #[magnetar_common::boxed]
    pub async fn subscribe(
        messaging: &Arc<Messaging>,
        topic: &TopicName,
        options: ConsumerOptions,
    ) -> Result<Consumer, ClientError> {
        let follows = options.is_durable;
        let target = Target { messaging: Arc::clone(messaging), topic: topic.clone(), options, follows };
        let source =
            with_retries(&messaging.node.clock, ClientError::is_retriable, || target.subscribe()).await?;
        Ok(Consumer::new(target, source))
    }

    /// Subscribes to a loaded topic of this broker. The consumer fails with [`ClientError::Detached`] when the topic is
    /// unloaded or the subscription is reset.
    #[magnetar_common::boxed]
    pub async fn attach(
        messaging: &Arc<Messaging>,
        name: &TopicName,
        topic: Handle,
        options: ConsumerOptions,
    ) -> Result<Consumer, ClientError> {
        let target =
            Target { messaging: Arc::clone(messaging), topic: name.clone(), options, follows: false };
        let source = target.subscribe_to(topic).await?;
        Ok(Consumer::new(target, source))
    }

    fn new(target: Target, source: Source) -> Consumer {
        let account = target.messaging.node.accounts.of_tenant(target.topic.namespace().tenant());
        Consumer {
            charge: account.charge(Purpose::Queues, 0),
            target: Arc::new(target),
            state: State::Subscribed(source),
            permits: Permits::new(),
            buffered: VecDeque::new(),
            next_request_id: 0,
            has_reached_end: false,
        }
    }

    /// Grants permits for this many more messages. One permit is enough to receive a batch, which then uses
    /// one permit for each of its messages.
    pub fn grant(&mut self, permits: u32) {
        self.permits.grant(permits);
        self.flow();
    }

    /// Returns the next entry. Cancel-safe.
    pub async fn receive(&mut self) -> Result<Delivery, ClientError> {
        let delivery = loop {
            if let Some(delivery) = self.buffered.pop_front() {
                self.charge.subtract(delivery.bytes.len());
                break delivery;
            }
            match self.source().await?.next_wanted().await {
                TopicEvent::Delivered(delivery) => break delivery,
                event => self.on_event(event),
            }
        };
        let messages = if delivery.ack_set.is_empty() {
            summarize_entry(&delivery.bytes).map_or(1, |summary| summary.num_messages)
        } else {
            delivery.ack_set.iter().map(|word| word.count_ones()).sum()
        };
        self.permits.on_received(messages, delivery.bytes.len());
        self.flow();
        Ok(delivery)
    }

    /// Waits until the consumer is detached from its topic, as it is by a move or a reset. Entries that arrive meanwhile are
    /// kept for [`Self::receive`]. Cancel-safe.
    pub async fn detached(&mut self) {
        while let State::Subscribed(source) = &mut self.state {
            source.set_wanted(false);
            let event = source.next().await;
            self.on_event(event);
        }
    }

    /// Returns the key by which the topic knows the consumer, while that is on this broker.
    pub fn local_key(&self) -> Option<ConsumerKey> {
        if let State::Subscribed(Source::Local(_, key)) = &self.state { Some(*key) } else { None }
    }

    /// Acknowledges entries, and returns when the acknowledgement is durable. The acknowledgement is retried
    /// if the topic moves in the meantime.
    pub async fn acknowledge(&mut self, acks: Acks) -> Result<(), ClientError> {
        loop {
            let awaited = self.next_request_id;
            self.next_request_id += 1;
            self.source().await?.acknowledge(acks.clone(), Some(awaited));
            while let State::Subscribed(source) = &mut self.state {
                match source.next().await {
                    TopicEvent::Acknowledged { request_id, outcome, .. } if request_id == awaited => {
                        match outcome {
                            Ok(()) => return Ok(()),
                            Err(AckError::Gone) => self.on_detached(),
                            Err(AckError::NotDurable(reason)) => {
                                return Err(TopicError::Persistence(reason).into());
                            }
                            Err(AckError::NotAllowed(reason)) => {
                                return Err(TopicError::NotAllowed(reason).into());
                            }
                        }
                    }
                    other => self.on_event(other),
                }
            }
        }
    }

    /// Acknowledges entries without waiting. If the topic is moving or its broker crashes, they are redelivered.
    pub fn acknowledge_unconfirmed(&self, acks: Acks) {
        if let State::Subscribed(source) = &self.state {
            source.acknowledge(acks, None);
        }
    }

    /// Asks for an entry again. An Exclusive or Failover subscription redelivers all unacknowledged entries.
    pub fn redeliver(&self, position: Position) {
        match &self.state {
            State::Subscribed(Source::Local(client, key)) => {
                client.topic().redeliver(*key, vec![position], None)
            }
            State::Subscribed(Source::Remote(remote)) => remote.redeliver(position),
            // A consumer that subscribes again receives every unacknowledged entry.
            State::Subscribing(_) | State::Failed(_) => {}
        }
    }

    /// Returns whether the topic is terminated and the subscription has acknowledged all its entries.
    pub fn has_reached_end(&self) -> bool {
        self.has_reached_end
    }

    /// Waits until the consumer is subscribed. Cancel-safe.
    async fn source(&mut self) -> Result<&mut Source, ClientError> {
        if let State::Subscribing(subscribing) = &mut self.state {
            self.state = subscribing.await.map_or_else(State::Failed, State::Subscribed);
            self.flow();
        }
        match &mut self.state {
            State::Subscribed(source) => Ok(source),
            State::Failed(error) => Err(error.clone()),
            State::Subscribing(_) => unreachable!("the subscription was awaited above"),
        }
    }

    fn flow(&mut self) {
        if let State::Subscribed(source) = &self.state
            && let Some(permits) =
                self.permits.poll_flow(matches!(source, Source::Remote(_)) && self.is_memory_scarce())
        {
            match source {
                Source::Local(client, key) => client.topic().flow(*key, permits),
                Source::Remote(remote) => remote.flow(permits),
            }
        }
    }

    fn is_memory_scarce(&self) -> bool {
        self.charge.is_scarce() || self.charge.account().is_scarce(Purpose::Responses)
    }

    fn on_event(&mut self, event: TopicEvent) {
        match event {
            TopicEvent::Delivered(delivery) => {
                self.charge.add(delivery.bytes.len());
                self.buffered.push_back(delivery);
            }
            TopicEvent::Detached { .. } => self.on_detached(),
            TopicEvent::ReachedEnd { .. } => self.has_reached_end = true,
            _ => {}
        }
    }

    fn on_detached(&mut self) {
        // The topic redelivers the buffered entries.
        self.buffered.clear();
        self.charge.set(0);
        self.permits.on_detached();
        self.state = if self.target.follows {
            State::Subscribing(Arc::clone(&self.target).subscribe_again().boxed())
        } else {
            State::Failed(ClientError::Detached)
        };
    }
}

impl Target {
    async fn subscribe_again(self: Arc<Self>) -> Result<Source, ClientError> {
        // The topic may not have noticed yet that the previous consumer of an exclusive subscription is gone.
        let is_retriable = |error: &ClientError| {
            error.is_retriable() || matches!(error, ClientError::Topic(TopicError::ConsumerBusy { .. }))
        };
        self.messaging.node.calls.forget_owner(&self.topic);
        self.messaging.node.clock.sleep(RETRY_DELAY_MIN).await;
        with_retries(&self.messaging.node.clock, is_retriable, || self.subscribe()).await
    }

    #[magnetar_common::boxed]
    async fn subscribe(&self) -> Result<Source, ClientError> {
        let Target { messaging, topic, options, .. } = self;
        let Some(owner) = messaging.node.calls.owner_of(topic).await? else {
            return self.subscribe_to(messaging.node.topics.get_or_load(topic, true).await?).await;
        };
        let remote = RemoteConsumer::subscribe(messaging, &owner, topic, options).await;
        remote.map(Source::Remote).inspect_err(|_| messaging.node.calls.forget_owner(topic))
    }

    async fn subscribe_to(&self, handle: Handle) -> Result<Source, ClientError> {
        let Target { messaging, topic, options, .. } = self;
        let create_missing = !options.is_durable || messaging.node.may_create_subscription(topic).await?;
        let key = ConsumerKey { connection: messaging.node.new_client_id(), consumer_id: 0 };
        let client = InProcess::new(handle.clone(), key.connection)
            .charged_to(messaging.node.accounts.of_tenant(topic.namespace().tenant()));
        let request = Subscribe {
            key,
            subscription: options.subscription.clone(),
            kind: options.kind,
            consumer_name: options.consumer_name.clone(),
            priority: 0,
            durable: options.is_durable,
            start: options.start.map(|position| StartPosition::At { position, ack_set: Vec::new() }),
            rollback: None,
            initial_position: options.initial_position,
            read_compacted: false,
            key_shared: KeySharedPolicy::default(),
            metadata: Default::default(),
            properties: Default::default(),
            consumer_epoch: None,
            create_missing,
            client: client.client(),
            welcome: Welcome::default(),
        };
        messaging.count_outside_consumers(topic, &handle).await;
        handle.subscribe(request).await?;
        Ok(Source::Local(client, key))
    }
}

impl Source {
    /// Returns the next event from the topic. Cancel-safe.
    async fn next(&mut self) -> TopicEvent {
        match self {
            Source::Local(client, _) => client.next().await,
            Source::Remote(remote) => remote.next().await,
        }
    }

    /// Works like [`Self::next`], and lets the topic deliver an entry even while memory is scarce.
    async fn next_wanted(&mut self) -> TopicEvent {
        self.set_wanted(true);
        self.next().await
    }

    fn set_wanted(&self, is_wanted: bool) {
        if let Source::Local(client, _) = self {
            client.set_wanted(is_wanted);
        }
    }

    fn acknowledge(&self, acks: Acks, request_id: Option<u64>) {
        match self {
            Source::Local(client, key) => {
                let waiter = request_id.map(|id| AckWaiter::new(client.client(), key.consumer_id, id));
                client.topic().ack(*key, acks, waiter);
            }
            Source::Remote(remote) => remote.acknowledge(acks, request_id),
        }
    }
}
