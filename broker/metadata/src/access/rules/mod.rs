//! Stores and indexes the access rules of namespaces, and RabbitMQ's permissions, which are rules with regular expressions.
//!
//! The admin API, Kafka's requests for ACLs and RabbitMQ's management API change them, and `decision` applies them. This
//! module must never know how a protocol spells a rule.

mod index;
mod patterns;
mod rule;
mod store;
#[cfg(test)]
mod tests;

pub(super) use self::index::{NamespaceRules, Question, RuleIndex};
pub use self::patterns::{Pattern, PatternGrant};
pub use self::rule::{Effect, Match, Operation, Resource, Rule, WILDCARD};
