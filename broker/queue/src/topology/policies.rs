//! Defines RabbitMQ's policies, and finds the settings that they give to a queue or an exchange. No IO.
//!
//! Of the policies that match, only the one with the highest priority applies, together with one operator policy.

use std::sync::Arc;

use magnetar_broker_metadata::access::rules::Pattern;
use magnetar_broker_metadata::records::{Record, json_memory_bytes};
use magnetar_broker_topic::accounts::Limit;
use serde::{Deserialize, Serialize};

use super::Tool;
use super::arguments::{self, Arguments, RETRY_TYPES};
use super::jms_policies::{JmsPolicy, NEW_KEYS, is_jms_key};
use crate::definition::QueueKind;
use crate::names;

/// The keys for which the lower value wins if both a policy and an argument set one.
const LIMITS: [&str; 6] =
    ["message-ttl", "expires", "max-length", "max-length-bytes", "delivery-limit", "consumer-timeout"];
/// The other keys for queues. An argument wins over them.
const CHOICES: [&str; 5] =
    [RETRY_TYPE, "overflow", "dead-letter-exchange", "dead-letter-routing-key", "dead-letter-strategy"];
/// The keys that keep a whole policy from applying to a classic queue.
const OF_QUORUM_QUEUES: [&str; 5] =
    [RETRY_TYPE, RETRY_TIMES[0], RETRY_TIMES[1], "delivery-limit", "dead-letter-strategy"];
const RETRY_TYPE: &str = "delayed-retry-type";
/// The times of a delayed retry. An argument wins over them too.
const RETRY_TIMES: [&str; 2] = ["delayed-retry-min", "delayed-retry-max"];
const ALTERNATE_EXCHANGE: &str = "alternate-exchange";
/// The prefixes of the keys that only tune RabbitMQ's storage or replication.
const TUNING_PREFIXES: [&str; 4] = ["ha-", "queue-", "max-in-memory-", "target-group-size"];

