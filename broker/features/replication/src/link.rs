//! Replicates one topic to one cluster: sends the topic's own entries, and acts on the markers that came from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_message::contents::without_gaps;
use magnetar_broker_message::conversion::{is_raw_batch, split_raw_batch};
use magnetar_broker_topic::meters::Oversized;
use magnetar_broker_topic::replication::{self, LinkStatus, PREFIX, SOURCE_LEDGERS_KEPT, SOURCE_POSITION};
use magnetar_broker_topic::{
    Acked, Acks, Delivery, Handle, InitialPosition, StartPosition, SubscriptionType, Timer, TopicError,
    check_subscription_name, is_internal_cursor,
};
use magnetar_common::backoff::Backoff;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::{CommandSend, KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, watch};

use super::Shared;
use super::markers::{Marker, REQUEST};
use super::remote::Remote;
use super::stall::{Stall, stall};
use super::window::Window;
use magnetar_broker_core::client::{ClientError, Consumer, ConsumerOptions, ForeignProducer};
use magnetar_broker_core::service::BrokerService;

/// The delay before a failed link starts again. It doubles with each failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
/// Time for which a link waits for the remote cluster, and after which a link without work disconnects.
const TIMEOUT: Duration = Duration::from_secs(30);
const NO_RECEIPTS: &str = "the remote topic sends no receipts; it may be terminated or over a limit";
const SCHEMAS_MAX: usize = 1_000;
const PERMITS: u32 = 10_000;
/// Memory that an entry without a receipt takes in addition to its bytes.
const ENTRY_COST_BYTES: usize = 128;
/// Maximum size of metadata that is decoded. Decoding can take twenty times the size in memory.
const METADATA_BYTES_MAX: usize = 1 << 20;
static STALLS: FailureLog = FailureLog::new("replicate topics to other clusters");

struct Link {
    service: Arc<BrokerService>,
    name: TopicName,
    topic: Handle,
    shared: Arc<Shared>,
    cluster: String,
    work: watch::Receiver<()>,
    /// The ledgers from which entries were sent since the subscription was last known to be durable.
    ledgers: BTreeSet<LedgerId>,
    /// The last request that the link has tried to answer. A second attempt could hold up the updates behind it.
    answered: Option<Position>,
}

/// The state of a link from one start to its next failure or pause.
struct Session {
    consumer: Consumer,
    flight: Arc<Flight>,
    outlet: Option<Outlet>,
    /// The count of policy changes at which the tenant was last found to be allowed the remote cluster.
    allowed_at: Option<u64>,
}

/// The window is shared with the connection's task, so that a receipt frees memory although the link is waiting for some.
#[derive(Default)]
struct Flight {
    window: Mutex<Window>,
    changed: Notify,
}

struct Outlet {
    producer: ForeignProducer,
    /// The remote version of each local schema version that was sent.
    schemas: BTreeMap<Bytes, Option<Bytes>>,
    /// The local schema version before which all were offered to the remote topic.
    schemas_offered: u64,
    /// The producer's connection lives as long as its cluster's client.
    _remote: Arc<Remote>,
}

/// Runs until it is aborted.
pub(super) async fn run(
    service: Arc<BrokerService>,
    name: TopicName,
    topic: Handle,
    shared: Arc<Shared>,
    cluster: String,
) {
    let work = shared.work.subscribe();
    let mut link =
        Link { service, name, topic, shared, cluster, work, ledgers: BTreeSet::new(), answered: None };
    let mut backoff = BACKOFF;
    loop {
        let mut session = None;
        let outcome = Box::pin(link.serve(&mut session)).await;
        link.report(|status| status.connection = None);
        let Err(Stall(reason)) = outcome else {
            drop(session);
            backoff.reset();
            drop(link.work.changed().await);
            continue;
        };
        let had_worked = session.as_mut().is_some_and(|session| {
            session.outlet = None;
            session.flight.window.lock().receipts() > 0
        });
        // A move of the remote topic ends a working link, which is no stall unless the next attempt fails too.
        if had_worked {
            backoff.reset();
        } else {
            if backoff.is_at_maximum() {
                STALLS.failed(
                    link.service.clock.now(),
                    link.name.as_str(),
                    &format!("cluster {}: {reason}", link.cluster),
                );
            }
            link.report(|status| status.failure = Some(reason));
        }
        if link.shared.snapshots.lock().on_failure() {
            link.shared.needs_ticks.notify_one();
        }
        // The consumer stays meanwhile, so that the topic is not unloaded.
        link.service.clock.sleep(backoff.after_failure()).await;
    }
}

