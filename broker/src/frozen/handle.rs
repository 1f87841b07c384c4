//! Keeps the released handle of a topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_message::{Entry, Form};
use magnetar_broker_topic::policies::{AutoScale, Traffic};
use magnetar_broker_topic::{
    Acked, Acks, AtRest, Bounds, CloseReason, CompactionStatus, ConnectionId, ConsumerKey, ConsumerStats,
    ConsumerUsage, Converter, Departed, Depth, Gauges, History, IndexReader, InternalStats, LastMessageId,
    Origin, PeekedEntry, ProducerKey, ProducerReady, Timeline, TopicStats, Why,
};
use magnetar_common::ids::Position;
use magnetar_common::metadata::Op;

use super::{
    AckWaiter, AddProducer, Publish, SeekTarget, StartPosition, Subscribe, TopicError, TopicPolicies, inner,
};

/// A handle to a loaded topic. It is cheap to clone.
///
/// One caller's requests are handled in call order, except that `flow`, `ack` and `redeliver` overtake other
/// queued requests. A request to a closed topic fails with `TopicError::NotReady`; a caller that caches
/// handles then drops the handle and loads the topic again.
///
/// The topic is the source of truth for its producers and consumers. Once it has removed one, the key is
/// free, whatever state the connection still has. A connection therefore forwards every producer and
/// subscribe request, even for ids that it knows. A request for a key that is still registered succeeds
/// again.
#[derive(Clone)]
pub struct Handle(pub(super) inner::Handle);

impl Handle {
    /// Returns the topic's idle state, or `None` while background work (expiry, retention, quota checks,
    /// cursor writes) is in progress or due.
    pub async fn at_rest(&self) -> Result<Option<AtRest>, TopicError> {
        self.0.at_rest().await.map_err(Into::into)
    }

    /// Returns a lower bound on the storage time of the entries that are not compacted yet, in ms since 1970.
    pub async fn dirty_since_ms(&self) -> Result<Option<u64>, TopicError> {
        self.0.dirty_since_ms().await.map_err(Into::into)
    }

    /// Returns the topic's stats without reading from bookies. Backlog sizes are estimates, and backlog ages
    /// are omitted.
    pub async fn stats(&self) -> Result<TopicStats, TopicError> {
        self.0.stats().await.map_err(Into::into)
    }

    /// Returns the topic's stats with the exact size and age of every backlog. This reads two entries per
    /// subscription from bookies, without blocking the topic.
    #[magnetar_common::boxed]
    pub async fn measured_stats(&self) -> Result<TopicStats, TopicError> {
        self.0.measured_stats().await.map_err(Into::into)
    }

    pub async fn internal_stats(&self) -> Result<InternalStats, TopicError> {
        self.0.internal_stats().await.map_err(Into::into)
    }

    /// Returns the position of the last entry that readers may see. It is never the marker or an aborted entry of a
    /// transaction.
    pub async fn last_position(&self) -> Result<Option<Position>, TopicError> {
        self.0.last_position().await.map_err(Into::into)
    }

    /// Explains why a subscription receives no messages or, if `subscription` is `None`, why nothing is
    /// published.
    pub async fn why(&self, subscription: Option<&str>) -> Result<Why, TopicError> {
        self.0.why(subscription).await.map_err(Into::into)
    }

    /// Opens a ledger for writing in advance, so that the first producer does not have to wait for one.
    pub async fn prepare(&self) -> Result<(), TopicError> {
        self.0.prepare().await.map_err(Into::into)
    }

    /// Returns a snapshot for browsing the stored entries, or only the backlog of `subscription` if one is
    /// given.
    pub async fn history(&self, subscription: Option<&str>) -> Result<History, TopicError> {
        self.0.history(subscription).await.map_err(Into::into)
    }

    /// Returns the converter for this topic's entries.
    pub async fn converter(&self) -> Result<Converter, TopicError> {
        self.0.converter().await.map_err(Into::into)
    }

