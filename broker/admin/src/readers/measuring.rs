//! Measures lags in messages, and finds the targets of resets, in one partition that this broker owns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::policies::REPLICATOR_PREFIX;
use magnetar_broker_topic::retention::ReaderKind as RecordedKind;
use magnetar_broker_topic::{
    COMPACTION_CURSOR, Handle, History, Read, SeekTarget, StartPosition, TopicError, is_internal_cursor,
};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use serde::{Deserialize, Serialize};

use super::{Lag, Member, ReaderKind};
use crate::browse::Id;
use crate::http::error::{AdminError, AdminResult};

/// Size of the read at the start of a backlog, in which its oldest message is looked for.
const SAMPLE_BYTES: usize = 16 << 10;
/// Number of subscriptions whose backlogs are counted at the same time.
const COUNTS_AT_A_TIME: usize = 16;
/// Maximum number of subscriptions, and of offsets, for which one survey reads the time of the oldest message.
pub(super) const SAMPLES_MAX: usize = 50;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Serialize, Deserialize)]
pub(super) struct Survey {
    pub(super) subscriptions: Vec<Surveyed>,
    /// The first offset and the offset after the last message. Both are 0 if the messages have no offsets.
    pub(super) offsets: (u64, u64),
    /// The publish time of the first message from each requested offset on, in ms since 1970.
    pub(super) times_ms: BTreeMap<u64, u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Surveyed {
    pub(super) name: String,
    pub(super) mode: String,
    /// The kind of the group that the topic's record names as the subscription's reader.
    #[serde(default)]
    pub(super) group_kind: Option<ReaderKind>,
    pub(super) is_paused: bool,
    /// Number of messages that are known to wait for their delivery time.
    #[serde(default)]
    pub(super) delayed: Option<u64>,
    pub(super) consumers: Vec<Member>,
    pub(super) backlog: Backlog,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Backlog {
    pub(super) lag: Lag,
    /// The time at which the first message was stored, in ms since 1970.
    pub(super) oldest_ms: Option<u64>,
}

pub(super) async fn survey(topic: &Handle, only: Option<&str>, wanted: Vec<u64>) -> AdminResult<Survey> {
    let offsets = topic.gauges().await?.indexes;
    let mut all = Vec::from_iter(topic.stats().await?.subscriptions);
    // The backlog in entries leaves out the compacted ledger.
    let is_compacted = all.iter().any(|(name, _)| name == COMPACTION_CURSOR);
    all.retain(|(name, _)| !is_internal_cursor(name) && only.is_none_or(|only| only == name));
    all.sort_by_key(|(_, stats)| Reverse(stats.msg_backlog));
    let record = topic.record().await?;
    let backlogs = stream::iter(all.into_iter().enumerate()).map(|(rank, (name, stats))| async move {
        let backlog = match stats.msg_backlog {
            0 if !is_compacted => Ok(Backlog::default()),
            _ => backlog_of(topic, &name, rank < SAMPLES_MAX).await,
        };
        (name, stats, backlog)
    });
    let mut subscriptions = Vec::new();
    for (name, stats, backlog) in backlogs.buffered(COUNTS_AT_A_TIME).collect::<Vec<_>>().await {
        let backlog = match backlog {
            Err(TopicError::SubscriptionNotFound(_)) => continue,
            backlog => backlog?,
        };
        let is_paused = stats.is_paused();
        let mut consumers = Vec::new();
        for consumer in stats.consumers {
            consumers.push(Member {
                name: consumer.consumer_name,
                address: consumer.address,
                ..Member::default()
            });
        }
        let group_kind = match record.kind_of(&name) {
            RecordedKind::ShareGroup => Some(ReaderKind::ShareGroup),
            RecordedKind::RocketMqGroup => Some(ReaderKind::RocketmqGroup),
            _ => None,
        };
        subscriptions.push(Surveyed {
            name,
            mode: stats.kind,
            group_kind,
            is_paused,
            delayed: Some(stats.msg_delayed),
            consumers,
            backlog,
        });
    }
    let times_ms = times_at(topic, wanted, offsets).await?;
    Ok(Survey { subscriptions, offsets, times_ms })
}

/// The place from which a partition's messages are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Start {
    First,
    /// The first message that any existing subscription was meant to receive.
    Subscribed,
    /// The first message that a broker has stored from this time on, in ms since 1970. Every age limit goes by this time.
    Time(u64),
    /// The first message from this time on by its producer's clock, which is where a seek moves a subscription.
    PublishTime(u64),
    Entry {
        ledger: u64,
        entry: u64,
        /// The index of the first message within the entry's batch.
        #[serde(default)]
        index: u32,
    },
    /// The first message that a retention of this size leaves, which keeps at least that many bytes.
    NewestBytes(u64),
    /// The first message that an evicting backlog quota of this size leaves.
    AfterEviction(u64),
    /// The message after this many entries of a subscription's backlog.
    AfterEntries(u64),
    End,
}

impl Start {
    pub(crate) fn at(position: Position, index: u32) -> Start {
        Start::Entry { ledger: position.ledger_id.0, entry: position.entry_id.0, index }
    }

