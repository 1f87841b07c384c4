//! Manages named producers (Kafka's transactional ids): their epochs, and the one transaction that each has at a
//! time. No IO.
//!
//! A producer's record is written before the decision that it describes, so a restore can repeat a decision that a
//! crash has cut off.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use magnetar_broker_topic::ConnectionId;
use magnetar_broker_topic::accounts::{Account, Accounts, Charge, Purpose};
use magnetar_broker_topic::transactions::{Outcome, Participant, ProducerEpoch, TransactionError};
use serde::{Deserialize, Serialize};

use super::records::{Header, Key, Verdict};
use super::table::{COUNTER_BITS, NUMBER_BITS, Table, out_of_memory};
use crate::coordinator::Outbox;
use crate::state_topic::SHARDS_MAX;

/// Default time without a transaction after which a producer is forgotten. Kafka has the same default.
const EXPIRY_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Number of a namespace's idle producers at one coordinator that are never evicted before they expire.
const IDLE_KEPT_MIN: usize = 1_024;
/// An eviction takes this fraction of the idle producers, so that the search for the oldest is rare.
const EVICTED_FRACTION: usize = 8;

/// Maximum memory of one namespace's producers at one coordinator.
const NAMESPACE_BYTES_MAX: usize = 16 << 20;

/// The highest epoch that is given out. Kafka's clients reserve the next one, so a new producer id follows.
pub(super) const EPOCH_MAX: i16 = i16::MAX - 1;

const PRODUCER_ID_FLAG: u64 = ProducerEpoch::ID_FLAG.cast_unsigned();
/// Number of shards that fit between a number and the flag of a producer id.
const LOW_SHARDS: u64 = PRODUCER_ID_FLAG >> NUMBER_BITS;
/// The bit that marks the producer ids of all higher shards. It is the top bit of the term, which stays clear until 2094.
const HIGH_SHARD_FLAG: u64 = 1 << (NUMBER_BITS - 1);
/// Number of the counter's bits in such an id. The rest of the shard's number takes the other ones.
pub(super) const SHORT_COUNTER_BITS: u32 = 20;
const _: () = assert!(SHARDS_MAX as u64 <= (LOW_SHARDS << (COUNTER_BITS - SHORT_COUNTER_BITS)));

/// The version of Kafka's transaction protocol that a request uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The epoch stays the same from one transaction to the next.
    SameEpoch,
    /// Each transaction has its own epoch (KIP-890).
    NewEpoch,
}

/// The settings with which a producer is initialized.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) timeout_ms: u64,
    /// The time without a transaction after which the producer is forgotten, unless it is the default.
    pub(super) expiry_ms: Option<u64>,
}

/// The connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub connection: ConnectionId,
    /// The time at which the broker accepted the connection, on its own clock.
    pub accepted_at: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Producer {
    pub(super) current: ProducerEpoch,
    /// The epoch before the current one, if its holder may repeat the request that has replaced it, or may recover
    /// from a timeout. It is `None` after another client has taken the name over.
    previous: Option<ProducerEpoch>,
    pub(super) timeout_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expiry_ms: Option<u64>,
    changed_ms: u64,
    pub(super) last: Option<LastEnd>,
    /// The producer's newest transaction, until it has completed.
    #[serde(skip)]
    pub(super) transaction: Option<u64>,
}

/// The latest end of a producer's transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastEnd {
    /// The transaction, or `None` if the producer aborted before it had begun one.
    number: Option<u64>,
    pub(super) verdict: Verdict,
}

/// The named producers of one coordinator, by their names of the form `tenant/namespace/name`.
#[derive(Default)]
pub(super) struct Producers {
    by_name: BTreeMap<String, Producer>,
    charges_by_namespace: HashMap<String, Charge>,
    pub(super) accounts: Accounts,
}

pub(super) fn namespace_of(name: &str) -> &str {
    name.match_indices('/').nth(1).map_or(name, |(at, _)| &name[..at])
}

fn cost(name: &str) -> usize {
    2 * size_of::<(String, Producer)>() + name.len()
}

impl Producers {
    pub(super) fn get(&self, name: &str) -> Option<&Producer> {
        self.by_name.get(name)
    }

