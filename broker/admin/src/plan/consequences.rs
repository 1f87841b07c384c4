//! Compares a topic's effective policies before and after a change. It asks the topics' own rules what a retention keeps,
//! and does no I/O.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::Retention;
use magnetar_broker_topic::policies::{Keeps, QuotaAction, REPLICATOR_PREFIX, TopicPolicies};
use magnetar_broker_topic::retention::{Decision, ReaderKind as RecordedKind, decide_for_one};
use magnetar_common::text::size;

use super::unread::{Cut, Readers};
use crate::readers::{ReaderKind, Start};

/// A plan counts the messages that an age limit deletes within this time, so that it also warns of a very short limit.
const HORIZON: Duration = Duration::from_secs(60 * 60);

pub(super) struct Change {
    pub(super) before: TopicPolicies,
    pub(super) after: TopicPolicies,
}

/// Returns the new limit if it is lower than the old one. `None` is no limit.
pub(super) fn tightened<T: Ord>(before: Option<T>, after: Option<T>) -> Option<T> {
    after.filter(|after| before.is_none_or(|before| *after < before))
}

/// The readers from which a retention can take unread messages, each with its kind in [`decide_for_one`].
const READERS: [(Readers, Option<RecordedKind>); 6] = [
    (Readers::OfKind(ReaderKind::Subscription), Some(RecordedKind::Subscription)),
    (Readers::OfKind(ReaderKind::Queue), Some(RecordedKind::Queue)),
    (Readers::OfKind(ReaderKind::KafkaGroup), Some(RecordedKind::KafkaGroup)),
    (Readers::OfKind(ReaderKind::ShareGroup), Some(RecordedKind::ShareGroup)),
    (Readers::OfKind(ReaderKind::RocketmqGroup), Some(RecordedKind::RocketMqGroup)),
    (Readers::Nobody, None),
];

/// Returns the limits beyond which a message is deleted although the one reader in this decision has not read it.
fn unread_limits(decision: &Decision) -> Retention {
    if decision.holders.is_empty() { decision.retention } else { Retention { time: None, size_bytes: None } }
}

fn storage_limit(policies: &TopicPolicies, evicts: bool) -> Option<u64> {
    policies
        .storage_quota
        .filter(|quota| (quota.action == QuotaAction::Evict) == evicts)
        .map(|quota| quota.bytes)
}

fn holding_age(policies: &TopicPolicies) -> Option<Duration> {
    policies.age_quota.filter(|quota| quota.action != QuotaAction::Evict).map(|quota| quota.age)
}

impl Change {
    /// Returns the rules by which the new policies take messages that the old ones have kept.
    pub(super) fn cuts(&self, own_cluster: &str, now_ms: u64) -> Vec<Cut> {
        let Change { before, after } = self;
        let younger_than = |age: Duration| {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            Start::Time(now_ms.saturating_sub(age_ms))
        };
        let surviving = |age: Duration| match age.checked_sub(HORIZON) {
            Some(age) if !age.is_zero() => younger_than(age),
            _ => Start::End,
        };
        let mut cuts = Vec::new();
        let mut delete = |readers: Readers, kept: Option<Start>| {
            cuts.extend(kept.map(|kept| Cut::deleting(readers, kept)))
        };

        for (readers, kind) in READERS {
            let [old, new] = [before, after].map(|policies| decide_for_one(policies, kind));
            let [old_limits, new_limits] = [&old, &new].map(unread_limits);
            delete(readers.clone(), tightened(old_limits.time, new_limits.time).map(surviving));
            delete(
                readers.clone(),
                tightened(old_limits.size_bytes, new_limits.size_bytes).map(Start::NewestBytes),
            );
            delete(readers, tightened(old.inactive_after.ok(), new.inactive_after.ok()).map(|_| Start::End));
        }
        delete(Readers::Cursors, tightened(before.expiry(), after.expiry()).map(surviving));
        delete(
            Readers::Cursors,
            tightened(storage_limit(before, true), storage_limit(after, true)).map(Start::AfterEviction),
        );
        let expires = tightened(before.subscription_expiry, after.subscription_expiry);
        delete(Readers::IdleSubscriptions, expires.map(|_| Start::End));
        for cluster in before.remote_clusters(own_cluster) {
            if after.remote_clusters(own_cluster).all(|kept| kept != cluster) {
                delete(Readers::Cursor(format!("{REPLICATOR_PREFIX}{cluster}")), Some(Start::End));
            }
        }

        let by_size =
            tightened(storage_limit(before, false), storage_limit(after, false)).map(Start::AfterEviction);
        let by_age = tightened(holding_age(before), holding_age(after)).map(younger_than);
        for kept in by_size.into_iter().chain(by_age) {
            cuts.push(Cut { readers: Readers::Cursors, kept, holds_producers: true });
        }
        cuts
    }