const POLICY_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyKind {
    Regular,
    /// A policy that sets upper limits on top of the regular one.
    Operator,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApplyTo {
    #[default]
    All,
    Exchanges,
    Queues,
    ClassicQueues,
    QuorumQueues,
    Streams,
    /// The topics of JMS, which is Magnetar's own choice.
    Topics,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct PolicyRecord {
    pub name: String,
    pub pattern: String,
    pub apply_to: ApplyTo,
    pub priority: i64,
    pub definition: Arguments,
    /// The tool that has created the policy and may prune it.
    #[serde(default, rename = "created_by", skip_serializing_if = "Option::is_none")]
    pub created_by: Option<Tool>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct OperatorPolicy(pub(crate) PolicyRecord);

impl PolicyRecord {
    /// Returns whether release 0.3.0 would take the policy for corrupt.
    pub(crate) fn needs_whole_jms(&self) -> bool {
        self.apply_to == ApplyTo::Topics || NEW_KEYS.iter().any(|key| self.definition.contains_key(*key))
    }
}

impl Record for PolicyRecord {
    const KIND: &str = "amqp-policies";
    const FORMAT: &str = "amqp-policy-1";
    const BYTES_MAX: usize = 4 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        let contents = self.name.len() + json_memory_bytes(&self.definition);
        POLICY_BYTES + 2 * contents + Pattern::memory_bytes(&self.pattern)
    }
}

impl Record for OperatorPolicy {
    const KIND: &str = "amqp-operator-policies";
    const FORMAT: &str = PolicyRecord::FORMAT;
    const BYTES_MAX: usize = PolicyRecord::BYTES_MAX;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }
}

/// Returns whether a key of a policy changes how queues or exchanges behave.
pub fn has_effect(key: &str) -> bool {
    is_jms_key(key) || !TUNING_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

#[derive(Debug)]
pub struct Policy {
    pub record: PolicyRecord,
    pub jms: JmsPolicy,
    pattern: Pattern,
}

impl Policy {
    pub fn new(kind: PolicyKind, record: PolicyRecord) -> Result<Arc<Policy>, String> {
        names::check_short("the name of a policy", &record.name).map_err(|error| error.reason)?;
        if record.name.is_empty() || record.definition.is_empty() {
            return Err("a policy needs a name and a definition".into());
        }
        // The exchange only lets a routing key be checked by itself.
        let mut arguments = Arguments::from_iter([("x-dead-letter-exchange".into(), "".into())]);
        for (key, value) in record.definition.iter().filter(|(key, _)| has_effect(key) && !is_jms_key(key)) {
            let is_limit = LIMITS.contains(&key.as_str());
            let is_number = is_limit || RETRY_TIMES.contains(&key.as_str());
            let is_known = match kind {
                PolicyKind::Regular => {
                    is_number || CHOICES.contains(&key.as_str()) || key == ALTERNATE_EXCHANGE
                }
                PolicyKind::Operator => is_limit || key == "overflow",
            };
            if !is_known || matches!(record.apply_to, ApplyTo::Streams | ApplyTo::Topics) {
                return Err(format!(
                    "Magnetar does not support {key} in such a policy; see the manual's page on policies"
                ));
            }
            if is_number != value.is_i64() || is_number == value.is_string() {
                return Err(format!(
                    "{key} must be {}",
                    if is_number { "a whole number" } else { "a string" }
                ));
            }
            if key == RETRY_TYPE && value != "disabled" && !RETRY_TYPES.iter().any(|known| value == known) {
                return Err(format!("{key} must be disabled, all, failed or returned"));
            }
            arguments.insert(format!("x-{key}"), value.clone());
        }
        arguments::parse(&arguments)
            .map_err(|error| format!("invalid {}: {}", &error.name["x-".len()..], error.rule))?;
        let is_for_jms = matches!(
            record.apply_to,
            ApplyTo::All | ApplyTo::Queues | ApplyTo::ClassicQueues | ApplyTo::Topics
        );
        if record.needs_whole_jms() && (kind == PolicyKind::Operator || !is_for_jms) {
            return Err("the keys for JMS need a regular policy for classic queues or topics".into());
        }
        let jms = JmsPolicy::parse(&record.definition)?;
        Ok(Arc::new(Policy { pattern: Pattern::new(&record.pattern)?, jms, record }))
    }

    /// Returns whether the policy matches a queue of this kind, or an exchange if `kind` is `None`.
    pub(super) fn matches(&self, name: &str, kind: Option<QueueKind>) -> bool {
        let has_key = |key: &&str| self.record.definition.contains_key(*key);
        let is_for_kind = match (kind, self.record.apply_to) {
            (None, ApplyTo::All | ApplyTo::Exchanges) => !name.is_empty(),
            (Some(QueueKind::Classic), ApplyTo::All | ApplyTo::Queues | ApplyTo::ClassicQueues) => {
                !OF_QUORUM_QUEUES.iter().any(has_key)
            }
            (Some(QueueKind::Quorum), ApplyTo::All | ApplyTo::Queues | ApplyTo::QuorumQueues) => true,
            _ => false,
        };
        is_for_kind && self.pattern.is_match(name)
    }
}

/// The policies of a virtual host by their kinds. Each list begins with the highest priority.
#[derive(Clone, Default)]
pub struct Policies([Vec<Arc<Policy>>; 2]);

impl Policies {
    pub fn of_kind(&self, kind: PolicyKind) -> &[Arc<Policy>] {
        &self.0[kind as usize]
    }

    /// Replaces or removes a policy, and returns the earlier one.
    pub(super) fn replace(
        &mut self,
        kind: PolicyKind,
        name: &str,
        policy: Option<Arc<Policy>>,
    ) -> Option<Arc<Policy>> {
        let policies = &mut self.0[kind as usize];
        let earlier =
            policies.iter().position(|known| known.record.name == name).map(|at| policies.remove(at));
        policies.extend(policy);
        policies.sort_by(|one, other| {
            other.record.priority.cmp(&one.record.priority).then(one.record.name.cmp(&other.record.name))
        });
        earlier
    }

    /// Returns whether any policy forwards messages, which is much cheaper than finding a destination's policy.
    pub fn has_forwarding(&self) -> bool {
        self.of_kind(PolicyKind::Regular).iter().any(|policy| policy.jms.forwarding.is_some())
    }

    /// Returns the policy of the JMS topic with this name. Only its keys for JMS apply.
    pub fn of_topic(&self, name: &str) -> Option<&Arc<Policy>> {
        let is_for_topics =
            |policy: &Policy| matches!(policy.record.apply_to, ApplyTo::All | ApplyTo::Topics);
        let policies = self.of_kind(PolicyKind::Regular);
        policies.iter().find(|policy| is_for_topics(policy) && policy.pattern.is_match(name))
    }

    /// Returns the policy of a classic queue with this name, which need not have a record.
    pub fn of_queue(&self, name: &str) -> Option<&Arc<Policy>> {
        self.of_kind(PolicyKind::Regular).iter().find(|policy| policy.matches(name, Some(QueueKind::Classic)))
    }

    pub(super) fn applied_to(&self, name: &str, kind: Option<QueueKind>) -> Applied {
        let first = |of| self.of_kind(of).iter().find(|policy| policy.matches(name, kind)).cloned();
        Applied {
            regular: first(PolicyKind::Regular),
            operator: kind.and_then(|_| first(PolicyKind::Operator)),
        }
    }
}

/// The policies that apply to one queue or exchange.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    pub regular: Option<Arc<Policy>>,
    pub operator: Option<Arc<Policy>>,
}

/// Sets a key, unless it has a lower limit already. A negative number stands for no limit.
fn tighten(settings: &mut Arguments, key: String, value: &serde_json::Value, replaces: bool) {
    let rank = |value: &serde_json::Value| value.as_i64().map(i64::cast_unsigned);
    let wins = match settings.get(&key) {
        None => true,
        Some(known) => rank(value).zip(rank(known)).map_or(replaces, |(new, old)| new < old),
    };
    if wins {
        settings.insert(key, value.clone());
    }
}

impl Applied {
    pub(super) fn is_empty(&self) -> bool {
        self.regular.is_none() && self.operator.is_none()
    }

    /// Returns the keys of both policies together.
    pub fn definition(&self) -> Arguments {
        let mut definition =
            self.regular.as_ref().map(|policy| policy.record.definition.clone()).unwrap_or_default();
        for (key, value) in self.operator.iter().flat_map(|policy| &policy.record.definition) {
            tighten(&mut definition, key.clone(), value, true);
        }
        definition
    }

    pub(super) fn alternate_exchange(&self) -> Option<String> {
        Some(self.regular.as_ref()?.record.definition.get(ALTERNATE_EXCHANGE)?.as_str()?.to_owned())
    }

    /// Returns the arguments that would give a queue the same settings as its own arguments and these policies.
    pub(super) fn merged_into(&self, mut arguments: Arguments, kind: QueueKind) -> Arguments {
        for (key, value) in &self.definition() {
            if RETRY_TIMES.contains(&key.as_str()) {
                arguments.entry(format!("x-{key}")).or_insert_with(|| value.clone());
            } else if LIMITS.contains(&key.as_str()) || CHOICES.contains(&key.as_str()) {
                // RabbitMQ lets this one key of a policy win over the argument.
                let replaces = kind == QueueKind::Quorum && key == "overflow";
                tighten(&mut arguments, format!("x-{key}"), value, replaces);
            }
        }
        if !arguments.contains_key("x-dead-letter-exchange") {
            arguments.remove("x-dead-letter-routing-key");
        }
        arguments
    }
}