    /// Returns the names of a namespace's producers.
    pub(super) fn names_in(&self, namespace: &str) -> Vec<String> {
        let prefix = format!("{namespace}/");
        let names = self.by_name.range(prefix.clone()..).map(|(name, _)| name);
        names.take_while(|name| name.starts_with(&prefix)).cloned().collect()
    }

    /// Sets or removes a producer in memory.
    pub(super) fn restore(&mut self, name: String, producer: Option<Producer>) {
        let namespace = namespace_of(&name).to_owned();
        let known = self.charges_by_namespace.remove(&namespace);
        let mut charge = known.unwrap_or_else(|| self.payer_of(&name).charge(Purpose::Transactions, 0));
        if self.by_name.remove(&name).is_some() {
            charge.subtract(cost(&name));
        }
        if let Some(producer) = producer {
            charge.add(cost(&name));
            self.by_name.insert(name, producer);
        }
        if charge.bytes() > 0 {
            self.charges_by_namespace.insert(namespace, charge);
        }
    }

    /// Returns the account of the tenant of a producer's name.
    pub(super) fn payer_of(&self, name: &str) -> Account {
        self.accounts.of_tenant(name.split('/').next().unwrap_or_default())
    }

    fn store(&mut self, name: &str, producer: Producer, out: &mut Outbox) {
        let producer = Producer { changed_ms: out.now_ms, ..producer };
        Key::Producer(name.to_owned()).put(&producer, out);
        self.restore(name.to_owned(), Some(producer));
    }

    fn delete(&mut self, name: String, out: &mut Outbox) {
        Key::Producer(name.clone()).delete(out);
        self.restore(name, None);
    }

    pub(super) fn note_completed(&mut self, name: &str, number: u64) {
        if let Some(producer) = self.by_name.get_mut(name) {
            producer.transaction.take_if(|current| *current == number);
        }
    }

    pub(super) fn expire(&mut self, out: &mut Outbox) {
        let is_idle = |producer: &Producer| {
            let expiry_ms = producer.expiry_ms.unwrap_or(EXPIRY_MS);
            producer.transaction.is_none() && producer.changed_ms.saturating_add(expiry_ms) <= out.now_ms
        };
        let idle = Vec::from_iter(
            self.by_name.iter().filter(|(_, producer)| is_idle(producer)).map(|(name, _)| name.clone()),
        );
        for name in idle {
            self.delete(name, out);
        }
    }

    fn is_namespace_full(&self, name: &str) -> bool {
        let charge = self.charges_by_namespace.get(namespace_of(name));
        charge.is_some_and(|charge| charge.bytes() + cost(name) > NAMESPACE_BYTES_MAX)
    }

    /// Forgets the namespace's producers that have been idle longest, if memory for the new `name` is scarce. That is as
    /// safe as their expiry: a client that still has such an id is refused until it initializes again.
    fn make_room(&mut self, name: &str, out: &mut Outbox) {
        if !self.is_namespace_full(name) && !self.payer_of(name).is_scarce(Purpose::Transactions) {
            return;
        }
        let prefix = format!("{}/", namespace_of(name));
        let own = self.by_name.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
        let idle = own.filter(|(_, producer)| producer.transaction.is_none());
        let mut idle = Vec::from_iter(idle.map(|(name, producer)| (producer.changed_ms, name)));
        let count = idle.len().saturating_sub(IDLE_KEPT_MIN).min(idle.len() / EVICTED_FRACTION);
        if count == 0 {
            return;
        }
        let (oldest, ..) = idle.select_nth_unstable(count);
        for name in Vec::from_iter(oldest.iter().map(|(_, name)| String::clone(name))) {
            self.delete(name, out);
        }
    }

    /// Returns the producer if `claimed` is its current epoch.
    fn current(&self, name: &str, claimed: ProducerEpoch) -> Result<&Producer, TransactionError> {
        let known = self.get(name).ok_or(TransactionError::UnknownProducer)?;
        if known.current == claimed {
            Ok(known)
        } else if known.current.producer_id == claimed.producer_id || claimed.epoch == EPOCH_MAX {
            Err(TransactionError::Fenced)
        } else {
            Err(TransactionError::UnknownProducer)
        }
    }
}

