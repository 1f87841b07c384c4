//! Compares a topic's effective policies before and after a change. This module does no I/O.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::Retention;
use magnetar_broker_topic::policies::{Keeps, QuotaAction, REPLICATOR_PREFIX, TopicPolicies};
use magnetar_common::text::size;

use super::unread::{Cut, Kept, Readers};
use crate::readers::Start;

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

/// Returns the retention of a topic that has no reader.
fn without_readers(policies: &TopicPolicies) -> Retention {
    policies.unread_retention.filter(|_| !policies.has_retention).unwrap_or(policies.retention)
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

/// Returns the time without clients after which a topic is deleted although it has messages.
fn deleted_after(policies: &TopicPolicies) -> Option<Duration> {
    let rule = policies.inactive.filter(|rule| rule.keeps != Keeps::Anything)?;
    Some(rule.after.max(policies.retention.time?))
}

impl Change {
    /// Returns the rules by which the new policies take messages that the old ones have kept.
    pub(super) fn cuts(&self, own_cluster: &str, now_ms: u64) -> Vec<Cut> {
        let Change { before, after } = self;
        let younger_than = |age: Duration| {
            let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            Kept::From(Start::Time(now_ms.saturating_sub(age_ms)))
        };
        let surviving = |age: Duration| match age.checked_sub(HORIZON) {
            Some(age) if !age.is_zero() => younger_than(age),
            _ => Kept::Nothing,
        };
        let mut cuts = Vec::new();
        let mut delete =
            |readers: Readers, kept: Option<Kept>| cuts.extend(kept.map(|kept| Cut::deleting(readers, kept)));

        let unlimited = Retention { time: None, size_bytes: None };
        let of_groups = |policies: &TopicPolicies| policies.retention_limits().unwrap_or(unlimited);
        for (readers, old, new) in [
            (Readers::Groups, of_groups(before), of_groups(after)),
            (Readers::Nobody, without_readers(before), without_readers(after)),
        ] {
            delete(readers.clone(), tightened(old.time, new.time).map(surviving));
            delete(readers, tightened(old.size_bytes, new.size_bytes).map(Kept::NewestBytes));
        }
        delete(Readers::Cursors, tightened(before.expiry(), after.expiry()).map(surviving));
        delete(
            Readers::Cursors,
            tightened(storage_limit(before, true), storage_limit(after, true)).map(Kept::NewestBytes),
        );
        let expires = tightened(before.subscription_expiry, after.subscription_expiry);
        delete(Readers::IdleSubscriptions, expires.map(|_| Kept::Nothing));
        delete(
            Readers::Nobody,
            tightened(deleted_after(before), deleted_after(after)).map(|_| Kept::Nothing),
        );
        for cluster in before.remote_clusters(own_cluster) {
            if after.remote_clusters(own_cluster).all(|kept| kept != cluster) {
                delete(Readers::Cursor(format!("{REPLICATOR_PREFIX}{cluster}")), Some(Kept::Nothing));
            }
        }

        let by_size =
            tightened(storage_limit(before, false), storage_limit(after, false)).map(Kept::NewestBytes);
        let by_age = tightened(holding_age(before), holding_age(after)).map(younger_than);
        for kept in by_size.into_iter().chain(by_age) {
            cuts.push(Cut { readers: Readers::Cursors, kept, holds_producers: true });
        }
        cuts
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
        let since = |age_ms| Kept::From(Start::Time(NOW_MS - age_ms));
        vec![
            (
                keeping(1, -1),
                vec![deleting(Readers::Groups, Kept::Nothing), deleting(Readers::Nobody, Kept::Nothing)],
            ),
            (keeping(30 * 1_440, -1), vec![deleting(Readers::Groups, since(719 * HOUR_MS))]),
            (
                keeping(-1, 1),
                vec![
                    deleting(Readers::Groups, Kept::NewestBytes(1 << 20)),
                    deleting(Readers::Nobody, Kept::NewestBytes(1 << 20)),
                ],
            ),
            (json!({"message_ttl_in_seconds": 10_800}), vec![deleting(Readers::Cursors, since(2 * HOUR_MS))]),
            (
                quota("message_age", "limitTime", "consumer_backlog_eviction"),
                vec![deleting(Readers::Cursors, Kept::Nothing)],
            ),
            (quota("message_age", "limitTime", "producer_exception"), vec![holding(since(60_000))]),
            (
                quota("destination_storage", "limitSize", "producer_request_hold"),
                vec![holding(Kept::NewestBytes(60))],
            ),
            (
                quota("destination_storage", "limitSize", "consumer_backlog_eviction"),
                vec![deleting(Readers::Cursors, Kept::NewestBytes(60))],
            ),
            (
                json!({"subscription_expiration_time_minutes": 5}),
                vec![deleting(Readers::IdleSubscriptions, Kept::Nothing)],
            ),
            (
                json!({"inactive_topic_policies": {"deleteWhileInactive": true}}),
                vec![deleting(Readers::Nobody, Kept::Nothing)],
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
        assert_eq!(
            Vec::from_iter(cuts.into_iter().map(|cut| cut.readers)),
            [Readers::Nobody, Readers::Nobody]
        );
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
            [Cut::deleting(Readers::Cursor("pulsar.repl.b".into()), Kept::Nothing)]
        );
    }

    #[test]
    fn an_effect_has_exact_units() {
        assert_eq!(
            change(keeping(36 * 60, -1), keeping(1, 1)).effects("n"),
            ["The retention of n changes from 36 hours to 1 minute and 1.0 MiB per partition."]
        );
    }
}
