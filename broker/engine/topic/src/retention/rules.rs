//! Holds the one function that decides trimming, expiry and the deletion of an inactive topic.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete, Retention};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::record::{ReaderKind, Role, TopicRecord};
use crate::policies::{Keeps, TopicPolicies};

/// The retention of a stream without a policy, in a cluster that has turned the unread period off. The time is Kafka's default.
const STREAM_RETENTION: Retention =
    Retention { time: Some(Duration::from_secs(7 * 24 * 60 * 60)), size_bytes: None };
const BEFORE_ALL: MarkDelete = MarkDelete::before(LedgerId(0));

/// Everything that the decision about one partition depends on.
pub struct Facts<'a> {
    pub policies: &'a TopicPolicies,
    pub record: &'a TopicRecord,
    pub ledgers: &'a LedgerList,
    pub readers: Vec<Reader>,
    /// The place up to which the compacted ledger covers the log, if there is one.
    pub compacted_through: Option<MarkDelete>,
    /// Whether the topic has messages, offsets, properties or other state that its next use would not bring back.
    pub has_state: bool,
}

impl Facts<'_> {
    fn is_compacted(&self) -> bool {
        self.compacted_through.is_some()
            || self.policies.compacts()
            || self.readers.iter().any(|reader| reader.kind == ReaderKind::Compaction)
    }
}

/// A durable reader of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader {
    pub name: Arc<str>,
    pub kind: ReaderKind,
    /// The place after which the reader has yet to read, or `None` for a Kafka group that has never committed.
    pub position: Option<MarkDelete>,
    /// The place after which a subscription has received every message, or `None` if that is the start of the topic.
    pub origin: Option<MarkDelete>,
    pub has_backlog: bool,
    pub is_connected: bool,
}

impl Reader {
    /// Returns a reader without consumers or a backlog.
    pub fn at(name: impl Into<Arc<str>>, kind: ReaderKind, position: Option<MarkDelete>) -> Reader {
        Reader { name: name.into(), kind, position, origin: None, has_backlog: false, is_connected: false }
    }
}

/// The rule that keeps a message which no reader holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keeper {
    Nothing,
    RetentionPolicy,
    /// Nobody has consumed the message.
    UnreadPeriod,
    /// The topic is read by offset and has no retention policy.
    StreamDefault,
}

/// The outcome of [`decide`].
#[derive(Clone, Debug)]
pub struct Decision {
    /// The readers that keep every message after their positions.
    pub holders: Vec<Reader>,
    /// The rule that keeps the oldest ledger once no reader holds it, and its limits.
    pub keeper: Keeper,
    pub retention: Retention,
    /// The limits that keep a consumed ledger.
    pub consumed_retention: Retention,
    /// The place up to which no existing subscription has consumed the messages.
    pub unread_through: MarkDelete,
    /// Whether the newest ledger stays for a future subscription, because the topic has neither one nor a retention that
    /// limits the age of every message.
    pub keeps_newest: bool,
    /// Whether the topic is compacted, so that no ledger may be deleted from the middle of its log.
    pub is_compacted: bool,
    /// The time without clients after which the topic is deleted, or the reason why it never is.
    pub inactive_after: Result<Duration, &'static str>,
}

impl Decision {
    /// Returns the place after which any reader needs the log, or `None` if no reader holds messages.
    pub(crate) fn needed_after(&self) -> Option<MarkDelete> {
        self.needed_by(|_| true)
    }

    /// Works like [`Self::needed_after`] for some kinds of readers.
    pub fn needed_by(&self, is_counted: impl Fn(ReaderKind) -> bool) -> Option<MarkDelete> {
        let counted = self.holders.iter().filter(|reader| is_counted(reader.kind));
        counted.filter_map(|reader| reader.position).min()
    }

    /// Returns whether the ledger may have a message that nobody has consumed.
    pub fn is_unread(&self, ledger: LedgerId) -> bool {
        MarkDelete::before(ledger) < self.unread_through
    }

    /// Returns the ledgers that the subscriptions have consumed, and that only unread ones before them keep in the log.
    pub fn consumed_behind_unread(&self, list: &LedgerList) -> Vec<LedgerId> {
        let slowest = self.needed_by(ReaderKind::has_backlog_in_cursor);
        let Some(slowest) = slowest.filter(|_| self.keeper == Keeper::UnreadPeriod && !self.is_compacted)
        else {
            return Vec::new();
        };
        let first_needed = list.next_after(slowest);
        let is_passed = |id: &LedgerId| {
            Position::new(*id, EntryId(list.confirmed_count(*id).saturating_sub(1))) < first_needed
        };
        list.iter().map(|(id, _)| id).filter(|id| !self.is_unread(*id)).take_while(is_passed).collect()
    }
}

/// Returns whether the retention removes messages although a group has not read them.
fn groups_expire(policies: &TopicPolicies) -> bool {
    policies.retention_limits().is_some()
}

/// Returns whether the positions of Kafka's groups can decide what a topic deletes.
pub fn groups_hold(policies: &TopicPolicies) -> bool {
    !groups_expire(policies) && policies.retention != Retention { time: None, size_bytes: None }
}

