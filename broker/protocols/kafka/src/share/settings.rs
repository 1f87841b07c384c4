//! Stores each share group's settings and topics as a record, of which every broker has a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::{Object, Otherwise, Permission, Scope, Subscriptions};
use magnetar_broker_metadata::records::{Record, RecordType, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_broker_topic::check_subscription_name;
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_kafka::messages::describe_configs_response::DescribeConfigsResourceResult;
use magnetar_proto_kafka::{Code, text};
use serde::{Deserialize, Serialize};

use crate::configs::{Change, DELETE, SET, SOURCE_DEFAULT};
use crate::context::{Context, Operation};
use crate::error::KafkaError;
use crate::state::Kafka;

const OFFSET_RESET: &str = "share.auto.offset.reset";
const LOCK_MS: &str = "share.record.lock.duration.ms";
const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
const HEARTBEAT_MS: &str = "share.heartbeat.interval.ms";
const ISOLATION: &str = "share.isolation.level";

/// Each setting with its default and the values that it accepts.
const SETTINGS: [(&str, &str, &str); 5] = [
    (OFFSET_RESET, "latest", "earliest, latest, or by_duration: with a time such as PT2H"),
    (DELIVERY_LIMIT, "5", "from 1 to 1000"),
    (HEARTBEAT_MS, "3000", "from 500 to 15000"),
    (ISOLATION, "read_committed", "read_committed, because a subscription never gets aborted records"),
    (LOCK_MS, "30000", "from 1000 to 3600000"),
];

/// Kafka's `config_source` code for a value that was set for a group.
const SOURCE_GROUP: i8 = 8;
const ITEM_BYTES: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ShareGroup {
    pub(crate) name: String,
    settings: BTreeMap<String, String>,
    /// The short names of the topics that the group has subscribed to. It is `None` while only the settings exist.
    pub(crate) topics: Option<BTreeSet<String>>,
}

impl Record for ShareGroup {
    const KIND: &str = "kafka-share-groups";
    const FORMAT: &str = "kafka-share-group-1";
    const BYTES_MAX: usize = 256 << 10;
    const LIMIT: Option<Limit> = Some(Limit::Groups);

    fn memory_bytes(&self) -> usize {
        let texts = self.topics.iter().flatten().chain(self.settings.values()).chain([&self.name]);
        4 * ITEM_BYTES + texts.map(|text| ITEM_BYTES + text.len()).sum::<usize>()
    }
}

pub(crate) fn record_type() -> RecordType {
    RecordType::of::<ShareGroup>()
}

/// The place at which a group starts in a partition that it has not read yet.
pub(super) enum Start {
    Earliest,
    Latest,
    SecondsAgo(u64),
}

/// Parses the setting. A time has ISO 8601's form, with whole days, hours, minutes and seconds.
fn start_of(value: &str) -> Option<Start> {
    let Some(time) = value.strip_prefix("by_duration:P") else {
        return match value {
            "earliest" => Some(Start::Earliest),
            "latest" => Some(Start::Latest),
            _ => None,
        };
    };
    let mut rest = time;
    let mut seconds = 0_u64;
    for (unit, unit_seconds) in [('D', 86_400), ('T', 0), ('H', 3_600), ('M', 60), ('S', 1)] {
        if unit == 'T' && !rest.is_empty() {
            rest = rest.strip_prefix('T')?;
        } else if let Some((number, after)) = rest.split_once(unit) {
            seconds = seconds.checked_add(number.parse::<u64>().ok()?.checked_mul(unit_seconds)?)?;
            rest = after;
        }
    }
    (rest.is_empty() && time.len() > 1).then_some(Start::SecondsAgo(seconds))
}

fn check(name: &str, value: &str) -> Result<(), KafkaError> {
    let invalid = |reason| Err(KafkaError::new(Code::InvalidConfig, reason));
    let Some((.., accepted)) = SETTINGS.iter().find(|(known, ..)| *known == name) else {
        return invalid(format!(
            "a group has only the settings {}",
            SETTINGS.map(|(name, ..)| name).join(", ")
        ));
    };
    let is_between = |least, most| value.parse().is_ok_and(|number: u32| (least..=most).contains(&number));
    let is_valid = match name {
        OFFSET_RESET => start_of(value).is_some(),
        DELIVERY_LIMIT => is_between(1, 1_000),
        HEARTBEAT_MS => is_between(500, 15_000),
        LOCK_MS => is_between(1_000, 3_600_000),
        _ => value == "read_committed",
    };
    if is_valid { Ok(()) } else { invalid(format!("{name} must be {accepted}, not {value:?}")) }
}

impl ShareGroup {
    fn value(&self, name: &str) -> &str {
        let set = self.settings.get(name).filter(|value| check(name, value).is_ok());
        let default =
            || SETTINGS.iter().find(|(known, ..)| *known == name).map_or("", |(_, default, _)| default);
        set.map_or_else(default, String::as_str)
    }

    fn number(&self, name: &str) -> u32 {
        self.value(name).parse().expect("a setting has a checked value or its default")
    }

    pub(super) fn start(&self) -> Start {
        start_of(self.value(OFFSET_RESET)).expect("a setting has a checked value or its default")
    }

    pub(super) fn lock_time(&self) -> Duration {
        Duration::from_millis(self.number(LOCK_MS).into())
    }

    pub(super) fn heartbeat_ms(&self) -> i32 {
        self.number(HEARTBEAT_MS).cast_signed()
    }

    /// Returns the failed deliveries that a record survives, or `None` if the dead-letter policy decides that.
    pub(super) fn failed_attempts_max(&self, has_dead_letter_policy: bool) -> Option<u32> {
        (self.settings.contains_key(DELIVERY_LIMIT) || !has_dead_letter_policy)
            .then(|| self.number(DELIVERY_LIMIT) - 1)
    }
}

impl Kafka {
    pub(crate) fn known_share_group(
        &self,
        namespace: &NamespaceName,
        name: &str,
    ) -> Result<Arc<ShareGroup>, KafkaError> {
        Ok(self.service.records.get(&key_of::<ShareGroup>(namespace, name))?.unwrap_or_default())
    }
}

impl Context {
    /// Returns this broker's copy of a group's record, or one with the default settings.
    pub(crate) fn known_share_group(&self, name: &str) -> Result<Arc<ShareGroup>, KafkaError> {
        self.handler.kafka.known_share_group(&self.namespace, name)
    }

    /// Works like [`Self::known_share_group`], and sees every change that another broker has completed.
    pub(super) async fn current_share_group(&self, name: &str) -> Result<Arc<ShareGroup>, KafkaError> {
        self.service.records.refresh(&key_of::<ShareGroup>(&self.namespace, name)).await?;
        self.known_share_group(name)
    }

    pub(super) async fn change_share_group(
        &self,
        name: &str,
        edit: impl Fn(&mut ShareGroup) + Sync,
    ) -> Result<(), KafkaError> {
        check_subscription_name(name).map_err(|error| KafkaError::new(Code::InvalidGroupId, error))?;
        self.service.access.check_may_store(&self.namespace, "a share group")?;
        let change = |stored: &mut Option<ShareGroup>| {
            edit(stored.get_or_insert_with(|| ShareGroup { name: name.into(), ..ShareGroup::default() }));
            stored.take_if(|group| group.settings.is_empty() && group.topics.is_none());
            Ok::<_, KafkaError>(())
        };
        let key = key_of::<ShareGroup>(&self.namespace, name);
        self.service.records.change(&self.namespace, &key, None, change).await.map(drop)
    }

    /// Checks an operation on a group's settings. Pulsar's grant for the subscription allows it too.
    async fn check_settings(&self, name: &str, operation: Operation) -> Result<(), KafkaError> {
        let grant =
            Permission::Consume(Scope::Namespace(self.namespace.clone()), Subscriptions::Named(name.into()));
        let permission =
            Object::Group(self.namespace.clone(), name.into()).needs(operation, Otherwise::granted(grant));
        self.check(permission, Code::GroupAuthorizationFailed).await
    }

    pub(crate) async fn describe_group_settings(
        &self,
        name: &str,
    ) -> Result<Vec<DescribeConfigsResourceResult>, KafkaError> {
        self.check_settings(name, Operation::DescribeConfigs).await?;
        check_subscription_name(name).map_err(|error| KafkaError::new(Code::InvalidGroupId, error))?;
        let group = self.current_share_group(name).await?;
        let row = |(name, ..): (&str, &str, &str)| DescribeConfigsResourceResult {
            name: text(name),
            value: Some(text(group.value(name))),
            config_source: if group.settings.contains_key(name) { SOURCE_GROUP } else { SOURCE_DEFAULT },
            // Type 2 is STRING.
            config_type: 2,
            ..Default::default()
        };
        Ok(SETTINGS.map(row).into())
    }

    pub(crate) async fn alter_group_settings(
        &self,
        name: &str,
        changes: &[Change],
        validate_only: bool,
    ) -> Result<(), KafkaError> {
        self.check_settings(name, Operation::AlterConfigs).await?;
        for (operation, setting, value) in changes {
            match (*operation, value) {
                (DELETE, _) => {}
                (SET, Some(value)) => check(setting, value)?,
                _ => return Err(KafkaError::new(Code::InvalidConfig, "use DELETE, or SET with a value")),
            }
        }
        if validate_only {
            return Ok(());
        }
        let edit = |group: &mut ShareGroup| {
            for (operation, setting, value) in changes {
                match value.clone().filter(|_| *operation == SET) {
                    Some(value) => group.settings.insert(setting.clone(), value),
                    None => group.settings.remove(setting),
                };
            }
        };
        self.change_share_group(name, edit).await
    }

    pub(crate) async fn groups_with_settings(&self) -> Result<Vec<String>, KafkaError> {
        let mut names = Vec::new();
        for group in self.service.records.all::<ShareGroup>(&self.namespace)? {
            let object = Object::Group(self.namespace.clone(), group.name.clone());
            if !group.settings.is_empty() && self.allows(object, Operation::Describe).await? {
                names.push(group.name.clone());
            }
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_in_the_form_of_iso_8601() {
        let seconds = |time| match start_of(&format!("by_duration:{time}"))? {
            Start::SecondsAgo(seconds) => Some(seconds),
            _ => None,
        };
        assert_eq!(["P1D", "PT2H", "P1DT1M5S"].map(seconds), [Some(86_400), Some(7_200), Some(86_465)]);
        assert_eq!(["P", "PT", "P1M", "1H", "PT-1S", "P999999999999999999D"].map(seconds), [None; 6]);
    }
}