impl Table {
    fn new_producer_id(&mut self) -> ProducerEpoch {
        let number = match self.shard / LOW_SHARDS {
            0 => self.take_number(),
            high => {
                HIGH_SHARD_FLAG | (high << SHORT_COUNTER_BITS) | self.take_short_number(SHORT_COUNTER_BITS)
            }
        };
        let producer_id = PRODUCER_ID_FLAG | ((self.shard % LOW_SHARDS) << NUMBER_BITS) | number;
        ProducerEpoch { producer_id: producer_id.cast_signed(), epoch: 0 }
    }

    fn next_epoch(&mut self, producer: ProducerEpoch) -> ProducerEpoch {
        if producer.epoch < EPOCH_MAX {
            ProducerEpoch { epoch: producer.epoch + 1, ..producer }
        } else {
            self.new_producer_id()
        }
    }

    fn open_of(&self, producer: &Producer) -> Option<u64> {
        producer.transaction.filter(|number| self.transactions[number].header.verdict.is_none())
    }

    /// Stores a change of a producer. If `verdict` is given, it also ends the producer's open transaction.
    fn change(&mut self, name: &str, mut producer: Producer, verdict: Option<Verdict>) -> ProducerEpoch {
        let current = producer.current;
        let open = self.open_of(&producer);
        producer.last = verdict.map(|verdict| LastEnd { number: open, verdict });
        self.producers.store(name, producer, &mut self.out);
        match (open, verdict) {
            (Some(number), Some(verdict)) => self.decide(number, verdict),
            (open, _) => {
                assert!(open.is_none(), "a producer's epoch changes only with the end of its transaction")
            }
        }
        current
    }