    async fn position(
        self,
        topic: &Handle,
        history: &History,
        subscription: &str,
    ) -> Result<Position, TopicError> {
        let after = |last: Option<Position>| last.map_or(history.first(), |last| history.next(last));
        let position = match self {
            Start::First => history.first(),
            Start::Subscribed => topic.unread_through().await?.next_position(),
            Start::Time(unix_ms) => topic
                .first_stored_since(unix_ms)
                .await?
                .map_or(history.end(), |first| first.min(history.end())),
            Start::PublishTime(unix_ms) => history.since(unix_ms).await?,
            Start::Entry { ledger, entry, .. } => Position::new(LedgerId(ledger), EntryId(entry)),
            Start::NewestBytes(bytes) => after(topic.last_beyond(bytes).await?),
            Start::AfterEviction(bytes) => after(topic.last_evicted(bytes).await?),
            Start::AfterEntries(entries) => after(topic.last_skipped(subscription, entries).await?),
            Start::End => history.ledgers().latest().next_position(),
        };
        Ok(position.max(history.first()))
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) messages: Lag,
    /// The size of one copy of the whole partition.
    pub(crate) bytes: u64,
    /// Whether the partition has a compacted view. Its messages are not among the counted ones.
    pub(crate) is_compacted: bool,
}

impl Stored {
    /// Limits a distance between offsets, which includes markers and aborted records, to the messages that exist.
    pub(crate) fn at_most(&self, distance: Lag) -> Lag {
        let are_all_counted = !self.messages.is_incomplete && !self.is_compacted;
        if are_all_counted && self.messages.messages < distance.messages { self.messages } else { distance }
    }

