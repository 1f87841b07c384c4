//! Each test gives the checks a small history that breaks one rule, and a similar one that is allowed.

use std::time::Duration;

use magnetar_proto::pulsar::api::CompressionType;
use magnetar_proto::pulsar::api::command_subscribe::SubType;

use super::check;
use crate::history::{Entry, Event, Message, Position, Rule, Session, Upheaval};
use crate::plan::{
    Acks, Action, Batching, Plan, ProducerClient, ProducerPlan, Step, StepId, SubscriptionPlan,
};

const PRODUCER: StepId = 0;
const SUBSCRIPTION: StepId = 1;

/// Builds a history of one producer and one subscription, with one second between events.
struct Story {
    plan: Plan,
    history: Vec<Entry>,
    session: Session,
}

fn message(number: u32) -> Message {
    Message { producer: PRODUCER, number }
}

fn position(entry: u64) -> Position {
    Position::Entry { ledger: 1, entry, index: 0 }
}

impl Story {
    fn new(kind: SubType, deduplication: bool) -> Self {
        let client =
            ProducerClient::Pulsar { batching: Batching::Single, compression: CompressionType::None };
        let producer = ProducerPlan { topic: 0, partition: 0, client, messages: 2, payload_bytes_max: 1 };
        let subscription = SubscriptionPlan {
            topic: 0,
            kind,
            consumers: 1,
            acks: Acks::Individual,
            ack_receipts: true,
            hesitation_percent: 0,
            permits: 1,
        };
        let mut plan = Plan::generate(0);
        plan.topics[0].deduplication = deduplication;
        plan.topics[0].message_ttl = None;
        plan.steps = [(PRODUCER, Action::Produce(producer)), (SUBSCRIPTION, Action::Subscribe(subscription))]
            .map(|(id, action)| Step { id, seed: 0, at: Duration::ZERO, action })
            .into();
        let session = Session { reader: SUBSCRIPTION, topic: 0, partition: 0, opened: Duration::ZERO };
        Self { plan, history: Vec::new(), session }
    }

    fn exclusive() -> Self {
        Self::new(SubType::Exclusive, false)
    }

    fn now(&self) -> Duration {
        Duration::from_secs(self.history.len() as u64)
    }

    fn then(mut self, event: Event) -> Self {
        self.history.push((self.now(), event));
        self
    }

    fn store(self, number: u32, entry: u64) -> Self {
        self.then(Event::Sent { message: message(number), not_before: None })
            .then(Event::Stored { message: message(number), position: Some(position(entry)) })
    }

    fn deliver(self, number: u32, entry: u64) -> Self {
        let session = self.session;
        let entry_key = "key".into();
        self.then(Event::Delivered {
            session,
            message: message(number),
            position: position(entry),
            entry_key,
        })
    }

    fn consume(self, number: u32, entry: u64) -> Self {
        let session = self.session;
        self.deliver(number, entry).then(Event::Acked { session, message: message(number) })
    }

    fn confirm(self, number: u32, entry: u64) -> Self {
        let (session, sent) = (self.session, self.now());
        self.then(Event::AckConfirmed { session, message: message(number), position: position(entry), sent })
    }

    fn reconnect(mut self) -> Self {
        self.session.opened = self.now();
        self
    }

    fn complete(self, upheaval: Upheaval) -> Self {
        let began = self.now();
        self.then(Event::Completed { upheaval, began, has_unanswered_attempt: false })
    }

    fn write(self, value: i64, is_confirmed: bool) -> Self {
        self.then(Event::Wrote { register: "offset".into(), value, is_confirmed })
    }

    fn read(self, value: Option<i64>) -> Self {
        self.then(Event::Read { register: "offset".into(), value })
    }

    fn violated_rule(&self) -> Option<Rule> {
        check(&self.plan, &self.history).err().map(|violation| violation.rule)
    }
}

#[test]
fn a_stored_message_must_be_acknowledged_unless_its_topic_was_deleted() {
    let stored = || Story::exclusive().store(0, 0);
    assert_eq!(stored().violated_rule(), Some(Rule::NothingLost));
    assert_eq!(stored().deliver(0, 0).violated_rule(), Some(Rule::NothingLost));
    assert_eq!(stored().consume(0, 0).violated_rule(), None);
    let dead_letter = Event::DeadLettered { subscription: SUBSCRIPTION, message: message(0) };
    assert_eq!(stored().then(dead_letter).violated_rule(), None);
    assert_eq!(stored().complete(Upheaval::Deletion(0)).violated_rule(), None);
}

#[test]
fn a_message_must_be_sent_to_the_partition_that_delivers_it() {
    assert_eq!(Story::exclusive().consume(0, 0).violated_rule(), Some(Rule::NothingInvented));
    let mut elsewhere = Story::exclusive().store(0, 0);
    elsewhere.session.partition = 1;
    assert_eq!(elsewhere.consume(0, 0).violated_rule(), Some(Rule::NothingInvented));
}

#[test]
fn a_changed_payload_or_key_is_no_message() {
    let payload = message(7).payload("key", 20);
    assert_eq!(Message::parse("key", &payload), Some(message(7)));
    assert_eq!(Message::parse("other", &payload), None);
    for index in 0..payload.len() {
        let mut changed = payload.to_vec();
        changed[index] ^= 1;
        assert_eq!(Message::parse("key", &changed), None, "byte {index}");
    }
}

