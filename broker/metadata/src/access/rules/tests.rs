//! Compares the index with a scan of all rules, and tests how rules, grants and RabbitMQ's permissions combine.

use std::net::IpAddr;
use std::sync::Arc;

use magnetar_broker_topic::policies::{GRANTS, Grants};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Map, Value, json};

use super::{Effect, Match, NamespaceRules, Operation, PatternGrant, Question, Resource, Rule, WILDCARD};
use crate::access::decision::Judge;
use crate::access::{Object, Permission, Scope, Subscriptions, Verdict};

const NAMES: [&str; 7] = ["*", "a", "ab", "abc", "b", "é", "éa"];
const OPERATIONS: [Operation; 5] =
    [Operation::All, Operation::Read, Operation::Write, Operation::Describe, Operation::AlterConfigs];

fn any_host() -> impl Strategy<Value = Option<IpAddr>> {
    select(vec![None, Some([10, 0, 0, 1].into()), Some([10, 0, 0, 11].into())])
}

prop_compose! {
    fn any_rule()(
        principal in select(&["*", "a", "ab"][..]),
        host in any_host(),
        resource in select(&[Resource::Topic, Resource::Group][..]),
        name in select(&NAMES[..]),
        matching in select(&[Match::Literal, Match::Prefix][..]),
        operation in select(&OPERATIONS[..]),
        effect in select(&[Effect::Allow, Effect::Deny][..]),
    ) -> Rule {
        Rule { principal: principal.into(), host, resource, name: name.into(), matching, operation, effect }
    }
}

fn applies(rule: &Rule, question: &Question<'_>) -> bool {
    let name = question.name.expect("a name");
    let has_name = match rule.matching {
        Match::Literal => rule.name == name || rule.name == WILDCARD,
        Match::Prefix => name.starts_with(&rule.name),
    };
    has_name
        && rule.resource == question.resource
        && (rule.principal == WILDCARD || question.principals.contains(&rule.principal.as_str()))
        && (rule.host.is_none() || rule.host == question.host)
        && rule.operation.covers(rule.effect, question.operation)
}

proptest! {
    #[test]
    fn the_index_finds_a_rule_exactly_if_a_scan_does(
        added in prop::collection::vec(any_rule(), 0..24),
        removed in 0..8usize,
        host in any_host(),
    ) {
        let mut index = NamespaceRules::default();
        for rule in &added {
            index.add(Arc::new(rule.clone()));
        }
        let removed = &added[..removed.min(added.len())];
        for rule in removed {
            index.remove(rule);
        }
        let kept = Vec::from_iter(added.iter().filter(|rule| !removed.contains(rule)));
        for name in NAMES.into_iter().chain(["abcd", "a\0b", ""]) {
            for operation in OPERATIONS {
                let question = Question { principals: &["a"], is_foreign: false, host, resource: Resource::Topic, name: Some(name), operation };
                for effect in [Effect::Allow, Effect::Deny] {
                    let is_expected = kept.iter().any(|rule| rule.effect == effect && applies(rule, &question));
                    let found = index.find(&question, effect);
                    prop_assert_eq!(found.is_some(), is_expected, "{:?} {:?} {:?}", name, operation, effect);
                    prop_assert!(found.is_none_or(|rule| applies(&rule, &question)));
                }
            }
        }
        let allows_anything = kept.iter().any(|rule| rule.effect == Effect::Allow && rule.principal != "ab");
        prop_assert_eq!(index.allows_anything(&["a"], false), allows_anything);
    }
}

fn namespace() -> NamespaceName {
    "acme/shop".parse().expect("a name")
}

fn topic(name: &str) -> TopicName {
    format!("acme/shop/{name}").parse().expect("a name")
}

/// Decides for the role `me`. Each rule is written as `effect principal operation resource name`.
fn decide(grants: Value, rules: &[&str], permission: &Permission) -> Verdict {
    let grants = Grants::new(&Map::from_iter([(GRANTS.to_owned(), grants)]), Vec::new());
    let mut index = NamespaceRules::default();
    for rule in rules {
        let [effect, principal, operation, resource, name] = Vec::from_iter(rule.split(' '))[..] else {
            panic!("{rule}")
        };
        let rule = json!({ "effect": effect, "principal": principal, "operation": operation, "resource": resource, "name": name });
        index.add(Arc::new(serde_json::from_value(rule).expect("a rule")));
    }
    Judge { names: &["me"], is_foreign: false, host: None, grants: &grants, rules: &index, lookalikes: &[] }
        .decide(permission)
}

fn everything() -> Value {
    json!({ "namespace_auth": { "me": ["produce", "consume"] } })
}

#[test]
fn a_denial_wins_over_a_grant_and_covers_every_partition_and_every_request_for_all_topics() {
    let denial = ["deny me read topic orders"];
    let reading = |scope| Permission::Consume(scope, Subscriptions::None);
    for denied in [
        Scope::Topic(topic("orders")),
        Scope::Topic(topic("orders-partition-3")),
        Scope::Namespace(namespace()),
    ] {
        assert!(decide(everything(), &[], &reading(denied.clone())).is_allowed());
        assert!(!decide(everything(), &denial, &reading(denied.clone())).is_allowed(), "{denied}");
    }
    assert!(decide(everything(), &denial, &reading(Scope::Topic(topic("payments")))).is_allowed());
    assert!(decide(everything(), &denial, &Permission::Produce(Scope::Topic(topic("orders")))).is_allowed());
}

