//! Tests the coordinator's state machine, with a log that a crash can cut off after any record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_topic::ConnectionId;
use magnetar_broker_topic::transactions::Outcome::{Aborted, Committed};
use magnetar_broker_topic::transactions::{
    Claim, Decision, Outcome, Participant, ProducerEpoch, Status, TransactionError, TransactionId,
};

use super::Protocol::{NewEpoch, SameEpoch};
use super::producers::{EPOCH_MAX, SHORT_COUNTER_BITS};
use super::table::{ACTIVE_PER_ROLE_MAX, SAVE_DELAY, Table};
use super::{Origin, Protocol, outcomes};
use crate::coordinator::StateMachine;
use crate::state_topic::SHARDS_MAX;

const NAME: &str = "shop/eu/copier";
const TIMEOUT: Duration = Duration::from_secs(10);
const TERMS: super::producers::Terms = super::producers::Terms { timeout_ms: TIMEOUT_MS, expiry_ms: None };
const TIMEOUT_MS: u64 = TIMEOUT.as_millis() as u64;
const START_MS: u64 = 1_800_000_000_000;
const FIRST_CONNECTION: Origin = Origin { connection: ConnectionId(1), accepted_at: Duration::ZERO };

type Log = Vec<(Bytes, Option<Bytes>)>;

struct Coordinator {
    table: Table,
    log: Log,
}

fn topic(name: &str) -> Participant {
    Participant::Topic(name.into())
}

impl Coordinator {
    fn new() -> Self {
        Self::restored(&[], Duration::ZERO)
    }

    fn restored(log: &[(Bytes, Option<Bytes>)], now: Duration) -> Self {
        let mut table = Table::new(now);
        table.out.now = now;
        table.out.now_ms = START_MS + now.as_millis() as u64;
        for (key, value) in log {
            table.restore(key.clone(), value.clone()).unwrap();
        }
        table.finish_restore();
        let mut coordinator = Coordinator { table, log: log.to_vec() };
        coordinator.write();
        coordinator
    }

    /// Returns the successor after a crash that loses what is not written yet.
    fn crashed(&self) -> Self {
        Self::restored(&self.log, self.table.out.now)
    }

    fn write(&mut self) {
        self.log.append(&mut self.table.out.records);
        for answer in self.table.out.answers.drain(..) {
            answer();
        }
    }

    fn pass(&mut self, time: Duration) {
        self.table.out.now += time;
        self.table.out.now_ms += time.as_millis() as u64;
        if self.table.deadline() <= self.table.out.now {
            self.table.on_timer();
        }
        self.write();
    }

    /// Confirms the durable decisions for all their participants, and returns them.
    fn complete(&mut self) -> Vec<(Decision, Vec<Participant>)> {
        self.write();
        let queue = self.table.shared();
        let decided = Vec::from_iter(std::iter::from_fn(|| queue.lock().as_mut()?.try_recv().ok()));
        for completion in &decided {
            self.table.complete(completion.decision.id.number);
        }
        decided
            .into_iter()
            .map(|completion| (completion.decision, Vec::from_iter(completion.recipients)))
            .collect()
    }

    fn outcomes(&mut self) -> Vec<Outcome> {
        self.complete().into_iter().map(|(decision, _)| decision.outcome).collect()
    }

    /// Begins a transaction, and joins it for two topics.
    fn begin(&mut self) -> TransactionId {
        let id = self.table.begin(None, TIMEOUT_MS).unwrap();
        for name in ["a", "b"] {
            self.table.join(Claim::Id { id, role: None }, topic(name)).unwrap();
        }
        self.write();
        id
    }

    fn init(&mut self, held: Option<ProducerEpoch>) -> Result<ProducerEpoch, TransactionError> {
        self.table.init_producer(NAME, TERMS, held)
    }

    fn join(
        &mut self,
        producer: ProducerEpoch,
        is_implicit: bool,
    ) -> Result<TransactionId, TransactionError> {
        let claim = Claim::Producer { producer, name: NAME.into(), is_implicit, role: None };
        self.table.join(claim, topic("a")).map(|info| info.id)
    }

    /// Writes to a topic as a client of this protocol does.
    fn produce(
        &mut self,
        producer: ProducerEpoch,
        protocol: Protocol,
    ) -> Result<TransactionId, TransactionError> {
        if protocol == SameEpoch {
            self.table.add_for_producer(NAME, producer, None, vec![topic("a")], FIRST_CONNECTION)?;
        }
        self.join(producer, protocol == NewEpoch)
    }

    /// Ends the producer's transaction on a connection that was accepted just now.
    fn end(
        &mut self,
        producer: ProducerEpoch,
        outcome: Outcome,
        protocol: Protocol,
    ) -> Result<ProducerEpoch, TransactionError> {
        self.pass(Duration::from_millis(1));
        let origin = Origin { connection: ConnectionId(2), accepted_at: self.table.out.now };
        self.table.end_for_producer(NAME, producer, outcome, protocol, origin)
    }
}