#[test]
fn a_position_refers_to_one_message() {
    assert_eq!(Story::exclusive().store(0, 0).store(1, 0).violated_rule(), Some(Rule::PositionIsStable));
}

#[test]
fn only_a_topic_without_deduplication_may_store_a_message_twice() {
    let twice =
        |deduplication| Story::new(SubType::Exclusive, deduplication).store(0, 1).consume(0, 0).consume(0, 1);
    assert_eq!(twice(true).violated_rule(), Some(Rule::StoredOnce));
    assert_eq!(twice(false).violated_rule(), None);
}

#[test]
fn a_kafka_producer_may_repeat_messages_only_until_a_recreated_topic_has_confirmed_one() {
    let recreated = || {
        let mut story = Story::exclusive().complete(Upheaval::Deletion(0));
        let Action::Produce(producer) = &mut story.plan.steps[PRODUCER].action else { unreachable!() };
        producer.client = ProducerClient::Kafka { is_idempotent: true };
        story.store(0, 1)
    };
    assert_eq!(recreated().consume(0, 0).consume(0, 1).violated_rule(), None);
    let later = recreated().store(1, 3).consume(0, 1).consume(1, 2).consume(1, 3);
    assert_eq!(later.violated_rule(), Some(Rule::StoredOnce));
}

#[test]
fn receipts_must_be_in_the_order_of_sending() {
    assert_eq!(Story::exclusive().store(0, 1).store(1, 0).violated_rule(), Some(Rule::StoredInOrder));
}

#[test]
fn only_a_shared_subscription_may_reorder_a_key() {
    let reordered = |kind| Story::new(kind, false).store(0, 0).store(1, 1).consume(1, 1).consume(0, 0);
    for kind in [SubType::Exclusive, SubType::Failover, SubType::KeyShared] {
        assert_eq!(reordered(kind).violated_rule(), Some(Rule::DeliveredInOrder));
    }
    assert_eq!(reordered(SubType::Shared).violated_rule(), None);
}

#[test]
fn only_a_rewind_undoes_a_confirmed_acknowledgement() {
    let confirmed = || Story::exclusive().store(0, 0).consume(0, 0).confirm(0, 0);
    assert_eq!(confirmed().reconnect().consume(0, 0).violated_rule(), Some(Rule::AckIsDurable));
    let rewound = || confirmed().complete(Upheaval::Rewind(SUBSCRIPTION)).reconnect();
    assert_eq!(rewound().consume(0, 0).violated_rule(), None);
    assert_eq!(rewound().violated_rule(), Some(Rule::NothingLost));
}

#[test]
fn a_deleted_message_reaches_no_later_session() {
    let deleted = || Story::exclusive().store(0, 0).complete(Upheaval::Deletion(0));
    assert_eq!(deleted().reconnect().consume(0, 0).violated_rule(), Some(Rule::DeletedIsGone));
    assert_eq!(deleted().consume(0, 0).violated_rule(), None);
}

#[test]
fn a_shared_subscription_must_wait_for_the_delivery_time() {
    let sent = Event::Sent { message: message(0), not_before: Some(Duration::from_secs(60)) };
    let early = |kind| Story::new(kind, false).then(sent.clone()).consume(0, 0);
    assert_eq!(early(SubType::Shared).violated_rule(), Some(Rule::DelayIsKept));
    assert_eq!(early(SubType::Exclusive).violated_rule(), None);
}

#[test]
fn a_read_returns_the_last_confirmed_write_or_an_unconfirmed_one() {
    let written = || Story::exclusive().write(1, true).write(2, false).write(3, true);
    assert_eq!(written().read(Some(3)).read(Some(2)).violated_rule(), None);
    assert_eq!(written().read(Some(1)).violated_rule(), Some(Rule::WriteIsDurable));
    assert_eq!(written().read(None).violated_rule(), Some(Rule::WriteIsDurable));
    let deleted = || written().then(Event::TenantsDeleted);
    assert_eq!(deleted().read(None).violated_rule(), None);
    assert_eq!(deleted().read(Some(3)).violated_rule(), Some(Rule::WriteIsDurable));
}

#[test]
fn an_expired_message_reaches_no_later_session() {
    let expiring = |wait_seconds| {
        let mut story = Story::exclusive().store(0, 0);
        story.plan.topics[0].message_ttl = Some(Duration::from_secs(10));
        story.session.opened = Duration::from_secs(wait_seconds);
        story.consume(0, 0)
    };
    assert_eq!(expiring(60).violated_rule(), Some(Rule::ExpiredIsGone));
    assert_eq!(expiring(5).violated_rule(), None);
}

#[test]
fn a_generation_has_one_assignment_and_fences_the_earlier_ones() {
    let assigned = |generation, roster: &str| Event::Assigned {
        group: 0,
        generation,
        member: "a".into(),
        roster: roster.into(),
    };
    let committed =
        |generation| Event::MemberCommitted { group: 0, generation, sent: Duration::from_secs(9) };
    let second = || Story::exclusive().then(assigned(1, "a b")).then(assigned(2, "a"));
    assert_eq!(second().then(committed(2)).violated_rule(), None);
    assert_eq!(second().then(committed(1)).violated_rule(), Some(Rule::OneGeneration));
    assert_eq!(second().then(assigned(2, "a c")).violated_rule(), Some(Rule::OneGeneration));
    assert_eq!(second().then(assigned(3, "b")).violated_rule(), Some(Rule::OneGeneration));
}