    /// Returns the cuts that bound the loss if the change turns Kafka's compaction on. The loss depends on the keys.
    pub(super) fn compaction_cuts(&self) -> Vec<Cut> {
        if self.before.cleanup.compaction.is_some() || self.after.cleanup.compaction.is_none() {
            return Vec::new();
        }
        let readers = [Readers::OfKind(ReaderKind::KafkaGroup), Readers::Nobody];
        Vec::from(readers.map(|readers| Cut::deleting(readers, Start::End)))
    }

    /// Returns a sentence with units for each size, time and number of replicas that changes.
    pub(super) fn effects(&self, subject: &str) -> Vec<String> {
        let changes = describe(&self.before).into_iter().zip(describe(&self.after));
        let changed = changes.filter(|(old, new)| old != new);
        changed
            .map(|((name, old), (_, new))| format!("The {name} of {subject} changes from {old} to {new}."))
            .collect()
    }
}

fn describe(policies: &TopicPolicies) -> [(&'static str, String); 9] {
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "none".to_owned());
    let action = |action: QuotaAction| match action {
        QuotaAction::HoldProducers => "holding producers",
        QuotaAction::RefuseProducers => "refusing producers",
        QuotaAction::Evict => "deleting the oldest messages",
    };
    let by_size =
        policies.storage_quota.map(|quota| format!("{} ({})", size(quota.bytes), action(quota.action)));
    let by_age =
        policies.age_quota.map(|quota| format!("{} ({})", duration(quota.age), action(quota.action)));
    let quorums = policies
        .quorums
        .map(|of| format!("{} copies on {} bookies, {} to acknowledge", of.write, of.ensemble, of.ack));
    let inactive = policies.inactive.filter(|rule| rule.keeps != Keeps::Anything);
    [
        ("retention", or_none(policies.has_retention.then(|| retention(policies.retention)))),
        ("unread period", or_none(policies.unread_retention.map(retention))),
        ("message TTL", or_none(policies.message_ttl.map(duration))),
        ("backlog quota by size", or_none(by_size)),
        ("backlog quota by age", or_none(by_age)),
        ("replication", quorums.unwrap_or_else(|| "the brokers' default".to_owned())),
        ("expiry of idle subscriptions", or_none(policies.subscription_expiry.map(duration))),
        ("expiry of inactive topics", or_none(inactive.map(|rule| duration(rule.after)))),
        ("compaction threshold", or_none(policies.compaction_threshold.map(size))),
    ]
}

fn retention(retention: Retention) -> String {
    match (retention.time, retention.size_bytes) {
        (None, None) => "unlimited".to_owned(),
        (Some(time), None) => duration(time),
        (None, Some(bytes)) => format!("{} per partition", size(bytes)),
        (Some(time), Some(bytes)) => format!("{} and {} per partition", duration(time), size(bytes)),
    }
}