fn decode(bytes: &Bytes, position: Position) -> Result<(MessageMetadata, Bytes), Stall> {
    let parts = entry::split(bytes).ok().filter(|parts| parts.metadata.len() <= METADATA_BYTES_MAX);
    let parts = parts.and_then(|parts| Some((MessageMetadata::decode(parts.metadata).ok()?, parts.payload)));
    parts.ok_or_else(|| stall(format_args!("the entry {position} cannot be decoded")))
}

fn cumulative(position: Position) -> Acks {
    Acks { cumulative: true, entries: vec![Acked { position, remaining: Vec::new(), batch_size: None }] }
}

impl Session {
    /// Acknowledges what the remote topic has stored. Fails if it has refused anything.
    fn settle(&self) -> Result<(), Stall> {
        let mut window = self.flight.window.lock();
        if let Some(position) = window.take_confirmed() {
            self.consumer.acknowledge_unconfirmed(cumulative(position));
        }
        window.failure().map_or(Ok(()), |reason| Err(stall(reason)))
    }
}

impl Link {
    fn report(&self, change: impl FnOnce(&mut LinkStatus)) {
        if let Some(status) = self.shared.statuses.lock().get_mut(&self.cluster) {
            change(status);
        }
    }

    fn subscription(&self) -> String {
        format!("{PREFIX}{}", self.cluster)
    }

    async fn in_time<T>(&self, work: impl Future<Output = Result<T, Stall>>) -> Result<T, Stall> {
        tokio::select! {
            biased;
            done = work => done,
            () = async { self.service.clock.sleep(TIMEOUT).await } => Err(stall("the remote cluster does not respond")),
        }
    }

    /// Returns when the link has had no work for a while.
    async fn serve(&mut self, session: &mut Option<Session>) -> Result<(), Stall> {
        let options = ConsumerOptions {
            subscription: self.subscription(),
            consumer_name: Some("replicator".into()),
            kind: SubscriptionType::Exclusive,
            initial_position: InitialPosition::Earliest,
            is_durable: true,
            start: None,
        };
        let consumer =
            Consumer::attach(&self.service.messaging, &self.name, self.topic.clone(), options).await?;
        let session =
            session.insert(Session { consumer, flight: Arc::default(), outlet: None, allowed_at: None });
        session.consumer.grant(PERMITS);
        self.work.mark_changed();
        let mut timer = Timer::new(self.service.clock.clone());
        let mut receipts = 0;
        let mut is_busy = false;
        timer.set(Some(self.service.clock.now() + TIMEOUT));
        loop {
            session.settle()?;
            // One topic must leave room for the others on its connection.
            let room =
                session.outlet.as_ref().map_or(usize::MAX, |outlet| outlet.producer.budget().limit() / 4 * 3);
            let has_room = session.flight.window.lock().bytes() < room;
            tokio::select! {
                biased;
                () = session.flight.changed.notified() => {
                    if session.flight.window.lock().failure().is_none() {
                        self.report(|status| status.failure = None);
                    }
                }
                () = timer.expired() => {
                    let window = session.flight.window.lock();
                    let has_receipts = std::mem::replace(&mut receipts, window.receipts()) != receipts;
                    if std::mem::take(&mut is_busy) || has_receipts {
                        timer.set(Some(self.service.clock.now() + TIMEOUT));
                    } else if window.is_empty() {
                        break;
                    } else {
                        return Err(stall(NO_RECEIPTS));
                    }
                }
                _ = self.work.changed() => {
                    let markers = self.shared.snapshots.lock().take(&self.cluster);
                    for marker in markers {
                        is_busy = true;
                        self.send_marker(session, &marker, None).await?;
                    }
                }
                delivery = session.consumer.receive(), if has_room => {
                    is_busy = true;
                    self.handle(session, delivery?).await?;
                }
            }
        }
        self.report(|status| status.failure = None);
        Ok(())
    }