    /// Returns the entry at `position`, or `None` if there is no readable entry there.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<PeekedEntry>, TopicError> {
        self.0.read(position).await.map_err(Into::into)
    }

    /// Returns the entry at `position` like `Self::read`, converted to the given form.
    pub async fn read_as(&self, position: Position, form: Form) -> Result<Option<Entry>, TopicError> {
        self.0.read_as(position, form).await.map_err(Into::into)
    }

    /// Returns the position of the first entry published at or after `unix_ms`, or `None` if there is none.
    #[magnetar_common::boxed]
    pub async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        self.0.find_by_time(unix_ms).await.map_err(Into::into)
    }

    /// Terminates the topic, so that it accepts no more messages, and returns the position of its last entry.
    /// The change is durable on return.
    #[magnetar_common::boxed]
    pub async fn terminate(&self) -> Result<Option<Position>, TopicError> {
        self.0.terminate().await.map_err(Into::into)
    }

    /// Durably acknowledges all entries for every subscription, and deletes all stored entries regardless of
    /// retention. Disk space is freed when the bookies have run garbage collection.
    #[magnetar_common::boxed]
    pub async fn truncate(&self) -> Result<(), TopicError> {
        self.0.truncate().await.map_err(Into::into)
    }

    /// Triggers the deletion of unneeded ledgers now, instead of at the next scheduled trim.
    pub async fn trim(&self) -> Result<(), TopicError> {
        self.0.trim().await.map_err(Into::into)
    }

    /// Starts a compaction of all durable entries and returns without waiting; see
    /// `Self::compaction_status`. Returns `Exists` if a compaction is in progress.
    #[magnetar_common::boxed]
    pub async fn compact(&self) -> Result<(), TopicError> {
        self.0.compact().await.map_err(Into::into)
    }

    /// Returns the status of the latest compaction since the topic was loaded.
    pub async fn compaction_status(&self) -> Result<CompactionStatus, TopicError> {
        self.0.compaction_status().await.map_err(Into::into)
    }

    /// Returns the topic's user-defined properties. The broker's internal properties are omitted.
    pub async fn properties(&self) -> Result<BTreeMap<String, String>, TopicError> {
        self.0.properties().await.map_err(Into::into)
    }

    /// Sets topic properties, and removes those whose value is `None`. The change is durable on return.
    pub async fn change_properties(&self, changes: Vec<(String, Option<String>)>) -> Result<(), TopicError> {
        self.0.change_properties(changes).await.map_err(Into::into)
    }

    /// Returns the names of all subscriptions, sorted.
    pub async fn subscriptions(&self) -> Result<Vec<String>, TopicError> {
        self.0.subscriptions().await.map_err(Into::into)
    }

    /// Creates a durable subscription, or returns `Exists` if there is one with this name. The subscription
    /// is durable on return.
    #[magnetar_common::boxed]
    pub async fn create_subscription(
        &self,
        name: &str,
        start: StartPosition,
        properties: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        self.0.create_subscription(name, start.into(), properties).await.map_err(Into::into)
    }

    /// Creates a subscription that already exists on another partition or segment of the same topic. The name
    /// is not validated.
    pub async fn copy_subscription(
        &self,
        name: &str,
        start: StartPosition,
        properties: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        self.0.copy_subscription(name, start.into(), properties).await.map_err(Into::into)
    }

    /// Deletes a subscription. Returns `InUse` if consumers are connected and `force` is false.
    #[magnetar_common::boxed]
    pub async fn delete_subscription(&self, name: &str, force: bool) -> Result<(), TopicError> {
        self.0.delete_subscription(name, force).await.map_err(Into::into)
    }

    /// Deletes the consumer's subscription. Returns `ConsumerBusy` if other consumers are connected and
    /// `force` is false.
    pub async fn unsubscribe(&self, key: ConsumerKey, force: bool) -> Result<(), TopicError> {
        self.0.unsubscribe(key, force).await.map_err(Into::into)
    }

    /// Returns the size of the backlog, after all acknowledgements that were sent before. It reads no entry.
    pub async fn depth(&self, subscription: &'static str) -> Result<Depth, TopicError> {
        self.0.depth(subscription).await.map_err(Into::into)
    }

    /// Acknowledges the whole backlog.
    pub async fn skip_all(&self, subscription: &str) -> Result<(), TopicError> {
        self.0.skip_all(subscription).await.map_err(Into::into)
    }

    /// Acknowledges the next `entries` entries of the backlog.
    pub async fn skip(&self, subscription: &str, entries: u64) -> Result<(), TopicError> {
        self.0.skip(subscription, entries).await.map_err(Into::into)
    }

    /// Acknowledges the given entries, whether they are delayed, pending at a consumer or not read yet. The
    /// change is durable on return. Entries that are already acknowledged are ignored. If an entry does not
    /// exist, returns `Invalid` and changes nothing.
    #[magnetar_common::boxed]
    pub async fn skip_ids(&self, subscription: &str, ids: Vec<Position>) -> Result<(), TopicError> {
        self.0.skip_ids(subscription, ids).await.map_err(Into::into)
    }

    /// Acknowledges the given messages like `Self::skip_ids`, and also accepts single messages of a batch.
    #[magnetar_common::boxed]
    pub async fn skip_messages(&self, subscription: &str, ids: Vec<Acked>) -> Result<(), TopicError> {
        self.0.skip_messages(subscription, ids).await.map_err(Into::into)
    }

    /// Moves the cursor of the consumer's subscription. On return, all consumers of the subscription are
    /// disconnected and the new position is durable.
    #[magnetar_common::boxed]
    pub async fn seek(&self, key: ConsumerKey, target: SeekTarget) -> Result<(), TopicError> {
        self.0.seek(key, target.into()).await.map_err(Into::into)
    }

    /// Moves the cursor of the named subscription, like `Self::seek`.
    #[magnetar_common::boxed]
    pub async fn reset_cursor(&self, subscription: &str, target: SeekTarget) -> Result<(), TopicError> {
        self.0.reset_cursor(subscription, target.into()).await.map_err(Into::into)
    }

    /// Acknowledges entries published more than `age_seconds` ago.
    #[magnetar_common::boxed]
    pub async fn expire(&self, subscription: &str, age_seconds: u64) -> Result<(), TopicError> {
        self.0.expire(subscription, age_seconds).await.map_err(Into::into)
    }

    /// Acknowledges all entries before `last`, and `last` itself if `included` is true.
    #[magnetar_common::boxed]
    pub async fn expire_up_to(
        &self,
        subscription: &str,
        last: Position,
        included: bool,
    ) -> Result<(), TopicError> {
        self.0.expire_up_to(subscription, last, included).await.map_err(Into::into)
    }

    /// Returns the n-th entry of the backlog, counting from 1, or `None` if the backlog is shorter.
    #[magnetar_common::boxed]
    pub async fn peek(&self, subscription: &str, n: u64) -> Result<Option<PeekedEntry>, TopicError> {
        self.0.peek(subscription, n).await.map_err(Into::into)
    }

    /// Returns the n-th entry of the backlog like `Self::peek`, converted to the given form.
    pub async fn peek_as(&self, subscription: &str, n: u64, form: Form) -> Result<Option<Entry>, TopicError> {
        self.0.peek_as(subscription, n, form).await.map_err(Into::into)
    }

    /// Returns a snapshot of the subscription's backlog, which can be read outside the topic's task.
    pub async fn backlog(&self, subscription: &str) -> Result<Box<Backlog>, TopicError> {
        self.0.backlog(subscription).await.map(|value| Box::new((*value).into())).map_err(Into::into)
    }

    /// Returns the subscription's properties, after replacing them with `new` if that is given. A change is
    /// durable on return.
    pub async fn subscription_properties(
        &self,
        subscription: &str,
        new: Option<BTreeMap<String, String>>,
    ) -> Result<BTreeMap<String, String>, TopicError> {
        self.0.subscription_properties(subscription, new).await.map_err(Into::into)
    }

    /// Returns the id of the last message that the consumer can read.
    #[magnetar_common::boxed]
    pub async fn last_message_id(&self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        self.0.last_message_id(key).await.map_err(Into::into)
    }

    /// Returns the stats of one consumer.
    pub async fn consumer_stats(&self, key: ConsumerKey) -> Result<ConsumerStats, TopicError> {
        self.0.consumer_stats(key).await.map_err(Into::into)
    }

    /// Returns the topic's full name.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Returns the gauges as last written, and whether `Self::gauges` may have newer values. Does not wake
    /// the topic's task.
    pub fn last_gauges(&self, now: Duration) -> (Gauges, bool) {
        self.0.last_gauges(now)
    }

    pub async fn gauges(&self) -> Result<Gauges, TopicError> {
        self.0.gauges().await.map_err(Into::into)
    }

    /// Returns whether the topic is terminated. Does not wake the topic's task.
    pub fn is_terminated(&self) -> bool {
        self.0.is_terminated()
    }

    /// Returns whether the topic's task has ended or is about to end. If so, the caller must load the topic
    /// again.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Resolves when the topic's task has ended and its ledgers are closed.
    pub async fn closed(&self) {
        self.0.closed().await
    }

    /// Returns whether a publish rate limit applies to the topic.
    pub fn is_limited(&self) -> bool {
        self.0.is_limited()
    }

    /// Returns whether both handles refer to the same topic task.
    pub fn same_topic(&self, other: &Handle) -> bool {
        self.0.same_topic(&other.0)
    }

    /// Waits until the topic's mailbox has capacity for publishes and requests. A connection awaits this
    /// before it reads more from its socket, which bounds the queue. Cancel-safe.
    pub async fn ready(&self) {
        self.0.ready().await
    }

    /// Waits until the topic's mailbox has capacity for flow, acknowledgement and redelivery commands. Queued
    /// publishes do not delay this.
    pub async fn ready_for_consumers(&self) {
        self.0.ready_for_consumers().await
    }

    /// Registers a user's producer. A change of the topic epoch is durable before this returns.
    pub async fn add_producer(&self, request: AddProducer) -> Result<ProducerReady, TopicError> {
        self.0.add_producer(request.into()).await.map_err(Into::into)
    }

    /// Registers a producer like `Self::add_producer`. `origin` says whether it publishes users' messages or
    /// the broker's own records.
    pub async fn add_producer_of(
        &self,
        origin: Origin,
        request: AddProducer,
    ) -> Result<ProducerReady, TopicError> {
        self.0.add_producer_of(origin, request.into()).await.map_err(Into::into)
    }

    /// Appends an entry. The producer's client gets the receipt once the entry is durable, in call order.
    /// After a failure the topic sends no receipt and disconnects the producer instead. Entries of an
    /// unregistered producer are dropped, because that producer has already been notified of its removal.
    pub fn publish(&self, publish: Publish) {
        self.0.publish(publish.into())
    }

    /// Closes a producer. Returns when all its earlier messages are durable and their receipts are sent. An
    /// unknown key is ignored.
    pub async fn close_producer(&self, key: ProducerKey) -> Result<(), TopicError> {
        self.0.close_producer(key).await.map_err(Into::into)
    }

    /// Registers a consumer, creating the subscription durably first where needed. No message is sent before `flow`.
    pub async fn subscribe(&self, request: Subscribe) -> Result<(), TopicError> {
        self.0.subscribe(request.into()).await.map_err(Into::into)
    }

    /// Grants a consumer more permits, counted in messages.
    pub fn flow(&self, key: ConsumerKey, permits: u32) {
        self.0.flow(key, permits)
    }

    /// Acknowledges messages. The waiter, if any, is notified when the cursor is durable or when that fails.
    pub fn ack(&self, key: ConsumerKey, acks: Acks, waiter: Option<AckWaiter>) {
        self.0.ack(key, acks, waiter.map(Into::into))
    }

    /// Requests redelivery of the given entries, or of all the consumer's unacknowledged entries if `ids` is
    /// empty.
    pub fn redeliver(&self, key: ConsumerKey, ids: Vec<Position>, epoch: Option<u64>) {
        self.0.redeliver(key, ids, epoch)
    }

    /// Removes a consumer. Its unacknowledged messages are redelivered to the other consumers. An unknown key
    /// is ignored.
    pub async fn close_consumer(&self, key: ConsumerKey) -> Result<(), TopicError> {
        self.0.close_consumer(key).await.map_err(Into::into)
    }

    /// Removes all producers and consumers of a closed connection.
    pub fn connection_closed(&self, connection: ConnectionId) {
        self.0.connection_closed(connection)
    }

    /// Reports that a full connection has capacity again, so that dispatch to it resumes.
    pub fn writable(&self, connection: ConnectionId) {
        self.0.writable(connection)
    }

    /// Replaces the topic's policies.
    pub fn set_policies(&self, policies: TopicPolicies) {
        self.0.set_policies(policies.into())
    }

    /// Closes the topic like `Self::close` with `Unload`, but returns the clients without notifying them,
    /// so that the caller can redirect them to the next owner. Returns no clients if the topic was already
    /// closed.
    pub async fn hand_over(&self) -> Departed {
        self.0.hand_over().await
    }

    /// Closes the topic if another broker has opened it since it was loaded here. Its clients then reconnect
    /// to a reloaded topic.
    ///
    /// # Errors
    ///
    /// Fails only if the metadata store could not be read, in which case the topic stays open.
    pub async fn close_if_taken_over(&self) -> Result<(), TopicError> {
        self.0.close_if_taken_over().await.map_err(Into::into)
    }

    /// Disconnects producers and consumers, persists the cursors, closes the ledger (or deletes all data) and
    /// ends the task. Closing a closed topic succeeds, unless `reason` is a deletion.
    pub async fn close(&self, reason: CloseReason) -> Result<(), TopicError> {
        self.0.close(reason).await.map_err(Into::into)
    }

    /// Closes the topic like `Self::close`. A deletion writes `mark` after the topic has agreed to it and
    /// has stopped serving, and before anything is deleted. The write fails if another broker has taken the
    /// topic over.
    pub async fn close_marking(&self, reason: CloseReason, mark: Option<Op>) -> Result<(), TopicError> {
        self.0.close_marking(reason, mark).await.map_err(Into::into)
    }

    /// Indexes the topic if necessary, and returns a watch of its index bounds that is updated until the
    /// topic closes. Returns `NotReady` while another caller is indexing. Cancel-safe: indexing continues.
    #[magnetar_common::boxed]
    pub async fn index(&self) -> Result<tokio::sync::watch::Receiver<Bounds>, TopicError> {
        self.0.index().await.map_err(Into::into)
    }

    /// Returns a reader by index, after indexing the topic if necessary; see `Self::index`.
    #[magnetar_common::boxed]
    pub async fn index_reader(&self) -> Result<IndexReader, TopicError> {
        self.0.index_reader().await.map_err(Into::into)
    }

    /// Durably advances the start index to `start`, and trims the earlier ledgers that no subscription needs.
    pub async fn delete_before(&self, start: u64) -> Result<(), TopicError> {
        self.0.delete_before(start).await.map_err(Into::into)
    }

    /// Returns the index of the first entry that a subscription has not acknowledged in full, or `None` if there is no such
    /// subscription. The topic must be indexed. The call counts as a use of the subscription, which postpones its expiry.
    #[magnetar_common::boxed]
    pub async fn subscription_index(&self, subscription: &str) -> Result<Option<u64>, TopicError> {
        self.0.subscription_index(subscription).await.map_err(Into::into)
    }

    /// Returns, for each entry, `None` if the subscription has acknowledged it, and otherwise the bit set of its
    /// unacknowledged messages. An empty set stands for all of them.
    pub async fn unacknowledged(
        &self,
        subscription: &str,
        positions: Vec<Position>,
    ) -> Result<Vec<Option<Vec<u64>>>, TopicError> {
        self.0.unacknowledged(subscription, positions).await.map_err(Into::into)
    }

    /// Acknowledges entries, and returns when that is durable. Unlike a skip, it shares the cursor's write with others.
    pub async fn acknowledge_for(&self, subscription: &str, acks: Acks) -> Result<(), TopicError> {
        self.0.acknowledge_for(subscription, acks).await.map_err(Into::into)
    }

    /// Reports that the protocol handler rejected a message of this producer. The report is ordered with
    /// calls of `Handle::publish`.
    pub fn note_refused_send(&self, key: ProducerKey) {
        self.0.note_refused_send(key)
    }

    /// Terminates the segment but delays disconnecting its producers, so that they learn of the change from
    /// the new layout. If the Java client closes a producer that has just been disconnected or rejected, it
    /// can drop a pending send without completing it, and the application waits forever.
    #[magnetar_common::boxed]
    pub async fn seal(&self) -> Result<(), TopicError> {
        self.0.seal().await.map_err(Into::into)
    }

    /// Returns the segment's current traffic, and its auto-scale policy if one is set.
    pub async fn traffic(&self) -> Result<(Traffic, Option<Arc<AutoScale>>), TopicError> {
        self.0.traffic().await.map_err(Into::into)
    }

    /// Returns whether the segment is terminated and the subscription has acknowledged all of it. The cursor
    /// is persisted before true is returned, so that a crash cannot redeliver messages after those of the
    /// segment's children.
    pub async fn is_drained(&self, subscription: &str) -> Result<bool, TopicError> {
        self.0.is_drained(subscription).await.map_err(Into::into)
    }

    /// Returns the time since the last delivery to the subscription's only consumer, if that consumer has
    /// acknowledged nothing since it connected.
    pub async fn silent_for(&self, subscription: &str) -> Result<Option<Duration>, TopicError> {
        self.0.silent_for(subscription).await.map_err(Into::into)
    }

    /// Returns whether the segment is terminated and no subscription or reader needs any of its entries. A
    /// compacted segment is always needed.
    pub async fn is_spent(&self) -> Result<bool, TopicError> {
        self.0.is_spent().await.map_err(Into::into)
    }

    /// Sets the subscriptions and consumers that coordinators manage for this topic. Later subscribe and
    /// create requests count them against the topic's limits.
    pub async fn set_outside_usage(&self, usage: ConsumerUsage) -> Result<(), TopicError> {
        self.0.set_outside_usage(usage).await.map_err(Into::into)
    }

    /// Returns the topic's timeline. Reads three entries, outside the topic's task.
    #[magnetar_common::boxed]
    pub async fn timeline(&self) -> Result<Timeline, TopicError> {
        self.0.timeline().await.map_err(Into::into)
    }
}

impl From<inner::Handle> for Handle {
    fn from(current: inner::Handle) -> Self {
        Self(current)
    }
}

impl From<Handle> for inner::Handle {
    fn from(released: Handle) -> Self {
        released.0
    }
}

pub struct Backlog(pub(super) inner::Backlog);

impl Backlog {
    /// Advances the scan to `first`. The scan never moves back.
    pub fn skip_to(&mut self, first: Position) {
        self.0.skip_to(first)
    }

    /// Returns whether the scan stopped early because it had to skip too many acknowledged entries.
    pub fn was_left(&self) -> bool {
        self.0.was_left()
    }

    /// Returns the next unacknowledged entries in order. Returns none at the end of the backlog, or if the
    /// scan stopped early.
    pub async fn next(&mut self) -> Result<Vec<PeekedEntry>, TopicError> {
        self.0.next().await.map_err(Into::into)
    }
}

impl From<inner::Backlog> for Backlog {
    fn from(current: inner::Backlog) -> Self {
        Self(current)
    }
}
