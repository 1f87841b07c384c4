//! Parses the JSON values of policy records into typed values. Each function reads one property, and treats
//! an invalid value as unset.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{Quorums, Retention};
use magnetar_broker_log::offload::OffloadPolicy;
use serde_json::{Map, Value};

use super::auto_scale::AutoScale;
use super::cleanup::exact_retention;
use super::cleanup::{Cleanup, MIRROR_OF};
use super::dead_letter::DeadLetterPolicies;
use super::entry_filters::by_properties;
use super::rate::Rate;
use super::replication::Replication;
use super::values::{AgeQuota, Inactive, Keeps, QuotaAction, StorageQuota};

/// The policy records of a namespace and of one of its topics.
pub(super) struct Records<'a> {
    pub(super) namespace: &'a Map<String, Value>,
    pub(super) topic: &'a Map<String, Value>,
}

impl Records<'_> {
    /// Returns the topic's own value of a property, or else its namespace's value.
    fn find(&self, property: &str) -> Option<&Value> {
        self.topic.get(property).or_else(|| self.namespace.get(property)).filter(|value| !value.is_null())
    }

    fn count(&self, property: &str) -> Option<u64> {
        self.find(property).and_then(Value::as_u64)
    }

    /// Returns the backlog quota of one kind. The topic overrides the namespace separately for each kind.
    fn quota(&self, property: &str, kind: &str) -> Option<&Value> {
        let own = self.topic.get(property).and_then(|quotas| quotas.get(kind));
        own.or_else(|| self.namespace.get(property).and_then(|quotas| quotas.get(kind)))
    }
}

/// Returns the default for a policy that is stored outside the policy records. The caller fills in the real
/// value later.
pub(super) fn in_another_record<T: Default>(_: &Records<'_>, _: &str) -> T {
    T::default()
}

/// Reads the auto-scale policy. The topic overrides the namespace field by field.
pub(super) fn auto_scale(records: &Records<'_>, property: &str) -> Option<Arc<AutoScale>> {
    records.find(property)?;
    Some(Arc::new(AutoScale::new(&[records.topic.get(property), records.namespace.get(property)])))
}

/// Reads a positive limit. Returns `None` if it is unset or 0, which means unlimited.
pub(super) fn limit<T: TryFrom<u64>>(records: &Records<'_>, property: &str) -> Option<T> {
    records.count(property).filter(|n| *n > 0).and_then(|n| T::try_from(n).ok())
}

/// Reads a limit that overrides a broker default. The value 0 disables the limit and is returned as
/// `u32::MAX`, while `None` keeps the default.
pub(super) fn limit_or_none(records: &Records<'_>, property: &str) -> Option<u32> {
    match records.count(property)? {
        0 => Some(u32::MAX),
        n => Some(u32::try_from(n).unwrap_or(u32::MAX)),
    }
}

pub(super) fn seconds(records: &Records<'_>, property: &str) -> Option<Duration> {
    limit(records, property).map(time)
}

pub(super) fn minutes(records: &Records<'_>, property: &str) -> Option<Duration> {
    limit(records, property).map(|minutes: u64| time(minutes.saturating_mul(60)))
}

pub(super) fn flag(records: &Records<'_>, property: &str) -> bool {
    records.find(property).and_then(Value::as_bool).unwrap_or(false)
}

pub(super) fn names(records: &Records<'_>, property: &str) -> Vec<String> {
    let names = records.find(property).and_then(Value::as_array).into_iter().flatten();
    names.filter_map(|name| Some(name.as_str()?.to_owned())).collect()
}

pub(super) fn publish_rate(records: &Records<'_>, property: &str) -> Rate {
    records.find(property).map(Rate::of_publishing).unwrap_or_default()
}

pub(super) fn dispatch_rate(records: &Records<'_>, property: &str) -> Rate {
    records.find(property).map(Rate::of_dispatch).unwrap_or_default()
}