#[test]
fn a_denial_of_any_log_of_a_queue_and_a_topic_of_one_name_covers_both() {
    let reading = |name| Permission::Consume(Scope::Topic(topic(name)), Subscriptions::None);
    let logs = ["orders", "orders%queue", "orders%topic"];
    for denied in logs {
        let denial = format!("deny me read topic {denied}");
        for log in logs {
            assert!(!decide(everything(), &[denial.as_str()], &reading(log)).is_allowed(), "{denied} {log}");
        }
        assert!(decide(everything(), &[denial.as_str()], &reading("payments%queue")).is_allowed());
    }
}

#[test]
fn a_denial_covers_the_topics_with_its_retries_and_dead_letters_unless_a_rule_names_them() {
    let reading = |name| Permission::Consume(Scope::Topic(topic(name)), Subscriptions::None);
    let writing = |name| Permission::Produce(Scope::Topic(topic(name)));
    let denial = "deny me all topic payroll";
    for name in [
        "payroll-s-DLQ",
        "payroll-partition-1-s-RETRY",
        "%RETRY%g",
        "%DLQ%g",
        "ActiveMQ.DLQ",
        "TRANS_CHECK_MAX_TIME_TOPIC",
    ] {
        for permission in [reading(name), writing(name)] {
            assert!(
                decide(everything(), &["deny other all topic payroll"], &permission).is_allowed(),
                "{permission}"
            );
            assert!(!decide(everything(), &[denial], &permission).is_allowed(), "{permission}");
            assert!(
                !decide(Value::Null, &[denial, "allow me all topic *"], &permission).is_allowed(),
                "{permission}"
            );
            assert!(
                decide(Value::Null, &[denial, &format!("allow me all topic {name}")], &permission)
                    .is_allowed()
            );
        }
    }
    assert!(decide(everything(), &[denial], &reading("payrolls-s-DLQ")).is_allowed());
    assert!(decide(everything(), &["deny me write topic payroll"], &writing("payroll-s-DLQ")).is_allowed());
}

#[test]
fn describing_a_topic_does_not_let_a_role_create_it() {
    let creation = Permission::creation_by_use(&topic("orders"));
    for (operation, expected) in [("describe", false), ("read", true), ("write", true), ("create", true)] {
        let rule = format!("allow me {operation} topic orders");
        assert_eq!(decide(Value::Null, &[&rule], &creation).is_allowed(), expected, "{operation}");
        assert!(!decide(everything(), &[&rule, "deny me create topic *"], &creation).is_allowed());
    }
}

#[test]
fn a_consumer_needs_its_topic_and_its_subscription() {
    let consuming =
        |name: &str| Permission::Consume(Scope::Topic(topic("orders")), Subscriptions::Named(name.into()));
    let rules = ["allow me read topic orders", "allow me read group billing"];
    assert!(decide(Value::Null, &rules, &consuming("billing")).is_allowed());
    assert!(!decide(Value::Null, &rules, &consuming("shipping")).is_allowed());
    assert!(!decide(Value::Null, &rules[..1], &consuming("billing")).is_allowed());
    assert!(!decide(Value::Null, &rules[1..], &consuming("billing")).is_allowed());
}

#[test]
fn no_rule_opens_what_belongs_to_the_brokers() {
    let rules = ["allow * all topic *", "allow * all group *", "allow * all namespace *"];
    for permission in [
        Permission::Consume(Scope::Topic(topic("orders")), Subscriptions::Named("__compaction".into())),
        Object::Topic(topic("__rocketmq_half")).permission(Operation::Delete),
        Permission::Replicate(topic("orders")),
        Permission::Administer("acme".into()),
    ] {
        assert!(!decide(Value::Null, &rules, &permission).is_allowed(), "{permission}");
    }
}

#[test]
fn a_rule_reserves_a_transactional_id_for_its_role() {
    let using = |id: &str| Object::TransactionalId(namespace(), id.into()).permission(Operation::Write);
    let rules = ["allow other write transactional-id theirs", "allow me write transactional-id mine"];
    assert_eq!(decide(everything(), &rules, &using("theirs")), Verdict::Reserved);
    for id in ["mine", "free"] {
        assert!(decide(everything(), &rules, &using(id)).is_allowed(), "{id}");
    }
}

#[test]
fn a_pattern_that_needs_backtracking_or_much_memory_is_refused() {
    let with = |read: &str| PatternGrant {
        principal: "me".into(),
        configure: String::new(),
        write: String::new(),
        read: read.into(),
    };
    for refused in ["^(?!amq\\.)", "(a)\\1", "(a{1000}){1000}", "("] {
        assert!(with(refused).check().is_err(), "{refused}");
    }
    let nested = with("^(a+)+$").compile().expect("a valid pattern");
    assert!(!nested.allows(Resource::Topic, Some(&format!("{}b", "a".repeat(250))), Operation::Read));
    assert!(nested.allows(Resource::Topic, Some("aaa"), Operation::Read));
    assert!(!nested.allows(Resource::Topic, Some("aaa"), Operation::Write));
}
