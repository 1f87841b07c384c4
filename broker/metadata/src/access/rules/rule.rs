//! Defines an access rule and its stored form. No IO.

use std::fmt;
use std::net::IpAddr;

use magnetar_broker_topic::accounts::Limit;
use magnetar_broker_topic::policies::NOBODY;
use magnetar_common::identity::check_role;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::records::Record;

/// The principal, the host or the literal name that stands for all.
pub const WILDCARD: &str = "*";

const NAME_BYTES_MAX: usize = 1_024;
/// The memory of a rule in the record store and the index, besides its texts.
const RULE_BYTES: usize = 320;
/// Number of bytes of a rule's hash that are its id.
const ID_BYTES: usize = 12;

/// A type of thing that a rule names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    #[serde(alias = "queue")]
    Topic,
    #[serde(alias = "subscription")]
    Group,
    Exchange,
    TransactionalId,
    Schema,
    /// The namespace itself, which Kafka's clients take for the cluster. Its name is always [`WILDCARD`].
    Namespace,
}

/// The operations have the meanings that they have in Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    All,
    Read,
    Write,
    Create,
    Delete,
    Alter,
    Describe,
    /// No request needs this operation or the next two. They exist so that Kafka's ACLs can be stored unchanged.
    ClusterAction,
    IdempotentWrite,
    TwoPhaseCommit,
    DescribeConfigs,
    AlterConfigs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Match {
    #[default]
    Literal,
    Prefix,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Effect {
    #[default]
    Allow,
    Deny,
}

/// A rule allows or denies one operation to one role, on the things of one type and name in its namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rule {
    pub principal: String,
    /// The client's address. A rule without one applies to all.
    #[serde(default)]
    pub host: Option<IpAddr>,
    pub resource: Resource,
    pub name: String,
    #[serde(default, rename = "match")]
    pub matching: Match,
    pub operation: Operation,
    #[serde(default)]
    pub effect: Effect,
}

impl Operation {
    /// Returns whether a rule with this operation and `effect` applies to a request for `wanted`.
    pub(super) fn covers(self, effect: Effect, wanted: Operation) -> bool {
        use Operation::*;
        let is_implied = matches!(
            (self, wanted),
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
        );
        self == All || self == wanted || (effect == Effect::Allow && is_implied)
    }

    pub fn verb(self) -> &'static str {
        match self {
            Operation::All => "do anything with",
            Operation::Read => "read",
            Operation::Write => "write to",
            Operation::Create => "create",
            Operation::Delete => "delete",
            Operation::Alter => "alter",
            Operation::Describe => "describe",
            Operation::ClusterAction => "act as a broker of",
            Operation::IdempotentWrite => "write idempotently to",
            Operation::TwoPhaseCommit => "use two-phase commits with",
            Operation::DescribeConfigs => "read the settings of",
            Operation::AlterConfigs => "change the settings of",
        }
    }
}

impl Rule {
    /// Returns the reason why the rule is invalid, or could never apply.
    pub fn check(&self) -> Result<(), String> {
        if check_role(&self.principal).is_err() {
            return Err("a principal must be a role, or * for all roles".into());
        }
        if self.name.is_empty() || self.name.len() > NAME_BYTES_MAX || self.name.contains(char::is_control) {
            return Err(format!("a name must have 1 to {NAME_BYTES_MAX} bytes and no control characters"));
        }
        match self.resource {
            Resource::Topic | Resource::Schema if self.name.contains('/') => {
                Err("a rule names a topic without its tenant and namespace; write a queue's / as %2F".into())
            }
            Resource::Topic | Resource::Schema
                if self.matching == Match::Literal && self.names_partition() =>
            {
                let escapes = "write it as %2Dpartition- for a queue, and as -partition= for a Kafka topic";
                Err(format!("a rule names a whole topic; if -partition- is part of its name, {escapes}"))
            }
            Resource::Namespace if self.name != WILDCARD || self.matching != Match::Literal => {
                Err("a rule for the namespace itself must have the literal name *".into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the reason why a new rule would match no client. Stored rules of this kind stay readable.
    pub(super) fn check_client(&self) -> Result<(), String> {
        if let Some(role) = self.principal.strip_prefix("User:") {
            return Err(format!("a role has no User: before it; write {role:?}"));
        }
        if self.host.is_some_and(|host| host.is_unspecified()) {
            return Err(
                "no client has this address; a rule for all addresses has no host, or * in an ACL".into()
            );
        }
        Ok(())
    }

    /// Returns the reason why no request asks for the rule's operation. Kafka accepts such ACLs, so its clients may store
    /// them.
    pub fn check_operation(&self) -> Result<(), String> {
        use Operation::*;
        let asked: &[Operation] = match self.resource {
            Resource::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Resource::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Resource::Exchange => &[Read, Write, Create, Delete, Describe],
            Resource::TransactionalId => &[Write, Describe, TwoPhaseCommit],
            Resource::Schema => &[Read, Write, Delete, Describe],
            Resource::Namespace => &[
                Create,
                Delete,
                Alter,
                Describe,
                DescribeConfigs,
                AlterConfigs,
                ClusterAction,
                IdempotentWrite,
            ],
        };
        if asked.iter().any(|asked| self.operation.covers(self.effect, *asked)) {
            return Ok(());
        }
        Err(format!(
            "the rule would never apply, because this resource has only the operations {}",
            serde_json::json!(asked)
        ))
    }

    /// Returns whether the rule gives transactional ids to its role, so that grants no longer allow them.
    pub(in crate::access) fn reserves_transactional_ids(&self) -> bool {
        let is_for_all = self.matching == Match::Literal && self.name == WILDCARD;
        self.resource == Resource::TransactionalId
            && self.effect == Effect::Allow
            && self.operation.covers(self.effect, Operation::Write)
            && !is_for_all
    }

    fn names_partition(&self) -> bool {
        self.name.rsplit_once("-partition-").is_some_and(|(_, number)| number.parse::<u32>().is_ok())
    }

    /// Returns a hash of all fields, so that equal rules are stored once.
    pub fn id(&self) -> String {
        let fields = serde_json::to_vec(self).expect("a rule has only string keys");
        let hash = ring::digest::digest(&ring::digest::SHA256, &fields);
        hash.as_ref()[..ID_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl Record for Rule {
    const KIND: &str = "rules";
    const FORMAT: &str = "rule-1";
    const BYTES_MAX: usize = 8 << 10;
    const LIMIT: Option<Limit> = None;

    fn can_withdraw_access(&self, _is_new: bool) -> bool {
        self.effect == Effect::Deny || self.principal == NOBODY
    }

    fn memory_bytes(&self) -> usize {
        RULE_BYTES + 3 * (self.principal.len() + self.name.len())
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let may = if self.effect == Effect::Allow { "may" } else { "must not" };
        let things = match self.resource {
            Resource::Topic => "topics and queues",
            Resource::Group => "groups and subscriptions",
            Resource::Exchange => "exchanges",
            Resource::TransactionalId => "transactional ids",
            Resource::Schema => "the schemas of topics",
            Resource::Namespace => "the namespace",
        };
        write!(
            f,
            "rule {} says that {:?} {may} {} {things}",
            self.id(),
            self.principal,
            self.operation.verb()
        )?;
        match self.matching {
            Match::Literal if self.name == WILDCARD => {}
            Match::Literal => write!(f, " named {:?}", self.name)?,
            Match::Prefix => write!(f, " whose names start with {:?}", self.name)?,
        }
        self.host.map_or(Ok(()), |host| write!(f, " from {host}"))
    }
}
