//! Checks the decision for every combination of role, reader and policy against the table of the manual.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{LedgerInfo, LedgerList, LedgerState, MarkDelete, Retention};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use serde_json::{Map, Value, json};

use super::*;
use crate::policies::{DEFAULT_RETENTION, LENT_RETENTION, TopicPolicies};

const MANUAL: &str = include_str!("../../../../../docs/reference/retention.md");
const ROLES: [(&str, Role); 3] =
    [("pub-sub", Role::PubSub), ("stream", Role::Stream), ("queue", Role::Queue)];
const READERS: [(&str, ReaderKind); 5] = [
    ("subscription", ReaderKind::Subscription),
    ("queue", ReaderKind::Queue),
    ("Kafka group", ReaderKind::KafkaGroup),
    ("share group", ReaderKind::ShareGroup),
    ("RocketMQ group", ReaderKind::RocketMqGroup),
];
const POLICIES: [&str; 6] = ["none", "zero", "limited", "unlimited", "lent", "default"];
const UNREAD_PERIOD: Duration = Duration::from_secs(600);
const POLICY_TIME: Duration = Duration::from_secs(60);
const MESSAGE: Position = Position { ledger_id: LedgerId(1), entry_id: EntryId(0) };
const BEFORE: MarkDelete = MarkDelete::before(LedgerId(1));
const AFTER: MarkDelete = MarkDelete::after(MESSAGE);

fn policies(name: &str, mut namespace: Value) -> TopicPolicies {
    let retention =
        |minutes, megabytes| json!({ "retentionTimeInMinutes": minutes, "retentionSizeInMB": megabytes });
    let own = match name {
        "none" => json!({}),
        "zero" => json!({ "retention_policies": retention(0, 0) }),
        "limited" => json!({ "retention_policies": retention(1, -1) }),
        "unlimited" => json!({ "retention_policies": retention(-1, -1) }),
        "lent" => json!({ "retention_policies": retention(1, -1), LENT_RETENTION: retention(1, -1) }),
        "default" => json!({ "retention_policies": retention(1, -1), DEFAULT_RETENTION: retention(1, -1) }),
        other => panic!("the policy {other:?} is unknown"),
    };
    namespace["unread_retention"] = retention(10, -1);
    let object = |value: Value| -> Map<String, Value> { serde_json::from_value(value).unwrap() };
    TopicPolicies::new(&object(namespace), &object(own))
}

fn ledgers() -> LedgerList {
    let closed = LedgerInfo::new(LedgerState::Closed { entries: 1, size: 10, closed_at_ms: 1_000 });
    LedgerList::new(BTreeMap::from([(LedgerId(1), closed.clone()), (LedgerId(2), closed)]))
}

fn record(role: Role) -> TopicRecord {
    let mut record = TopicRecord::default();
    record.role = role;
    record
}

fn decision(role: Role, policies: &TopicPolicies, readers: Vec<Reader>) -> Decision {
    decide(Facts {
        policies,
        record: &record(role),
        ledgers: &ledgers(),
        readers,
        compacted_through: None,
        has_state: true,
    })
}

/// Returns what becomes of the first message, in the words of the manual.
fn fate(decision: &Decision) -> &'static str {
    match decision.retention.time {
        _ if decision.needed_after().is_some_and(|mark| !mark.covers(MESSAGE)) => "held",
        None => "kept",
        Some(Duration::ZERO) => "deleted",
        Some(UNREAD_PERIOD) => "unread period",
        Some(POLICY_TIME) => "retention",
        Some(other) => panic!("no rule has the time {other:?}"),
    }
}

/// Returns the names that a cell of the table stands for.
fn names<'a>(cell: &'a str, all: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    match cell {
        "any" => all.collect(),
        "any group" => all.filter(|name| name.ends_with("group")).collect(),
        _ => cell.split(", ").collect(),
    }
}

#[test]
fn the_manual_states_the_decision_for_every_role_reader_and_policy() {
    let table = MANUAL.lines().skip_while(|line| !line.starts_with("| Retention policy | Role | Reader |"));
    let mut covered = BTreeSet::new();
    for row in table.skip(2).take_while(|line| line.starts_with('|')) {
        let cells = Vec::from_iter(row.trim_matches('|').split('|').map(str::trim));
        let [policy_names, roles, kinds, expected @ ..] = &cells[..] else { panic!("a row is short: {row}") };
        for policy in names(policy_names, POLICIES.into_iter()) {
            for role_name in names(roles, ROLES.iter().map(|(name, _)| *name)) {
                for kind_name in names(kinds, READERS.iter().map(|(name, _)| *name)) {
                    let role = ROLES.iter().find(|(name, _)| *name == role_name).unwrap().1;
                    let kind = READERS.iter().find(|(name, _)| *name == kind_name).unwrap().1;
                    let policies = policies(policy, json!({}));
                    let fate_with = |origin, position| {
                        let reader = Reader { origin: Some(origin), ..Reader::at("r", kind, Some(position)) };
                        fate(&decision(role, &policies, vec![reader]))
                    };
                    let found =
                        [fate_with(BEFORE, BEFORE), fate_with(BEFORE, AFTER), fate_with(AFTER, AFTER)];
                    let case = (policy, role_name, kind_name);
                    assert_eq!(found, expected, "{case:?}");
                    assert!(covered.insert(case), "the table has {case:?} twice");
                }
            }
        }
    }
    assert_eq!(covered.len(), POLICIES.len() * ROLES.len() * READERS.len());
}

