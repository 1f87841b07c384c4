//! Converts between rules and Kafka's ACLs, and matches the filters of requests. No IO.

use std::net::IpAddr;

use magnetar_broker_metadata::access::rules::{Effect, Match, Operation, Resource, Rule, WILDCARD};
use magnetar_proto_kafka::{Code, Text};

use crate::error::KafkaError;

const CLUSTER_NAME: &str = "kafka-cluster";
const PRINCIPAL_PREFIX: &str = "User:";

/// The code with which a filter accepts any resource type, pattern type, operation or permission type.
const ANY: i8 = 1;
/// The pattern type with which a filter selects the ACLs that apply to a name.
const MATCH: i8 = 2;

const RESOURCES: [(i8, Resource); 4] =
    [(2, Resource::Topic), (3, Resource::Group), (4, Resource::Namespace), (5, Resource::TransactionalId)];
const PATTERNS: [(i8, Match); 2] = [(3, Match::Literal), (4, Match::Prefix)];
const EFFECTS: [(i8, Effect); 2] = [(2, Effect::Deny), (3, Effect::Allow)];
pub(super) const OPERATIONS: [(i8, Operation); 12] = [
    (2, Operation::All),
    (3, Operation::Read),
    (4, Operation::Write),
    (5, Operation::Create),
    (6, Operation::Delete),
    (7, Operation::Alter),
    (8, Operation::Describe),
    (9, Operation::ClusterAction),
    (10, Operation::DescribeConfigs),
    (11, Operation::AlterConfigs),
    (12, Operation::IdempotentWrite),
    (15, Operation::TwoPhaseCommit),
];

pub(super) fn code_of<T: PartialEq>(table: &[(i8, T)], wanted: T) -> Option<i8> {
    table.iter().find(|(_, value)| *value == wanted).map(|(code, _)| *code)
}

fn invalid(reason: impl ToString) -> KafkaError {
    KafkaError::new(Code::InvalidRequest, reason)
}

fn value_of<T: Copy>(table: &[(i8, T)], code: i8, what: &str) -> Result<T, KafkaError> {
    let found = table.iter().find(|(known, _)| *known == code);
    found
        .map(|(_, value)| *value)
        .ok_or_else(|| invalid(format_args!("an ACL cannot have the {what} {code}")))
}

/// An ACL with the codes and texts of the wire.
pub(super) struct Acl {
    pub(super) resource_type: i8,
    pub(super) name: String,
    pub(super) pattern_type: i8,
    pub(super) principal: String,
    pub(super) host: String,
    pub(super) operation: i8,
    pub(super) permission_type: i8,
}

impl Acl {
    /// Returns `None` for a rule about something that Kafka does not have.
    pub(super) fn of(rule: &Rule) -> Option<Acl> {
        Some(Acl {
            resource_type: code_of(&RESOURCES, rule.resource)?,
            name: if rule.resource == Resource::Namespace { CLUSTER_NAME.into() } else { rule.name.clone() },
            pattern_type: code_of(&PATTERNS, rule.matching)?,
            principal: format!("{PRINCIPAL_PREFIX}{}", rule.principal),
            host: rule.host.map_or_else(|| WILDCARD.into(), |host| host.to_string()),
            operation: code_of(&OPERATIONS, rule.operation)?,
            permission_type: code_of(&EFFECTS, rule.effect)?,
        })
    }

    pub(super) fn to_rule(&self) -> Result<Rule, KafkaError> {
        let resource = value_of(&RESOURCES, self.resource_type, "resource type")?;
        if resource == Resource::Namespace && self.name != CLUSTER_NAME {
            return Err(invalid(format_args!("the name of the cluster resource must be {CLUSTER_NAME}")));
        }
        let principal = self.principal.strip_prefix(PRINCIPAL_PREFIX);
        let host = match self.host.as_str() {
            WILDCARD => None,
            text => Some(
                parse_host(text).ok_or_else(|| invalid("the host of an ACL must be an IP address or *"))?,
            ),
        };
        Ok(Rule {
            principal: principal
                .ok_or_else(|| invalid("the principal of an ACL must have the form User:ROLE"))?
                .into(),
            host,
            resource,
            name: if resource == Resource::Namespace { WILDCARD.into() } else { self.name.clone() },
            matching: value_of(&PATTERNS, self.pattern_type, "pattern type")?,
            operation: value_of(&OPERATIONS, self.operation, "operation")?,
            effect: value_of(&EFFECTS, self.permission_type, "permission type")?,
        })
    }
}

fn parse_host(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().map(|host| host.to_canonical())
}

/// The filter of a request that describes or deletes ACLs. A missing text accepts any.
pub(super) struct Filter {
    pub(super) resource_type: i8,
    pub(super) name: Option<Text>,
    pub(super) pattern_type: i8,
    pub(super) principal: Option<Text>,
    pub(super) host: Option<Text>,
    pub(super) operation: i8,
    pub(super) permission_type: i8,
}

impl Filter {
    pub(super) fn check(&self) -> Result<(), KafkaError> {
        if [self.resource_type, self.pattern_type, self.operation, self.permission_type]
            .iter()
            .any(|code| *code < ANY)
        {
            return Err(invalid(
                "the filter has an unknown resource type, pattern type, operation or permission type",
            ));
        }
        Ok(())
    }

    pub(super) fn accepts(&self, acl: &Acl) -> bool {
        let fits = |wanted: i8, code: i8| wanted == ANY || wanted == code;
        let is_host = |wanted: &Text| {
            wanted.as_str() == acl.host
                || parse_host(wanted.as_str()).is_some_and(|host| host.to_string() == acl.host)
        };
        fits(self.resource_type, acl.resource_type)
            && fits(self.operation, acl.operation)
            && fits(self.permission_type, acl.permission_type)
            && (self.pattern_type == MATCH || fits(self.pattern_type, acl.pattern_type))
            && self.principal.as_ref().is_none_or(|wanted| wanted.as_str() == acl.principal)
            && self.name.as_ref().is_none_or(|wanted| self.accepts_name(wanted.as_str(), acl))
            && self.host.as_ref().is_none_or(is_host)
    }

    fn accepts_name(&self, wanted: &str, acl: &Acl) -> bool {
        if self.pattern_type != MATCH {
            wanted == acl.name
        } else if code_of(&PATTERNS, Match::Prefix) == Some(acl.pattern_type) {
            wanted.starts_with(&acl.name)
        } else {
            wanted == acl.name || acl.name == WILDCARD
        }
    }
}