    pub(crate) fn add(&mut self, other: Stored) {
        self.messages.add(other.messages);
        self.bytes += other.bytes;
        self.is_compacted |= other.is_compacted;
    }
}

pub(super) async fn stored(topic: &Handle, from: Start) -> AdminResult<Stored> {
    let gauges = topic.gauges().await?;
    let history = topic.history(None).await?;
    let position = from.position(topic, &history, "").await?;
    let messages = history.count_from(position).await.into();
    let is_compacted = topic.internal_stats().await?.cursors.contains_key(COMPACTION_CURSOR);
    Ok(Stored { messages, bytes: gauges.storage_bytes, is_compacted })
}

/// Returns how many messages each of these subscriptions has yet to acknowledge before a place.
pub(super) async fn backlogs_before(
    topic: &Handle,
    subscriptions: Vec<String>,
    place: Start,
) -> AdminResult<BTreeMap<String, Lag>> {
    let mut backlogs = BTreeMap::new();
    let mut shared = None;
    for name in subscriptions {
        let history = match topic.history(Some(&name)).await {
            Err(TopicError::SubscriptionNotFound(_)) => continue,
            history => history?,
        };
        let until = match (place, shared) {
            (Start::AfterEntries(_), _) => place.position(topic, &history, &name).await?,
            (_, Some(position)) => position,
            (_, None) => *shared.insert(place.position(topic, &topic.history(None).await?, "").await?),
        };
        let index = match place {
            Start::Entry { ledger, entry, index }
                if until == Position::new(LedgerId(ledger), EntryId(entry)) =>
            {
                index
            }
            _ => 0,
        };
        backlogs.insert(name, unread_before(&history, until, index).await);
    }
    Ok(backlogs)
}

/// Counts a subscription's unacknowledged messages before the one with this index in its entry.
async fn unread_before(history: &History, position: Position, index: u32) -> Lag {
    let mut unread = Lag::from(history.count_before(position).await);
    if index > 0 {
        unread.add(history.count_in_entry(position, |other| other < index).await.into());
    }
    unread
}

/// Counts the messages with these ids that a subscription has not acknowledged. An id without an index names a whole entry.
pub(super) async fn unread_among(topic: &Handle, subscription: &str, ids: Vec<Id>) -> AdminResult<Lag> {
    let history = topic.history(Some(subscription)).await?;
    let mut entries = BTreeMap::<Position, BTreeSet<Option<u32>>>::new();
    for id in ids {
        entries.entry(id.position).or_default().insert(id.index);
    }
    let mut unread = Lag::default();
    for (position, indexes) in entries {
        let is_named = move |index| indexes.contains(&None) || indexes.contains(&Some(index));
        unread.add(history.count_in_entry(position, is_named).await.into());
    }
    Ok(unread)
}

/// The numbers of a partition's connected clients.
#[derive(Serialize, Deserialize)]
pub(crate) struct Connected {
    pub(crate) producers: usize,
    pub(crate) consumers: usize,
    /// The most consumers that one subscription has.
    pub(crate) consumers_of_one: usize,
    /// The types of the subscriptions that have consumers, apart from replicators.
    #[serde(default)]
    pub(crate) types: BTreeSet<String>,
}

pub(super) async fn connected(topic: &Handle) -> AdminResult<Connected> {
    let stats = topic.stats().await?;
    let consumers = stats.subscriptions.values().map(|subscription| subscription.consumers.len());
    let in_use = stats.subscriptions.iter().filter(|(name, subscription)| {
        !subscription.consumers.is_empty() && !name.starts_with(REPLICATOR_PREFIX)
    });
    Ok(Connected {
        types: in_use.map(|(_, subscription)| subscription.kind.clone()).collect(),
        producers: stats.publishers.len(),
        consumers: consumers.clone().sum(),
        consumers_of_one: consumers.max().unwrap_or(0),
    })
}

async fn backlog_of(topic: &Handle, subscription: &str, needs_age: bool) -> Result<Backlog, TopicError> {
    let history = topic.history(Some(subscription)).await?;
    let lag = history.count_from(history.first()).await.into();
    // An unreadable backlog is the one that an operator most wants to see, so it is listed without its age.
    let sample = if needs_age { history.read(history.first(), SAMPLE_BYTES).await.ok() } else { None };
    let oldest = sample.into_iter().flatten().find(|entry| {
        entry.summary.marker_type.is_none()
            && !history.is_aborted(entry.position)
            && !history.is_acked(entry.position)
    });
    Ok(Backlog { lag, oldest_ms: oldest.map(|entry| entry.time_ms()) })
}

/// Returns the publish times at the offsets that have a message behind them, and can be read.
async fn times_at(
    topic: &Handle,
    wanted: Vec<u64>,
    (start, end): (u64, u64),
) -> AdminResult<BTreeMap<u64, u64>> {
    let mut times_ms = BTreeMap::new();
    if wanted.iter().all(|offset| start.max(*offset) >= end) {
        return Ok(times_ms);
    }
    let mut reader = topic.index_reader().await?;
    for offset in wanted.into_iter().take(SAMPLES_MAX) {
        let Some(bounds) = reader.bounds() else { break };
        let from = offset.max(bounds.start);
        if from < bounds.stable.min(end)
            && let Ok(Read::Entries(entries)) = reader.peek(from, 1).await
            && let Some(first) = entries.first()
        {
            times_ms.insert(offset, first.summary.publish_time);
        }
    }
    Ok(times_ms)
}

/// Returns the id of the first committed message from an offset on, without its partition.
pub(super) async fn find(topic: &Handle, offset: u64) -> AdminResult<Id> {
    // Reading by offset would give the topic offsets for good.
    if topic.gauges().await?.indexes.1 == 0 {
        return Err(has_no_offsets(topic));
    }
    Target::Offset(offset).locate_offset(topic).await?;
    let mut reader = topic.index_reader().await?;
    let mut from = offset;
    while reader.bounds().is_some_and(|bounds| from < bounds.stable) {
        match reader.peek(from, 1).await? {
            Read::Gap(next) if next > from => from = next,
            Read::Entries(entries) if !entries.is_empty() => {
                let entry = &entries[0];
                // A batch that compaction has thinned does not show which offsets its messages have.
                let is_whole = entry.end_index() - entry.index == u64::from(entry.summary.num_messages);
                let index = offset.checked_sub(entry.index).filter(|index| *index > 0 && is_whole);
                return Ok(Id {
                    position: entry.position,
                    partition: None,
                    index: index.map(|index| index as u32),
                });
            }
            _ => return Err(TopicError::NotReady(format!("offset {from} cannot be read yet; retry")).into()),
        }
    }
    Err(AdminError::precondition(format!("{} has no message at offset {offset} or later", topic.name())))
}

fn has_no_offsets(topic: &Handle) -> AdminError {
    AdminError::precondition(format!(
        "the messages of {} have no offsets, because no Kafka or RocketMQ client has used it; name a time",
        topic.name()
    ))
}

/// The first message that a reader gets after a reset.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Target {
    Earliest,
    Latest,
    /// The first message from this time on, in ms since 1970.
    Time(u64),
    Offset(u64),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) offset: Option<u64>,
    pub(super) lag: Lag,
    /// The messages before the place that the requested subscription has not acknowledged.
    #[serde(default)]
    pub(super) skipped: Option<Lag>,
}