#[test]
fn a_reader_that_starts_after_a_message_never_shortens_its_life() {
    for policy in POLICIES {
        for (_, role) in ROLES {
            let policies = policies(policy, json!({}));
            let alone = fate(&decision(role, &policies, Vec::new()));
            for (_, kind) in READERS {
                let late = Reader { origin: Some(AFTER), ..Reader::at("late", kind, Some(AFTER)) };
                assert_eq!(fate(&decision(role, &policies, vec![late])), alone, "{policy} {role:?} {kind:?}");
            }
        }
    }
}

#[test]
fn a_group_that_has_never_committed_gets_the_unread_period_in_every_role() {
    let readers = vec![
        Reader::at("done", ReaderKind::Subscription, Some(AFTER)),
        Reader::at("new", ReaderKind::KafkaGroup, None),
    ];
    for (_, role) in ROLES {
        assert_eq!(fate(&decision(role, &policies("none", json!({})), readers.clone())), "unread period");
    }
}

#[test]
fn a_stream_keeps_consumed_messages_where_the_unread_period_is_off() {
    let kept = decision(Role::Stream, &TopicPolicies::default(), Vec::new()).retention;
    assert_eq!(kept, Retention { time: Some(Duration::from_secs(7 * 86_400)), size_bytes: None });
}

#[test]
fn a_damaged_record_keeps_everything() {
    let role = TopicRecord::decode(b"{").role;
    for policy in POLICIES {
        let decision = decision(role, &policies(policy, json!({})), Vec::new());
        assert_eq!(fate(&decision), "held");
        assert!(decision.inactive_after.is_err());
    }
}

#[test]
fn only_a_queue_survives_every_policy_for_inactive_topics() {
    for (mode, has_backlog, is_deleted) in [
        ("delete_when_no_subscriptions", false, false),
        ("delete_when_subscriptions_caught_up", true, false),
        ("delete_when_subscriptions_caught_up", false, true),
    ] {
        let rule = json!({ "deleteWhileInactive": true, "inactiveTopicDeleteMode": mode });
        let policies = policies("none", json!({ "inactive_topic_policies": rule }));
        for (_, role) in ROLES {
            assert!(decision(role, &policies, Vec::new()).inactive_after.is_ok());
            for (_, kind) in READERS {
                let reader = Reader { has_backlog, ..Reader::at("r", kind, Some(AFTER)) };
                let found = decision(role, &policies, vec![reader]).inactive_after.is_ok();
                assert_eq!(found, is_deleted && kind != ReaderKind::Queue, "{mode} {role:?} {kind:?}");
            }
        }
    }
}

#[test]
fn the_role_follows_the_readers_that_come_and_go() {
    let mut record = TopicRecord::default();
    let mut role_after = |change| {
        assert!(record.apply(std::slice::from_ref(&change), 10), "{change:?}");
        assert!(!record.apply(&[change], 20), "a repetition must cause no write");
        assert_eq!(TopicRecord::decode(&serde_json::to_vec(&record).unwrap()), record);
        record.role
    };
    assert_eq!(role_after(ReaderChange::Add(ReaderKind::KafkaGroup, "g".into())), Role::Stream);
    assert_eq!(role_after(ReaderChange::AddOwningQueue("amqp".into())), Role::Queue);
    assert_eq!(role_after(ReaderChange::Add(ReaderKind::ShareGroup, "s".into())), Role::Queue);
    assert_eq!(role_after(ReaderChange::RemoveSubscription("amqp".into())), Role::Stream);
    assert_eq!(role_after(ReaderChange::RemoveSubscription("s".into())), Role::Stream);
    assert_eq!(role_after(ReaderChange::RemoveKafkaGroup("g".into(), 10)), Role::PubSub);
}

#[test]
fn a_record_stops_growing_at_its_limit() {
    let mut record = TopicRecord::default();
    let groups = (0..100).map(|number| ReaderChange::Add(ReaderKind::KafkaGroup, format!("{number:01000}")));
    record.apply(&Vec::from_iter(groups), 0);
    assert!(serde_json::to_vec(&record).unwrap().len() < 70_000);
    assert_eq!(record.role, Role::Stream);
}

#[test]
fn a_migrated_group_keeps_its_backlog_beyond_the_retention_until_it_has_read_the_old_ledgers() {
    let mut record = record(Role::Stream);
    record.migrated_below = Some(2);
    for kind in [ReaderKind::ShareGroup, ReaderKind::RocketMqGroup] {
        let held_after = |position| {
            let facts = Facts {
                policies: &policies("limited", json!({})),
                record: &record,
                ledgers: &ledgers(),
                readers: vec![Reader::at("group", kind, Some(position))],
                compacted_through: None,
                has_state: true,
            };
            decide(facts).needed_after()
        };
        assert_eq!([held_after(BEFORE), held_after(AFTER)], [Some(BEFORE), None], "{kind:?}");
    }
}