pub(super) fn subscribe_rate(records: &Records<'_>, property: &str) -> Rate {
    records.find(property).map(Rate::of_subscribing).unwrap_or_default()
}

pub(super) fn cleanup(records: &Records<'_>, _: &str) -> Cleanup {
    Cleanup::new(records.topic)
}

pub(super) fn is_mirror(records: &Records<'_>, property: &str) -> bool {
    records.topic.get(property).is_some_and(|kafka| !kafka[MIRROR_OF].is_null())
}

pub(super) fn offload(records: &Records<'_>, _: &str) -> Option<Box<OffloadPolicy>> {
    let policy = super::offload::read(records.namespace, records.topic);
    (policy != OffloadPolicy::MANUAL).then(|| Box::new(policy))
}

pub(super) fn replication(records: &Records<'_>, _: &str) -> Option<Box<Replication>> {
    super::replication::read(records.namespace, records.topic)
}

pub(super) fn dead_letters(records: &Records<'_>, _: &str) -> DeadLetterPolicies {
    DeadLetterPolicies::new(records.namespace, records.topic)
}

pub(super) fn filters_by_properties(records: &Records<'_>, property: &str) -> bool {
    records.find(property).is_some_and(by_properties)
}

pub(super) fn is_active(records: &Records<'_>, property: &str) -> bool {
    records.find(property).and_then(|policy| policy.get("active")?.as_bool()).unwrap_or(true)
}

pub(super) fn delay_max(records: &Records<'_>, property: &str) -> Option<Duration> {
    let ms = u64::try_from(records.find(property)?.get("maxDeliveryDelayInMillis").and_then(whole)?).ok();
    ms.filter(|ms| *ms > 0).map(Duration::from_millis)
}

pub(super) fn creates_subscriptions(records: &Records<'_>, property: &str) -> Option<bool> {
    records.find(property)?.get("allowAutoSubscriptionCreation")?.as_bool()
}

pub(super) fn retention(records: &Records<'_>, property: &str) -> Retention {
    let read = |record: &Map<String, Value>| {
        record.get(property).filter(|value| !value.is_null()).map(pulsar_retention)
    };
    exact_retention(records.topic, read(records.topic), read(records.namespace).unwrap_or(Retention::NONE))
}

pub(super) fn is_set(records: &Records<'_>, property: &str) -> bool {
    [records.topic, records.namespace]
        .iter()
        .any(|record| record.get(property).is_some_and(|value| !value.is_null()))
}

/// Returns whether the topic's retention is still the one that a stream has set.
pub(super) fn is_lent(records: &Records<'_>, property: &str) -> bool {
    records.topic.get(super::LENT_RETENTION).is_some_and(|lent| records.topic.get(property) == Some(lent))
}

/// Returns whether the topic's retention is still the default that it got from the protocol that created it.
pub(super) fn is_default(records: &Records<'_>, property: &str) -> bool {
    let Some(own) = records.topic.get(property) else { return false };
    records.topic.get(super::DEFAULT_RETENTION) == Some(own)
        || super::cleanup::is_default_retention(records.topic, pulsar_retention(own))
}

/// A time of 0 turns the retention off. A size that is missing or 0 is no limit.
pub(super) fn unread_retention(records: &Records<'_>, property: &str) -> Option<Retention> {
    let mut retention = pulsar_retention(records.namespace.get(property)?);
    retention.size_bytes.take_if(|bytes| *bytes == 0);
    (retention.time != Some(Duration::ZERO)).then_some(retention)
}

/// Reads Pulsar's retention policy. A negative limit is no limit.
pub fn pulsar_retention(policy: &Value) -> Retention {
    let number = |name: &str| policy.get(name).and_then(whole).unwrap_or(0);
    Retention {
        time: u64::try_from(number("retentionTimeInMinutes"))
            .ok()
            .map(|n| Duration::from_secs(n.saturating_mul(60))),
        size_bytes: u64::try_from(number("retentionSizeInMB")).ok().map(|n| n.saturating_mul(1 << 20)),
    }
}