#[test]
fn a_decision_reaches_nobody_before_it_is_durable() {
    let mut coordinator = Coordinator::new();
    let id = coordinator.begin();
    coordinator.table.end(id.number, None, Committed).unwrap();
    assert!(coordinator.table.shared().lock().as_ref().unwrap().is_empty());
    assert_eq!(coordinator.complete()[0].1, [topic("a"), topic("b")]);
}

#[test]
fn a_commit_succeeds_and_is_repeatable_after_a_crash_at_any_record() {
    let mut coordinator = Coordinator::new();
    let id = coordinator.begin();
    let joined = coordinator.log.len();
    coordinator.table.end(id.number, None, Committed).unwrap();
    coordinator.complete();
    coordinator.pass(SAVE_DELAY);
    for length in joined..=coordinator.log.len() {
        let mut next = Coordinator::restored(&coordinator.log[..length], SAVE_DELAY);
        assert_eq!(next.table.end(id.number, None, Committed), Ok(()), "{length} records");
        for (decision, recipients) in next.complete() {
            assert_eq!((decision.outcome, recipients), (Committed, vec![topic("a"), topic("b")]));
        }
        next.pass(TIMEOUT);
        let refusal = TransactionError::Ended { outcome: Committed, by_client: true };
        assert_eq!(next.crashed().table.end(id.number, None, Aborted), Err(refusal));
        assert!(next.begin() > id);
    }
}

#[test]
fn a_timeout_fires_at_the_same_time_after_a_crash_and_the_commit_then_fails() {
    let mut coordinator = Coordinator::new();
    let id = coordinator.begin();
    coordinator.pass(TIMEOUT - Duration::from_millis(1));
    let mut next = coordinator.crashed();
    assert_eq!(next.outcomes(), []);
    next.pass(Duration::from_millis(1));
    assert_eq!(next.outcomes(), [Aborted]);
    let refusal = TransactionError::Ended { outcome: Aborted, by_client: false };
    assert_eq!(next.table.end(id.number, None, Committed), Err(refusal.clone()));
    assert_eq!(next.table.join(Claim::Id { id, role: None }, topic("c")), Err(refusal));
}

#[test]
fn only_the_role_that_began_a_transaction_may_use_it_and_each_role_is_limited() {
    let mut coordinator = Coordinator::new();
    let table = &mut coordinator.table;
    let id = table.begin(Some("a".into()), TIMEOUT_MS).unwrap();
    assert_eq!(table.end(id.number, Some("b"), Aborted), Err(TransactionError::OtherRole));
    assert_eq!(
        table.join(Claim::Id { id, role: Some("b".into()) }, topic("t")),
        Err(TransactionError::OtherRole)
    );
    let begun = std::iter::from_fn(|| table.begin(Some("b".into()), TIMEOUT_MS).ok()).count();
    assert_eq!(begun, ACTIVE_PER_ROLE_MAX);
    assert!(table.begin(Some("a".into()), TIMEOUT_MS).is_ok());
}

#[test]
fn a_tenant_sees_its_transactions_behind_any_number_of_older_ones() {
    let table = &mut Coordinator::new().table;
    let mut begin = |tenants: &[&str]| {
        let id = table.begin(None, TIMEOUT_MS).unwrap();
        for tenant in tenants {
            table.join(Claim::Id { id, role: None }, topic(&format!("persistent://{tenant}/eu/t"))).unwrap();
        }
    };
    for _ in 0..500 {
        begin(&["busy"]);
    }
    begin(&["busy", "quiet"]);
    let listed = table.oldest_of(&["quiet".to_owned()].into());
    let participants = Vec::from_iter(listed.into_iter().flat_map(|found| found.participants));
    assert_eq!(participants, [topic("persistent://quiet/eu/t")]);
}

#[test]
fn ended_transactions_leave_no_record_after_their_outcomes_expire() {
    let mut coordinator = Coordinator::new();
    for _ in 0..3_000 {
        let id = coordinator.begin();
        coordinator.table.end(id.number, None, Aborted).unwrap();
        coordinator.complete();
    }
    coordinator.pass(SAVE_DELAY);
    let live = |log: &Log| BTreeMap::from_iter(log.iter().cloned()).into_values().flatten().count();
    assert_eq!(live(&coordinator.log), 4, "the term and three blocks of outcomes");
    coordinator.pass(Duration::from_millis(outcomes::RETENTION_MS));
    assert_eq!(live(&coordinator.log), 1);
}

#[test]
fn a_delayed_end_does_not_end_the_next_transaction_of_its_producer() {
    for protocol in [SameEpoch, NewEpoch] {
        let mut coordinator = Coordinator::new();
        let first = coordinator.init(None).unwrap();
        coordinator.produce(first, protocol).unwrap();
        let second = coordinator.end(first, Committed, protocol).unwrap();
        coordinator.complete();
        let next = coordinator.produce(second, protocol).unwrap();
        let stale = Origin { connection: ConnectionId(7), ..FIRST_CONNECTION };
        let late = coordinator.table.end_for_producer(NAME, first, Committed, protocol, stale);
        assert_eq!(
            late,
            if protocol == NewEpoch { Ok(second) } else { Err(TransactionError::StaleConnection) }
        );
        assert!(matches!(coordinator.table.status(next.number), Status::Open(_)));
    }
}