/// Formats a duration in the largest unit that divides it.
fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let found = units.into_iter().find(|(length, _)| seconds > 0 && seconds.is_multiple_of(*length));
    let (length, unit) = found.unwrap_or((1, "second"));
    format!("{} {unit}{}", seconds / length, if seconds == length { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;

    const NOW_MS: u64 = 1 << 40;
    const HOUR_MS: u64 = 3_600_000;

    fn change(before: Value, after: Value) -> Change {
        let read = |mut record: Value| {
            record["unread_retention"] = json!({"retentionTimeInMinutes": 10_080, "retentionSizeInMB": 0});
            TopicPolicies::new(record.as_object().unwrap(), &Map::new())
        };
        Change { before: read(before), after: read(after) }
    }

    fn keeping(minutes: i64, megabytes: i64) -> Value {
        json!({"retention_policies": {"retentionTimeInMinutes": minutes, "retentionSizeInMB": megabytes}})
    }

    fn quota(kind: &str, limit: &str, policy: &str) -> Value {
        json!({"backlog_quota_map": {kind: {limit: 60, "policy": policy}}})
    }

    fn deleting_policies() -> Vec<(Value, Vec<Cut>)> {
        let deleting = Cut::deleting;
        let holding = |kept| Cut { readers: Readers::Cursors, kept, holds_producers: true };
        let since = |age_ms| Start::Time(NOW_MS - age_ms);
        let groups = [ReaderKind::KafkaGroup, ReaderKind::ShareGroup, ReaderKind::RocketmqGroup];
        let of_groups = |kept| Vec::from(groups.map(|kind| deleting(Readers::OfKind(kind), kept)));
        let of_all = |kept| [of_groups(kept), vec![deleting(Readers::Nobody, kept)]].concat();
        vec![
            (keeping(1, -1), of_all(Start::End)),
            (keeping(30 * 1_440, -1), of_groups(since(719 * HOUR_MS))),
            (keeping(-1, 1), of_all(Start::NewestBytes(1 << 20))),
            (json!({"message_ttl_in_seconds": 10_800}), vec![deleting(Readers::Cursors, since(2 * HOUR_MS))]),
            (
                quota("message_age", "limitTime", "consumer_backlog_eviction"),
                vec![deleting(Readers::Cursors, Start::End)],
            ),
            (quota("message_age", "limitTime", "producer_exception"), vec![holding(since(60_000))]),
            (
                quota("destination_storage", "limitSize", "producer_request_hold"),
                vec![holding(Start::AfterEviction(60))],
            ),
            (
                quota("destination_storage", "limitSize", "consumer_backlog_eviction"),
                vec![deleting(Readers::Cursors, Start::AfterEviction(60))],
            ),
            (
                json!({"subscription_expiration_time_minutes": 5}),
                vec![deleting(Readers::IdleSubscriptions, Start::End)],
            ),
            (
                json!({"inactive_topic_policies": {"deleteWhileInactive": true}}),
                vec![deleting(Readers::Nobody, Start::End)],
            ),
        ]
    }

    #[test]
    fn a_new_limit_cuts_the_readers_that_it_applies_to() {
        for (policy, cuts) in deleting_policies() {
            assert_eq!(change(json!({}), policy.clone()).cuts("here", NOW_MS), cuts, "{policy}");
        }
    }

    #[test]
    fn repeating_a_limit_cuts_nothing_and_has_no_effect() {
        for (policy, _) in deleting_policies() {
            assert_eq!(change(json!({}), policy.clone()).effects("n").len(), 1, "{policy}");
            let repeated = change(policy.clone(), policy.clone());
            assert_eq!((repeated.cuts("here", NOW_MS), repeated.effects("n")), (vec![], vec![]), "{policy}");
        }
    }

    #[test]
    fn removing_an_unlimited_retention_cuts_topics_without_readers() {
        let cuts = change(keeping(-1, -1), json!({})).cuts("here", NOW_MS);
        assert_eq!(Vec::from_iter(cuts.into_iter().map(|cut| cut.readers)), [Readers::Nobody]);
        assert_eq!(change(keeping(1, 1), keeping(-1, -1)).cuts("here", NOW_MS), []);
    }

    #[test]
    fn removing_a_cluster_cuts_its_replicator() {
        let change = change(
            json!({"replication_clusters": ["here", "a", "b"]}),
            json!({"replication_clusters": ["here", "a"]}),
        );
        assert_eq!(
            change.cuts("here", NOW_MS),
            [Cut::deleting(Readers::Cursor("pulsar.repl.b".into()), Start::End)]
        );
    }

    #[test]
    fn only_turning_compaction_on_cuts_kafkas_groups() {
        use magnetar_broker_topic::policies::cleanup::OWN_PROPERTY;

        let with = |policy: &str| {
            let own = json!({ OWN_PROPERTY: {"configs": {"cleanup.policy": policy}} });
            TopicPolicies::new(&Map::new(), own.as_object().unwrap())
        };
        let cuts = |before, after| Change { before: with(before), after: with(after) }.compaction_cuts();
        let of_groups = Cut::deleting(Readers::OfKind(ReaderKind::KafkaGroup), Start::End);
        assert!(cuts("delete", "compact").contains(&of_groups));
        assert_eq!(cuts("compact", "compact"), []);
        assert_eq!(cuts("compact", "delete"), []);
    }

    #[test]
    fn an_effect_has_exact_units() {
        assert_eq!(
            change(keeping(36 * 60, -1), keeping(1, 1)).effects("n"),
            ["The retention of n changes from 36 hours to 1 minute and 1.0 MiB per partition."]
        );
    }
}