impl Target {
    pub(super) async fn locate(
        self,
        topic: &Handle,
        needs_offset: bool,
        subscription: Option<&str>,
    ) -> AdminResult<Place> {
        let offsets = topic.gauges().await?.indexes;
        let history = topic.history(None).await?;
        let (position, index) = match self {
            _ if needs_offset => return self.locate_offset(topic).await,
            // Reading by offset would give the topic offsets for good, which a preview must not do.
            Target::Offset(_) if offsets.1 == 0 => return Err(has_no_offsets(topic)),
            Target::Offset(offset) => {
                let place = self.locate_offset(topic).await?;
                if let Some(first) = topic.compacted_only_until(offset).await? {
                    let reason =
                        format!("only a Kafka group reads compacted records; name offset {first} or later");
                    return Err(AdminError::precondition(reason));
                }
                let first = if place.lag.messages == 0 { None } else { find(topic, offset).await.ok() };
                first.map_or((history.end(), 0), |id| (id.position, id.index.unwrap_or(0)))
            }
            // The messages behind an open transaction stay in the backlog.
            Target::Latest => (history.end(), 0),
            Target::Earliest => (history.first(), 0),
            Target::Time(unix_ms) => (history.since(unix_ms).await?, 0),
        };
        // The distance between two offsets would include markers and aborted messages.
        let mut lag = Lag::from(history.count_from(position).await);
        lag.messages = lag.messages.saturating_sub(index.into());
        let skipped = match subscription {
            Some(name) => Some(unread_before(&topic.history(Some(name)).await?, position, index).await),
            None => None,
        };
        let offset = if let Target::Offset(offset) = self { Some(offset) } else { None };
        Ok(Place { offset, lag, skipped })
    }

    async fn locate_offset(self, topic: &Handle) -> AdminResult<Place> {
        let mut reader = topic.index_reader().await?;
        let bounds = reader.bounds().ok_or_else(|| TopicError::NotReady("the topic is closing".into()))?;
        let offset = match self {
            Target::Earliest => bounds.start,
            Target::Latest => bounds.stable,
            Target::Time(unix_ms) => {
                let search = tokio::time::timeout(SEARCH_TIMEOUT, reader.first_since(unix_ms)).await;
                let found =
                    search.map_err(|_| TopicError::NotReady("the search by time has timed out".into()))??;
                found.map_or(bounds.stable, |(offset, _)| offset.min(bounds.stable))
            }
            Target::Offset(offset) if (bounds.start..=bounds.stable).contains(&offset) => offset,
            Target::Offset(offset) => {
                return Err(AdminError::precondition(format!(
                    "offset {offset} is outside of {}, whose offsets go from {} to {}",
                    topic.name(),
                    bounds.start,
                    bounds.stable
                )));
            }
        };
        let (_, end) = topic.gauges().await?.indexes;
        Ok(Place { offset: Some(offset), lag: Lag::exact(end.saturating_sub(offset)), skipped: None })
    }

    pub(super) async fn apply(self, topic: &Handle, subscription: &str) -> Result<(), TopicError> {
        let target = match self {
            Target::Earliest => SeekTarget::Id(StartPosition::Earliest),
            Target::Latest => SeekTarget::Id(StartPosition::Latest),
            Target::Time(unix_ms) => SeekTarget::PublishTime(unix_ms),
            Target::Offset(offset) => return topic.reset_to_index(subscription, offset).await,
        };
        topic.reset_cursor(subscription, target).await
    }
}