    /// Gives a producer its next epoch, which fences all earlier holders of the name and aborts their transaction.
    /// `held` is the epoch of a client that is recovering from an error.
    pub(super) fn init_producer(
        &mut self,
        name: &str,
        Terms { timeout_ms, expiry_ms }: Terms,
        held: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch, TransactionError> {
        let Some(known) = self.producers.get(name).cloned() else {
            self.producers.make_room(name, &mut self.out);
            if self.producers.is_namespace_full(name) {
                let text = "too many transactional ids of the namespace have an open transaction";
                return Err(TransactionError::NotAllowed(text.into()));
            }
            self.producers
                .payer_of(name)
                .check_memory(Purpose::Transactions, cost(name))
                .map_err(out_of_memory)?;
            let current = self.new_producer_id();
            let producer = Producer {
                current,
                previous: held,
                timeout_ms,
                expiry_ms,
                changed_ms: 0,
                last: None,
                transaction: None,
            };
            return Ok(self.change(name, producer, None));
        };
        if held.is_some() && held == known.previous {
            // The write shows that this is still the coordinator, whose epoch is the newest.
            self.producers.store(name, known.clone(), &mut self.out);
            return Ok(known.current);
        }
        if held.is_some_and(|held| held != known.current) {
            return Err(TransactionError::Fenced);
        }
        let verdict = self.open_of(&known).map(|_| Verdict::FORCED_ABORT);
        let current = self.next_epoch(known.current);
        Ok(self.change(name, Producer { current, previous: held, timeout_ms, expiry_ms, ..known }, verdict))
    }

    /// Aborts a producer's open transaction and raises its epoch. Its client can recover by initializing again.
    pub(super) fn fence(&mut self, name: &str) {
        let known = self.producers.get(name).cloned().expect("a producer outlives its open transaction");
        let current = self.next_epoch(known.current);
        self.change(
            name,
            Producer { current, previous: Some(known.current), ..known },
            Some(Verdict::FORCED_ABORT),
        );
    }

    /// Returns the producer's open transaction, and begins one if it has none.
    pub(super) fn current_or_new(
        &mut self,
        name: &str,
        claimed: ProducerEpoch,
        role: Option<String>,
    ) -> Result<u64, TransactionError> {
        let known = self.producers.current(name, claimed)?;
        if known.transaction.is_some() {
            // The next transaction waits, so that no topic can mistake its entries for those of the previous one.
            return self.open_of(known).ok_or(TransactionError::Busy);
        }
        let timeout_ms = known.timeout_ms;
        let producer = Some((name.to_owned(), claimed));
        let number =
            self.open(Header { role, began_ms: self.out.now_ms, timeout_ms, producer, verdict: None })?;
        self.producers.by_name.get_mut(name).expect("the producer was found above").transaction =
            Some(number);
        Ok(number)
    }

    /// Returns the producer's open transaction, if the producer has added this participant to it.
    pub(super) fn current_with(
        &self,
        name: &str,
        claimed: ProducerEpoch,
        participant: &Participant,
    ) -> Result<u64, TransactionError> {
        let open = self.open_of(self.producers.current(name, claimed)?);
        open.filter(|number| self.transactions[number].participants.contains(participant)).ok_or_else(|| {
            TransactionError::InvalidState(
                "the partition or group was not added to an open transaction".into(),
            )
        })
    }

    /// Adds participants to the producer's transaction, and writes them at once.
    pub(super) fn add_for_producer(
        &mut self,
        name: &str,
        claimed: ProducerEpoch,
        role: Option<String>,
        participants: Vec<Participant>,
        origin: Origin,
    ) -> Result<(), TransactionError> {
        let number = self.current_or_new(name, claimed, role)?;
        self.transactions.get_mut(&number).expect("the transaction is open").connection =
            Some(origin.connection);
        let added = self.add(number, participants);
        self.save(number);
        added
    }

    /// Ends the producer's transaction, and returns the epoch of its next one. A repeated request succeeds again.
    pub(super) fn end_for_producer(
        &mut self,
        name: &str,
        claimed: ProducerEpoch,
        outcome: Outcome,
        protocol: Protocol,
        origin: Origin,
    ) -> Result<ProducerEpoch, TransactionError> {
        let repeated = self
            .producers
            .get(name)
            .filter(|known| protocol == Protocol::NewEpoch && known.previous == Some(claimed));
        let is_repeated = repeated.is_some();
        let known = repeated.map_or_else(|| self.producers.current(name, claimed), Ok)?.clone();
        let verdict = Some(Verdict { outcome, by_client: true });
        match (self.open_of(&known).filter(|_| !is_repeated), protocol) {
            (Some(number), Protocol::SameEpoch) => {
                // Only the connection shows that a request was not delayed since an earlier transaction (KAFKA-17754).
                let open = &self.transactions[&number];
                if open.connection != Some(origin.connection) && origin.accepted_at <= open.since {
                    return Err(TransactionError::StaleConnection);
                }
                Ok(self.change(name, Producer { previous: None, ..known }, verdict))
            }
            (open, Protocol::NewEpoch) if open.is_some() || (!is_repeated && outcome == Outcome::Aborted) => {
                let current = self.next_epoch(known.current);
                Ok(self.change(name, Producer { current, previous: Some(claimed), ..known }, verdict))
            }
            (_, Protocol::NewEpoch) if !is_repeated => {
                Err(TransactionError::InvalidState("no transaction is open".into()))
            }
            _ => {
                // A former coordinator would take the end of a newer transaction for a repetition. Its write fails.
                self.producers.store(name, known.clone(), &mut self.out);
                match known.last.map(|last| last.verdict) {
                    Some(last) if last.outcome == outcome => Ok(known.current),
                    Some(Verdict::FORCED_ABORT) | None if is_repeated => Err(TransactionError::Fenced),
                    _ => Err(TransactionError::InvalidState(format!(
                        "no transaction is open, and the last one was not {outcome}"
                    ))),
                }
            }
        }
    }

    /// Aborts the transactions of a deleted namespace's producers and XA branches, and forgets both.
    pub(super) fn forget_namespace(&mut self, namespace: &str) {
        self.forget_branches_in(namespace);
        for name in self.producers.names_in(namespace) {
            if let Some(number) = self.producers.get(&name).and_then(|known| self.open_of(known)) {
                self.decide(number, Verdict::FORCED_ABORT);
            }
            self.producers.delete(name, &mut self.out);
        }
    }

    /// Links a restored transaction to its producer, and repeats a decision that only the producer's record shows.
    pub(super) fn restore_producer_of(&mut self, number: u64) {
        let header = &self.transactions[&number].header;
        let Some(known) = header.producer.as_ref().and_then(|(name, _)| self.producers.by_name.get_mut(name))
        else {
            return;
        };
        known.transaction = known.transaction.max(Some(number));
        if let Some(last) = known.last.filter(|last| last.number == Some(number) && header.verdict.is_none())
        {
            self.decide(number, last.verdict);
        }
    }
}