pub(super) fn quorums_of(records: &Records<'_>, property: &str) -> Option<Quorums> {
    records.find(property).and_then(quorums)
}

/// Parses a persistence policy. Returns `None` unless 0 < ack quorum <= write quorum <= ensemble size.
pub(super) fn quorums(policy: &Value) -> Option<Quorums> {
    let number = |name: &str| u32::try_from(policy.get(name).and_then(whole)?).ok();
    let ensemble = number("bookkeeperEnsemble")?;
    let write = number("bookkeeperWriteQuorum")?;
    let ack = number("bookkeeperAckQuorum")?;
    (ack > 0 && ack <= write && write <= ensemble).then_some(Quorums { ensemble, write, ack })
}

/// Reads the backlog size quota from `limitSize`, or from `limit` as older tools write it. A value of 0 or
/// less means unlimited.
pub(super) fn storage_quota(records: &Records<'_>, property: &str) -> Option<StorageQuota> {
    let quota = records.quota(property, "destination_storage")?;
    let limit = quota.get("limitSize").or_else(|| quota.get("limit")).and_then(whole)?;
    let bytes = u64::try_from(limit).ok().filter(|bytes| *bytes > 0)?;
    Some(StorageQuota { bytes, action: action(quota) })
}

pub(super) fn age_quota(records: &Records<'_>, property: &str) -> Option<AgeQuota> {
    let quota = records.quota(property, "message_age")?;
    let seconds =
        u64::try_from(quota.get("limitTime").and_then(whole)?).ok().filter(|seconds| *seconds > 0)?;
    Some(AgeQuota { age: Duration::from_secs(seconds), action: action(quota) })
}

fn action(quota: &Value) -> QuotaAction {
    match quota.get("policy").and_then(Value::as_str) {
        Some("producer_exception") => QuotaAction::RefuseProducers,
        Some("consumer_backlog_eviction") => QuotaAction::Evict,
        _ => QuotaAction::HoldProducers,
    }
}

/// Reads the inactive-topic policy. If none is set, a topic is deleted only if it is empty, has no policies
/// of its own and would be auto-created again on first use.
pub(super) fn inactive(records: &Records<'_>, property: &str) -> Option<Inactive> {
    let rule = records.find(property);
    let seconds = rule.and_then(|rule| rule.get("maxInactiveDurationSeconds")?.as_u64());
    let after = seconds.filter(|seconds| *seconds > 0).map_or(Inactive::DEFAULT.after, time);
    let is_on = rule.and_then(|rule| rule.get("deleteWhileInactive")?.as_bool());
    let mode = rule.and_then(|rule| rule.get("inactiveTopicDeleteMode")?.as_str());
    if is_on.is_none() && mode.is_none() {
        let creation = records.namespace.get("autoTopicCreationOverride");
        let comes_back =
            creation.and_then(|rule| rule.get("allowAutoTopicCreation")?.as_bool()).unwrap_or(true);
        return (records.topic.is_empty() && comes_back).then_some(Inactive { after, ..Inactive::DEFAULT });
    }
    let keeps = match mode {
        Some("delete_when_subscriptions_caught_up") => Keeps::Backlogs,
        _ => Keeps::Subscriptions,
    };
    is_on.unwrap_or(true).then_some(Inactive { after, keeps })
}

/// Parses an integer from a JSON number or string. Pulsar accepts both from its tools.
pub(super) fn whole(value: &Value) -> Option<i64> {
    value.as_i64().or_else(|| value.as_str()?.trim().parse().ok())
}

/// Converts seconds to a duration of at most 100 years, so that adding durations cannot overflow.
fn time(seconds: u64) -> Duration {
    Duration::from_secs(seconds.min(100 * 365 * 24 * 60 * 60))
}