    async fn handle(
        &mut self,
        session: &mut Session,
        Delivery { position, bytes, ack_set, .. }: Delivery,
    ) -> Result<(), Stall> {
        let (mut metadata, mut payload) = decode(&bytes, position)?;
        session.consumer.grant(metadata.num_messages_in_batch().max(1).cast_unsigned());
        // The remote topic would deliver the gaps of a compacted batch as empty messages.
        if !ack_set.is_empty() {
            let converter = Box::pin(self.topic.converter()).await?;
            if let Some(closed) = Box::pin(converter.run(bytes, without_gaps)).await? {
                (metadata, payload) = decode(&closed, position)?;
            }
        }
        self.report(|status| status.reached_ms = Some(metadata.publish_time));
        if let Some(kind) = metadata.marker_type {
            let is_from_remote = metadata.replicated_from.as_ref() == Some(&self.cluster);
            if let Some(marker) = Some(payload)
                .filter(|payload| is_from_remote && payload.len() <= METADATA_BYTES_MAX)
                .and_then(|payload| Marker::decode(kind, payload))
            {
                Box::pin(self.on_marker(session, marker, position)).await?;
            }
        } else {
            if self.shared.snapshots.lock().on_message() {
                self.shared.needs_ticks.notify_one();
            }
            if metadata.replicated_from.is_none()
                && metadata.num_messages_in_batch != Some(0)
                && (metadata.replicate_to.is_empty() || metadata.replicate_to.contains(&self.cluster))
            {
                self.bound_repeats(session, position.ledger_id).await?;
                return self.send(session, metadata, &payload, Some(position)).await;
            }
        }
        session.flight.window.lock().pass(position);
        Ok(())
    }

    /// Keeps the entries that a crash would make the link repeat within the ledgers that the remote topic remembers.
    async fn bound_repeats(&mut self, session: &mut Session, ledger: LedgerId) -> Result<(), Stall> {
        if self.ledgers.len() >= SOURCE_LEDGERS_KEPT && !self.ledgers.contains(&ledger) {
            while !session.flight.window.lock().is_empty() {
                self.in_time(session.flight.changed.notified().map(Ok)).await?;
            }
            session.settle()?;
            self.topic
                .acknowledge_for(&self.subscription(), Acks { cumulative: false, entries: Vec::new() })
                .await?;
            self.ledgers.clear();
        }
        self.ledgers.insert(ledger);
        Ok(())
    }