/// Decides which messages of a partition are kept and for how long, and whether the partition may be deleted as inactive.
pub fn decide(facts: Facts<'_>) -> Decision {
    let inactive_after = inactive_after(&facts);
    let policies = facts.policies;
    let subscriptions = || facts.readers.iter().filter(|reader| reader.kind.is_subscription());
    let first_origin = subscriptions().map(|reader| reader.origin.unwrap_or(BEFORE_ALL)).min();
    let unread_through = first_origin.unwrap_or(MarkDelete::before(LedgerId(u64::MAX)));
    let has_subscription =
        first_origin.is_some() || facts.readers.iter().any(|reader| reader.kind == ReaderKind::Replicator);

    // A group that has never committed may never do so. It gets a stream's retention, and holds nothing beyond that.
    let is_stream =
        facts.record.role == Role::Stream || facts.readers.iter().any(|reader| reader.position.is_none());
    let (consumed_keeper, consumed_retention) = if policies.has_retention {
        (Keeper::RetentionPolicy, policies.retention)
    } else if is_stream {
        (Keeper::StreamDefault, policies.unread_retention.unwrap_or(STREAM_RETENTION))
    } else {
        (Keeper::Nothing, policies.retention)
    };
    let oldest = facts.ledgers.next_after(facts.ledgers.earliest());
    let is_oldest_unread = first_origin.is_none_or(|origin| origin.covers(oldest));
    let (keeper, retention) = match policies.unread_retention {
        Some(unread) if consumed_keeper == Keeper::Nothing && is_oldest_unread => {
            (Keeper::UnreadPeriod, unread)
        }
        _ => (consumed_keeper, consumed_retention),
    };

    let mut holders = facts.readers.clone();
    holders.retain_mut(|reader| {
        reader.position = held_after(reader, &facts);
        reader.position.is_some()
    });
    if facts.record.role == Role::Unknown {
        holders.push(Reader::at("", ReaderKind::Recovery, Some(BEFORE_ALL)));
    }
    Decision {
        holders,
        keeper,
        retention,
        consumed_retention,
        unread_through,
        keeps_newest: !has_subscription && !policies.is_retention_default && !groups_expire(policies),
        is_compacted: facts.is_compacted(),
        inactive_after,
    }
}

/// Decides for a partition whose only reader is of this kind and has read nothing, or for one without a reader.
pub fn decide_for_one(policies: &TopicPolicies, kind: Option<ReaderKind>) -> Decision {
    let mut record = TopicRecord::default();
    if kind.is_some_and(|kind| kind.is_group_with_cursor() || kind.is_at_coordinator()) {
        record.role = Role::Stream;
    }
    let reader = kind.map(|kind| Reader { has_backlog: true, ..Reader::at("", kind, Some(BEFORE_ALL)) });
    decide(Facts {
        policies,
        record: &record,
        ledgers: &LedgerList::default(),
        readers: Vec::from_iter(reader),
        compacted_through: None,
        has_state: true,
    })
}

/// Returns the place after which a reader keeps the log, or `None` if it keeps nothing.
fn held_after(reader: &Reader, facts: &Facts<'_>) -> Option<MarkDelete> {
    let position = reader.position?;
    let is_compacted = facts.is_compacted();
    match reader.kind {
        // The engine of a share group reads the compacted ledger, but cannot change over to it in the middle of a read.
        ReaderKind::ShareGroup if is_compacted && !reader.is_connected => {
            Some(position.max(facts.compacted_through.unwrap_or(position)))
        }
        // The log's retention removes no key here. A key that does expire moves the group past it.
        ReaderKind::ShareGroup | ReaderKind::RocketMqGroup if is_compacted => Some(position),
        ReaderKind::ShareGroup | ReaderKind::RocketMqGroup
            if facts.record.is_migrated_after(position, facts.ledgers) =>
        {
            Some(position)
        }
        ReaderKind::ShareGroup
        | ReaderKind::RocketMqGroup
        | ReaderKind::KafkaGroup
        | ReaderKind::UnknownGroups => (!groups_expire(facts.policies)).then_some(position),
        ReaderKind::Subscription
        | ReaderKind::Queue
        | ReaderKind::AmqpStream
        | ReaderKind::Replicator
        | ReaderKind::Compaction
        | ReaderKind::Recovery => Some(position),
    }
}

fn inactive_after(facts: &Facts<'_>) -> Result<Duration, &'static str> {
    let Some(rule) = facts.policies.inactive else {
        return Err("its policies do not enable the deletion of inactive topics");
    };
    if facts.record.role == Role::Unknown {
        return Err("the record of its readers is damaged");
    }
    if facts.record.has_queue() || facts.readers.iter().any(|reader| reader.kind == ReaderKind::Queue) {
        return Err("it belongs to a queue");
    }
    let Some(retained) = facts.policies.retention.time else {
        return Err("its retention has no time limit");
    };
    let is_user = |reader: &&Reader| !matches!(reader.kind, ReaderKind::Recovery | ReaderKind::UnknownGroups);
    let mut users = facts.readers.iter().filter(is_user);
    let is_kept = match rule.keeps {
        Keeps::Backlogs => users.any(|reader| {
            let reads_compacted =
                reader.kind == ReaderKind::ShareGroup && reader.position < facts.compacted_through;
            reader.has_backlog || reads_compacted
        }),
        Keeps::Subscriptions => users.next().is_some(),
        Keeps::Anything => users.next().is_some() || facts.has_state,
    };
    if is_kept {
        return Err("it has subscriptions, groups or messages");
    }
    Ok(rule.after.max(retained))
}