#[test]
fn a_batch_after_its_end_or_for_a_partition_that_was_not_added_joins_nothing() {
    for protocol in [SameEpoch, NewEpoch] {
        let mut coordinator = Coordinator::new();
        let producer = coordinator.init(None).unwrap();
        assert!(matches!(coordinator.join(producer, false), Err(TransactionError::InvalidState(_))));
        coordinator.produce(producer, protocol).unwrap();
        coordinator.end(producer, Aborted, protocol).unwrap();
        coordinator.complete();
        assert!(coordinator.join(producer, protocol == NewEpoch).is_err());
        assert!(coordinator.table.transactions.is_empty());
    }
}

#[test]
fn a_join_writes_unless_its_transaction_is_newer_than_all_that_the_topic_has_seen() {
    let mut coordinator = Coordinator::new();
    let producer = coordinator.init(None).unwrap();
    let claim = Claim::Producer { producer, name: NAME.into(), is_implicit: false, role: None };
    let first = coordinator.produce(producer, SameEpoch).unwrap();
    coordinator.end(producer, Committed, SameEpoch).unwrap();
    coordinator.complete();
    assert!(coordinator.table.join_after(first, claim.clone(), topic("a")).is_err());
    coordinator.table.add_for_producer(NAME, producer, None, vec![topic("a")], FIRST_CONNECTION).unwrap();
    coordinator.write();
    assert!(coordinator.table.join_after(first, claim.clone(), topic("b")).is_err());

    let second = coordinator.table.join_after(first, claim.clone(), topic("a")).unwrap().id;
    assert!(second > first && coordinator.table.out.records.is_empty());
    assert_eq!(coordinator.crashed().join(producer, false), Ok(second));

    // A former coordinator gets this request after the topic has received the end of the second transaction.
    coordinator.table.join_after(second, claim, topic("a")).unwrap();
    assert!(!coordinator.table.out.records.is_empty());
}

#[test]
fn a_new_producer_fences_the_previous_one_after_a_crash_at_any_record() {
    let mut coordinator = Coordinator::new();
    let old = coordinator.init(None).unwrap();
    coordinator.produce(old, SameEpoch).unwrap();
    coordinator.write();
    let before = coordinator.log.len();
    coordinator.init(None).unwrap();
    coordinator.write();
    for length in before + 1..=coordinator.log.len() {
        let mut next = Coordinator::restored(&coordinator.log[..length], Duration::ZERO);
        assert_eq!(next.outcomes(), [Aborted]);
        assert_eq!(next.end(old, Committed, SameEpoch), Err(TransactionError::Fenced));
        assert_eq!(next.init(Some(old)), Err(TransactionError::Fenced));
    }
}

#[test]
fn commits_timeouts_and_initializations_are_repeatable_where_the_epoch_overflows() {
    let mut base = Coordinator::new();
    let mut producer = base.init(None).unwrap();
    while producer.epoch < EPOCH_MAX - 1 {
        producer = base.init(None).unwrap();
    }
    for _ in 0..2 {
        base.write();
        base.log = Vec::from_iter(BTreeMap::from_iter(base.log.drain(..)));
        let is_successor = |next: ProducerEpoch| match producer.epoch {
            EPOCH_MAX => next.epoch == 0 && next.producer_id != producer.producer_id,
            epoch => next == ProducerEpoch { epoch: epoch + 1, ..producer },
        };
        let mut committing = base.crashed();
        committing.produce(producer, NewEpoch).unwrap();
        let next = committing.end(producer, Committed, NewEpoch).unwrap();
        assert!(is_successor(next) && committing.outcomes() == [Committed]);
        assert_eq!(committing.crashed().end(producer, Committed, NewEpoch), Ok(next));

        let mut expiring = base.crashed();
        expiring.produce(producer, NewEpoch).unwrap();
        expiring.pass(TIMEOUT);
        assert_eq!(expiring.outcomes(), [Aborted]);
        assert_eq!(expiring.end(producer, Committed, NewEpoch), Err(TransactionError::Fenced));
        let recovered = expiring.init(Some(producer)).unwrap();
        assert!(is_successor(recovered) && expiring.produce(recovered, NewEpoch).is_ok());

        let next = base.init(Some(producer)).unwrap();
        assert!(is_successor(next) && base.init(Some(producer)) == Ok(next));
        producer = next;
    }
}

#[test]
fn no_two_coordinators_give_out_the_same_producer_id() {
    let mut ids = BTreeSet::new();
    for shard in 0..SHARDS_MAX {
        let mut coordinator = Coordinator::new();
        coordinator.table.set_shard(shard);
        for step in 0..3 {
            let producer = coordinator.table.init_producer(&format!("{NAME}-{step}"), TERMS, None).unwrap();
            assert!(producer.producer_id >= ProducerEpoch::ID_FLAG);
            assert!(ids.insert(producer.producer_id), "shard {shard}");
            coordinator.table.next_number += (1 << SHORT_COUNTER_BITS) - 1;
        }
    }
}