    async fn on_marker(
        &mut self,
        session: &mut Session,
        marker: Marker,
        stored_at: Position,
    ) -> Result<(), Stall> {
        match marker {
            Marker::Request { id } if self.answered < Some(stored_at) => {
                self.answered = Some(stored_at);
                self.send_marker(session, &Marker::Response { id, position: stored_at }, Some(stored_at))
                    .await?;
            }
            Marker::Request { .. } => {}
            Marker::Response { id, position } => {
                if self.shared.snapshots.lock().on_response(&self.cluster, &id, position, stored_at) {
                    self.shared.work.send_replace(());
                }
            }
            Marker::Update { subscription, places, request } => {
                match places.get(&self.service.config.cluster) {
                    Some(&position) => {
                        let is_valid = self.is_valid_move(position, request, stored_at).await?;
                        self.move_subscription(&subscription, is_valid.then_some(position)).await?;
                    }
                    None if places.is_empty() => self.move_subscription(&subscription, None).await?,
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Returns whether an update that is stored at `stored_at` may move a subscription to `position`.
    async fn is_valid_move(
        &self,
        position: Position,
        request: Option<String>,
        stored_at: Position,
    ) -> Result<bool, Stall> {
        // An update from before this link began may be about an earlier subscription of the same name.
        let properties = self.topic.subscription_properties(&self.subscription(), None).await?;
        let began_at = properties.get(replication::OWN_PROPERTY).and_then(|text| {
            let (ledger, entry) = text.split_once(':')?;
            Some(Position::new(LedgerId(ledger.parse().ok()?), EntryId(entry.parse().ok()?)))
        });
        if position >= stored_at || Some(stored_at) < began_at {
            return Ok(false);
        }
        // This topic gives out only the positions of requests. Any other comes from before a rebuild of the cluster.
        let Some(entry) = self.topic.read(position).await? else { return Ok(false) };
        let Ok((metadata, payload)) = decode(&entry.headers_and_payload, position) else { return Ok(false) };
        if metadata.marker_type != Some(REQUEST) {
            return Ok(false);
        }
        // The rebuilt cluster may have another request at the same position.
        Ok(request.is_none_or(|id| Marker::decode(REQUEST, payload) == Some(Marker::Request { id })))
    }

    /// Creates a replicated subscription if it is missing, and moves it to `position` if that is known.
    async fn move_subscription(&self, name: &str, position: Option<Position>) -> Result<(), Stall> {
        if is_internal_cursor(name)
            || replication::is_replicator(name)
            || check_subscription_name(name).is_err()
        {
            return Ok(());
        }
        let moved = async {
            match self.topic.copy_subscription(name, StartPosition::Earliest, BTreeMap::new()).await {
                Err(TopicError::Exists(_)) if position.is_none() => return Ok(()),
                Ok(()) | Err(TopicError::Exists(_)) => self.topic.replicated(name, Some(true)).await?,
                Err(error) => return Err(error),
            };
            let Some(position) = position else { return Ok(()) };
            self.shared.snapshots.lock().on_moved(name, position);
            self.topic.acknowledge_for(name, cumulative(position)).await
        };
        match moved.await {
            // A limit on subscriptions must not hold up the messages.
            Err(TopicError::NotAllowed(reason)) => {
                tracing::debug!(topic = %self.name, subscription = name, reason, "could not move a replicated subscription");
                Ok(())
            }
            outcome => Ok(outcome?),
        }
    }

    async fn send_marker(
        &self,
        session: &mut Session,
        marker: &Marker,
        position: Option<Position>,
    ) -> Result<(), Stall> {
        let (kind, payload) = marker.encode(&self.service.config.cluster);
        let metadata = MessageMetadata {
            producer_name: "pulsar.marker".into(),
            publish_time: self.service.clock.unix_ms(),
            marker_type: Some(kind),
            replicate_to: vec![self.cluster.clone()],
            ..Default::default()
        };
        self.send(session, metadata, &payload, position).await
    }

    async fn send(
        &self,
        session: &mut Session,
        mut metadata: MessageMetadata,
        payload: &[u8],
        position: Option<Position>,
    ) -> Result<(), Stall> {
        let changes = self.service.policies.changes().count();
        if session.allowed_at != Some(changes) {
            Box::pin(self.check_cluster_allowed()).await?;
            session.allowed_at = Some(changes);
        }
        let outlet = match &mut session.outlet {
            Some(outlet) => outlet,
            empty => empty.insert(self.in_time(Box::pin(self.connect(&session.flight))).await?),
        };
        if let Some(local) =
            metadata.schema_version.take().filter(|version| version.len() == size_of::<u64>())
        {
            if !outlet.schemas.contains_key(&local) {
                // A producer can put any number of invented versions into its messages.
                if outlet.schemas.len() >= SCHEMAS_MAX {
                    outlet.schemas.clear();
                }
                let remote = self.in_time(Box::pin(self.register_schema(outlet, &local))).await?;
                outlet.schemas.insert(local.clone(), remote);
            }
            metadata.schema_version.clone_from(&outlet.schemas[&local]);
        }
        let producer = &outlet.producer;
        if let Some(at) = position
            && is_raw_batch(&metadata)
            && producer.accepts_parts()
        {
            return Box::pin(self.transmit_raw_batch(producer, &session.flight, metadata, payload, at)).await;
        }
        self.transmit(producer, &session.flight, metadata, payload, position, None).await
    }

    /// Sends the records of a Kafka batch that does not fit into one Pulsar entry, or else the batch as it is.
    async fn transmit_raw_batch(
        &self,
        producer: &ForeignProducer,
        flight: &Flight,
        metadata: MessageMetadata,
        payload: &[u8],
        position: Position,
    ) -> Result<(), Stall> {
        let converter = self.topic.converter().await?;
        let raw = (metadata.clone(), Bytes::copy_from_slice(payload));
        let Some(parts) = converter.run(raw, split_raw_batch).await? else {
            return self.transmit(producer, flight, metadata, payload, Some(position), None).await;
        };
        let count = parts.len();
        for (index, (last_delta, part)) in parts.into_iter().enumerate() {
            let (metadata, payload) = decode(&part, position)?;
            let part_end = (index + 1 < count).then_some(last_delta);
            self.transmit(producer, flight, metadata, &payload, Some(position), part_end).await?;
        }
        Ok(())
    }

    /// Sends one entry. If more parts of the source entry follow, `part_end` is the offset delta of this part's last record.
    async fn transmit(
        &self,
        producer: &ForeignProducer,
        flight: &Flight,
        mut metadata: MessageMetadata,
        payload: &[u8],
        position: Option<Position>,
        part_end: Option<u32>,
    ) -> Result<(), Stall> {
        let mut source =
            position.map_or("0:0".to_owned(), |at| format!("{}:{}", at.ledger_id.0, at.entry_id.0));
        if let Some(delta) = part_end {
            source = format!("{source}:{delta}");
        }
        metadata.properties.retain(|property| property.key != SOURCE_POSITION);
        metadata.properties.push(KeyValue { key: SOURCE_POSITION.into(), value: source });
        metadata.replicated_from = Some(self.service.config.cluster.clone());
        metadata.txnid_most_bits = None;
        metadata.txnid_least_bits = None;
        // A topic deduplicates only the entries that name a producer.
        if metadata.producer_name.is_empty() {
            metadata.producer_name = self.subscription();
        }
        let command = CommandSend {
            sequence_id: metadata.sequence_id,
            num_messages: metadata.num_messages_in_batch,
            is_chunk: metadata.chunk_id.map(|_| true),
            marker: metadata.marker_type.map(|_| true),
            ..Default::default()
        };
        let entry = entry::build(&metadata, payload);
        let fits = producer.check_size(&entry);
        if let Err(ClientError::TooLarge { bytes, bytes_max }) = fits {
            let subject = self.name.as_str();
            let setting =
                format!("--max-message-size of cluster {}, for which replication waits", self.cluster);
            self.service.note_oversized(Oversized {
                protocol: "replication",
                subject,
                bytes,
                bytes_max,
                setting: &setting,
            });
        }
        fits?;
        let cost = entry.len() + ENTRY_COST_BYTES;
        let budget = producer.budget();
        let ticket = Arc::new(self.in_time(budget.acquire(cost).map(Ok)).await?);
        let mut window = flight.window.lock();
        if let Some(reason) = window.failure() {
            return Err(stall(reason));
        }
        let is_partial = part_end.is_some();
        window.push(position.filter(|_| !is_partial), cost, is_partial, Arc::clone(&ticket));
        drop(window);
        producer.send(command, entry, ticket);
        Ok(())
    }

    /// Stalls the link if its cluster was withdrawn from the tenant. The backlog stays, so that the withdrawal can be undone.
    async fn check_cluster_allowed(&self) -> Result<(), Stall> {
        let namespace = self.name.namespace();
        if self.service.policies.allows_cluster(namespace, &self.cluster).await? {
            return Ok(());
        }
        Err(stall(format_args!(
            "tenant {} may not use cluster {}; remove it from the replication clusters, or have a superuser add it to the tenant's allowed clusters",
            namespace.tenant(),
            self.cluster
        )))
    }

    async fn connect(&self, flight: &Arc<Flight>) -> Result<Outlet, Stall> {
        let service = &self.service;
        let flight = Arc::clone(flight);
        let remote = super::Links::of(service).remotes.get(service, &self.cluster).await?;
        remote.prepare(service, &self.name).await?;
        remote.offer_policies(service, &self.name).await?;
        let listener = move |event| {
            flight.window.lock().on_event(event);
            flight.changed.notify_one();
        };
        let name = format!("{PREFIX}{}-->{}", service.config.cluster, self.cluster);
        // The remote topic checks each entry by itself, if it requires encryption.
        let producer = remote.brokers.open_producer(&self.name, name, true, listener).await?;
        // A former owner would repeat entries that the remote topic no longer remembers.
        if !service.ownership.is_owned(&self.name) {
            return Err(stall("this broker no longer owns the topic"));
        }
        self.report(|status| status.connection = Some((producer.address(), service.clock.unix_ms())));
        Ok(Outlet { producer, schemas: BTreeMap::new(), schemas_offered: 0, _remote: remote })
    }

    /// Returns the remote version of a local schema. A version that this topic does not know is left out.
    async fn register_schema(
        &self,
        Outlet { producer, schemas_offered: offered, .. }: &mut Outlet,
        local: &[u8],
    ) -> Result<Option<Bytes>, Stall> {
        let Ok(version) = local.try_into().map(u64::from_be_bytes) else { return Ok(None) };
        let Some(record) = self.service.schemas.version(&self.name, version).await? else { return Ok(None) };
        // The remote topic may accept the versions only in the order in which this topic has accepted them.
        for (earlier, record) in self.service.schemas.all(&self.name).await? {
            if (*offered..version).contains(&earlier) {
                // The remote topic may refuse a version that no message will need.
                _ = producer.schema_version(record.schema).await;
            }
        }
        *offered = version.max(*offered);
        Ok(producer.schema_version(record.schema).await?)
    }
}
