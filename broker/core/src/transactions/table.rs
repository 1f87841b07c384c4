//! Holds the transactions of one coordinator, and decides their outcomes. No IO.
//!
//! ```text
//! begin ──▶ open ──(commit, abort, timeout)──▶ decided ──(all participants have confirmed)──▶ completed
//! ```
//! A join and a decision are written at once, and nobody learns of them before they are durable. A join writes,
//! so that a former coordinator cannot admit anything, unless its topic rules that out ([`Table::join_after`]). A begin,
//! an announced participant and a completion are written a moment later, because a crash that loses them changes no outcome.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_topic::ConnectionId;
use magnetar_broker_topic::accounts::{Account, Accounts, Charge, Purpose, Refused};
use magnetar_broker_topic::transactions::{
    Claim, Decision, Outcome, Participant, Status, TransactionError, TransactionId, TransactionInfo,
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::branches::Branches;
use super::completion::Completion;
use super::description::Overview;
use super::outcomes::Outcomes;
use super::producers::Producers;
use super::records::{Header, Key, Verdict, parse};
use crate::coordinator::{Outbox, StateMachine, UnknownRecord};

/// Number of low bits of a transaction's number that count within a term. The term takes the 32 bits above them.
pub(super) const COUNTER_BITS: u32 = 26;
pub(super) const NUMBER_BITS: u32 = COUNTER_BITS + 32;

/// The time from which terms count seconds (the start of 2026), in ms since 1970. A term is never below the current
/// second, so a state topic that was deleted and created again reuses no id.
const TERM_EPOCH_MS: u64 = 1_767_225_600_000;

pub(super) const TIMEOUT_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
pub(super) const ACTIVE_PER_ROLE_MAX: usize = 10_000;
pub(super) const PARTICIPANTS_MAX: usize = 10_000;

/// Maximum number of participants in one record, which keeps it far below the size of an entry.
const PARTICIPANTS_PER_RECORD: usize = 64;

/// Delay of the writes that nobody waits for, so that many of them share an entry.
pub(super) const SAVE_DELAY: Duration = Duration::from_millis(100);

/// Time after which the delayed writes may join a write that is needed anyway.
const SAVE_DELAY_MIN: Duration = Duration::from_millis(10);

/// Interval between checks for outcomes and producers that can be forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The receiving end of a coordinator's durable decisions. The coordinator's completion task takes it.
pub(super) type Completions = Arc<Mutex<Option<mpsc::UnboundedReceiver<Completion>>>>;

pub(super) struct Table {
    pub(super) shard: u64,
    /// The highest term in the log. Each new owner raises it, so every number that was given out is in a lower term.
    term: u64,
    /// The highest term that is known to be durable.
    durable_term: Arc<AtomicU64>,
    pub(super) next_number: u64,
    pub(super) transactions: BTreeMap<u64, Transaction>,
    /// The expiry time, in ms since 1970, and the number of each open transaction.
    expiries: BTreeSet<(u64, u64)>,
    active_by_role: HashMap<Option<String>, usize>,
    outcomes: Outcomes,
    pub(super) producers: Producers,
    pub(super) branches: Branches,
    /// The transactions with changes that are not written yet.
    unsaved: BTreeSet<u64>,
    /// The completed transactions whose records are not deleted yet, each with its number of participant records.
    completed: Vec<(u64, u32)>,
    save_at: Option<Duration>,
    sweep_at: Duration,
    /// The participant records that were read from the log. Empty after [`Self::finish_restore`].
    restored_parts: BTreeMap<(u64, u32), Vec<Participant>>,
    pub(super) totals: Overview,
    /// The token of the backup for which no commit is decided, and the time at which that pause lapses.
    pause: Option<(u64, Duration)>,
    /// The queue of durable decisions. It holds each transaction at most once.
    decided: mpsc::UnboundedSender<Completion>,
    completions: Completions,
    pub(super) out: Outbox,
}

pub(super) struct Transaction {
    pub(super) header: Header,
    pub(super) participants: BTreeSet<Participant>,
    /// The participants that are in no record yet. None of them has joined.
    unsaved: Vec<Participant>,
    /// Number of participant records.
    parts: u32,
    /// The requests that wait for the completion.
    waiters: Vec<oneshot::Sender<()>>,
    /// The time at which the transaction began or was restored, on the broker's clock.
    pub(super) since: Duration,
    /// The connection on which a named producer last added a participant.
    pub(super) connection: Option<ConnectionId>,
    charge: Charge,
}

fn header_bytes(header: &Header) -> usize {
    let names = header.role.iter().chain(header.producer.as_ref().map(|(name, _)| name));
    2 * size_of::<Transaction>() + names.map(String::len).sum::<usize>()
}

fn participant_bytes(participant: &Participant) -> usize {
    let text_bytes = match participant {
        Participant::Topic(topic) => topic.len(),
        Participant::Subscription { topic, name } => topic.len() + name.len(),
        Participant::Group { protocol, name } => protocol.len() + name.len(),
    };
    2 * size_of::<Participant>() + text_bytes
}

fn too_many(what: &str) -> TransactionError {
    TransactionError::NotAllowed(format!("{what}; commit or abort some transactions first"))
}

pub(super) fn out_of_memory(refused: Refused) -> TransactionError {
    TransactionError::NotAllowed(refused.to_string())
}

impl Table {
    pub(super) fn info(&self, number: u64) -> TransactionInfo {
        let header = &self.transactions[&number].header;
        TransactionInfo {
            id: TransactionId { coordinator: self.shard, number },
            role: header.role.clone(),
            began_ms: header.began_ms,
            timeout_ms: header.timeout_ms,
        }
    }

    /// Returns a number that no coordinator of this shard has given out, or will, once the term is durable.
    pub(super) fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        if number >> COUNTER_BITS > self.term {
            self.term = number >> COUNTER_BITS;
            self.save_term();
        }
        number
    }

    /// Works like [`Self::take_number`], but begins a new term if the counter needs more than `bits` bits.
    pub(super) fn take_short_number(&mut self, bits: u32) -> u64 {
        if self.next_number % (1 << COUNTER_BITS) >= (1 << bits) {
            self.next_number = self.next_number.next_multiple_of(1 << COUNTER_BITS);
        }
        self.take_number()
    }

    pub(super) fn save_term(&mut self) {
        Key::Term.put(&self.term, &mut self.out);
        let durable = Arc::clone(&self.durable_term);
        let term = self.term;
        self.out.answers.push(Box::new(move || durable.store(term, Ordering::Relaxed)));
    }

    /// Returns whether a new number may be sent to a client without waiting for a write.
    pub(super) fn is_term_durable(&self) -> bool {
        self.durable_term.load(Ordering::Relaxed) == self.term
    }

    /// Begins a transaction that its client names by id.
    pub(super) fn begin(
        &mut self,
        role: Option<String>,
        timeout_ms: u64,
    ) -> Result<TransactionId, TransactionError> {
        if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
            return Err(TransactionError::InvalidTimeout { max_ms: TIMEOUT_MS_MAX });
        }
        let number =
            self.open(Header { role, began_ms: self.out.now_ms, timeout_ms, producer: None, verdict: None })?;
        Ok(TransactionId { coordinator: self.shard, number })
    }

    pub(super) fn open(&mut self, header: Header) -> Result<u64, TransactionError> {
        if self.active_by_role.get(&header.role).is_some_and(|active| *active >= ACTIVE_PER_ROLE_MAX) {
            return Err(too_many(&format!(
                "a role may have {ACTIVE_PER_ROLE_MAX} open transactions at one coordinator"
            )));
        }
        self.payer_of(&header)
            .check_memory(Purpose::Transactions, header_bytes(&header))
            .map_err(out_of_memory)?;
        let number = self.take_number();
        self.insert(number, header);
        self.totals.created += 1;
        self.save_soon(number);
        Ok(number)
    }

    /// Returns the tenant of a named producer. Any other transaction may span tenants, so its role pays.
    fn payer_of(&self, header: &Header) -> Account {
        match &header.producer {
            Some((name, _)) => self.producers.payer_of(name),
            None => self.producers.accounts.of_role(header.role.as_deref()),
        }
    }

    fn insert(&mut self, number: u64, header: Header) {
        if header.verdict.is_none() {
            self.expiries.insert((header.began_ms + header.timeout_ms, number));
        }
        *self.active_by_role.entry(header.role.clone()).or_default() += 1;
        let transaction = Transaction {
            charge: self.payer_of(&header).charge(Purpose::Transactions, header_bytes(&header)),
            header,
            participants: BTreeSet::new(),
            unsaved: Vec::new(),
            parts: 0,
            waiters: Vec::new(),
            since: self.out.now,
            connection: None,
        };
        assert!(
            self.transactions.insert(number, transaction).is_none(),
            "a transaction's number is never reused"
        );
    }

    fn remove(&mut self, number: u64) -> Option<Transaction> {
        let transaction = self.transactions.remove(&number)?;
        let header = &transaction.header;
        self.expiries.remove(&(header.began_ms + header.timeout_ms, number));
        let active =
            self.active_by_role.get_mut(&header.role).expect("each transaction is counted for its role");
        *active -= 1;
        if *active == 0 {
            self.active_by_role.remove(&header.role);
        }
        Some(transaction)
    }

    /// Keeps a transaction open until it is decided. A restore starts its timeout again.
    pub(super) fn cancel_timeout(&mut self, number: u64) {
        if let Some(Transaction { header, .. }) = self.transactions.get(&number) {
            self.expiries.remove(&(header.began_ms + header.timeout_ms, number));
        }
    }

    /// Returns the verdict of a transaction, or `None` while it is open.
    fn verdict(&mut self, number: u64) -> Result<Option<Verdict>, TransactionError> {
        if let Some(transaction) = self.transactions.get(&number) {
            return Ok(transaction.header.verdict);
        }
        if number >> COUNTER_BITS > self.term {
            // A newer owner may have begun the transaction. This write then fails, and the response is never sent.
            self.save_term();
        }
        self.outcomes.get(number).map(Some).ok_or(TransactionError::NotFound)
    }

    /// Checks that a client with this role may name the transaction by id, and returns its verdict.
    fn verdict_for(&mut self, number: u64, role: Option<&str>) -> Result<Option<Verdict>, TransactionError> {
        match self.transactions.get(&number).map(|transaction| &transaction.header) {
            Some(header) if header.producer.is_some() || header.role.as_deref() != role => {
                Err(TransactionError::OtherRole)
            }
            _ => self.verdict(number),
        }
    }

    fn check_open(&mut self, number: u64, role: Option<&str>) -> Result<(), TransactionError> {
        self.verdict_for(number, role)?.map_or(Ok(()), |verdict| Err(verdict.into()))
    }

    /// Lists participants that a client is about to use. They are written with their join at the latest.
    pub(super) fn announce(
        &mut self,
        number: u64,
        role: Option<&str>,
        participants: Vec<Participant>,
    ) -> Result<(), TransactionError> {
        self.check_open(number, role)?;
        self.add(number, participants)
    }

    /// Adds participants to an open transaction: all of them, or none.
    pub(super) fn add(
        &mut self,
        number: u64,
        participants: Vec<Participant>,
    ) -> Result<(), TransactionError> {
        let known = &self.transactions[&number].participants;
        let new =
            BTreeSet::from_iter(participants.into_iter().filter(|participant| !known.contains(participant)));
        if known.len() + new.len() > PARTICIPANTS_MAX {
            let text =
                format!("a transaction may use at most {PARTICIPANTS_MAX} topics, subscriptions and groups");
            return Err(TransactionError::NotAllowed(text));
        }
        let bytes = new.iter().map(participant_bytes).sum();
        let transaction = self.transactions.get_mut(&number).expect("the transaction was found above");
        if bytes > 0 {
            transaction.charge.account().check_memory(Purpose::Transactions, bytes).map_err(out_of_memory)?;
            transaction.charge.add(bytes);
        }
        assert!(transaction.header.verdict.is_none(), "a decided transaction gets no participants");
        transaction.unsaved.extend(new.iter().cloned());
        transaction.participants.extend(new);
        self.save_soon(number);
        Ok(())
    }

    /// Verifies a claim, and writes the participant into its transaction.
    pub(super) fn join(
        &mut self,
        claim: Claim,
        participant: Participant,
    ) -> Result<TransactionInfo, TransactionError> {
        let number = match claim {
            Claim::Id { id, role } => self.check_open(id.number, role.as_deref()).map(|()| id.number)?,
            Claim::Producer { producer, name, is_implicit: true, role } => {
                self.current_or_new(&name, producer, role)?
            }
            Claim::Producer { producer, name, is_implicit: false, .. } => {
                self.current_with(&name, producer, &participant)?
            }
        };
        self.add(number, vec![participant])?;
        self.save(number);
        // Delayed records share this write, which spares a lightly used coordinator one sync for each transaction.
        if self.save_at.is_some_and(|at| at <= self.out.now + SAVE_DELAY - SAVE_DELAY_MIN) {
            self.save_all();
        }
        Ok(self.info(number))
    }

    /// Works like [`Self::join`], but writes nothing if the producer has added the participant to a transaction after `seen`.
    /// The topic would know if that transaction had completed; its module `transactions/seen.rs` explains why.
    pub(super) fn join_after(
        &mut self,
        seen: TransactionId,
        claim: Claim,
        participant: Participant,
    ) -> Result<TransactionInfo, TransactionError> {
        if let Claim::Producer { producer, name, is_implicit: false, .. } = &claim {
            let number = self.current_with(name, *producer, &participant)?;
            if seen.coordinator == self.shard && seen.number < number {
                return Ok(self.info(number));
            }
        }
        self.join(claim, participant)
    }

    /// Ends a transaction for the client that names it by id. A repeated request succeeds again.
    pub(super) fn end(
        &mut self,
        number: u64,
        role: Option<&str>,
        outcome: Outcome,
    ) -> Result<(), TransactionError> {
        match self.verdict_for(number, role)? {
            None if self.branches.owns(number) => return Err(TransactionError::OtherRole),
            None => self.decide(number, Verdict { outcome, by_client: true }),
            Some(verdict) if verdict.outcome == outcome => {}
            Some(verdict) => return Err(verdict.into()),
        }
        Ok(())
    }

    /// Aborts a transaction without its client. A named producer is fenced, or it would go on with a new transaction
    /// that holds only the rest of its messages.
    pub(super) fn force_abort(&mut self, number: u64) -> Result<(), TransactionError> {
        match self.verdict(number)? {
            Some(verdict) if verdict.outcome == Outcome::Committed => return Err(verdict.into()),
            Some(_) => {}
            None if self.branches.owns(number) => return self.abort_branch_of(number),
            None => match self.transactions[&number].header.producer.clone() {
                Some((name, _)) => self.fence(&name),
                None => self.decide(number, Verdict::FORCED_ABORT),
            },
        }
        Ok(())
    }

    pub(super) fn status(&mut self, number: u64) -> Status {
        match self.verdict(number) {
            Ok(None) => Status::Open(self.info(number)),
            Ok(Some(verdict)) => Status::Ended(verdict.outcome),
            Err(_) => Status::Ended(Outcome::Aborted),
        }
    }

    /// Writes the outcome of an open transaction, and sends it to the participants once it is durable.
    pub(super) fn decide(&mut self, number: u64, verdict: Verdict) {
        assert!(
            verdict.outcome == Outcome::Aborted || !self.is_paused(),
            "a backup relies on the pause of commits"
        );
        let transaction = self.transactions.get_mut(&number).expect("only a known transaction is decided");
        assert!(transaction.header.verdict.replace(verdict).is_none(), "a transaction has only one outcome");
        self.expiries.remove(&(transaction.header.began_ms + transaction.header.timeout_ms, number));
        for never_joined in std::mem::take(&mut transaction.unsaved) {
            transaction.charge.subtract(participant_bytes(&never_joined));
            transaction.participants.remove(&never_joined);
        }
        match verdict.outcome {
            Outcome::Committed => self.totals.committed += 1,
            Outcome::Aborted => self.totals.aborted += 1,
        }
        self.save(number);
        self.start_completion(number, verdict.outcome);
    }

    fn start_completion(&mut self, number: u64, outcome: Outcome) {
        let transaction = &self.transactions[&number];
        let id = TransactionId { coordinator: self.shard, number };
        let producer = transaction.header.producer.as_ref().map(|(_, producer)| *producer);
        let completion = Completion::new(Decision { id, outcome, producer }, &transaction.participants);
        let decided = self.decided.clone();
        // The send fails if the coordinator is stopping. Its successor then completes the transaction.
        self.out.answers.push(Box::new(move || drop(decided.send(completion))));
    }

    pub(super) fn pause_commits(&mut self, token: u64, time: Duration) {
        if self.pause.is_none_or(|(known, _)| known != token) {
            self.pause = Some((token, self.out.now + time));
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause.is_some_and(|(_, end)| self.out.now < end)
    }

    /// Ends a pause. Fails unless this coordinator has decided no commit since the pause began.
    pub(super) fn resume_commits(&mut self, token: u64) -> Result<(), TransactionError> {
        let was_paused = self.is_paused();
        if self.pause.take_if(|(known, _)| *known == token).is_none() || !was_paused {
            return Err(TransactionError::NotAllowed("the pause of commits has ended too early".into()));
        }
        // The write fails if another broker has run this coordinator meanwhile.
        self.save_term();
        Ok(())
    }

    /// Returns whether a group may not have applied the offsets of a committed transaction yet.
    pub(super) fn has_commits_for_groups(&self) -> bool {
        self.transactions.values().any(|transaction| {
            transaction.header.verdict.is_some_and(|verdict| verdict.outcome == Outcome::Committed)
                && transaction
                    .participants
                    .iter()
                    .any(|participant| matches!(participant, Participant::Group { .. }))
        })
    }

    /// Returns a channel that fires when a decided transaction has completed, or `None` if it already has.
    pub(super) fn completion_of(&mut self, number: u64) -> Option<oneshot::Receiver<()>> {
        let transaction =
            self.transactions.get_mut(&number).filter(|found| found.header.verdict.is_some())?;
        let (waiter, completed) = oneshot::channel();
        transaction.waiters.retain(|waiter| !waiter.is_closed());
        transaction.waiters.push(waiter);
        Some(completed)
    }

    /// Forgets a transaction whose outcome every participant has confirmed.
    pub(super) fn complete(&mut self, number: u64) {
        let transaction = self.remove(number).expect("a transaction is completed once");
        let verdict = transaction.header.verdict.expect("only a decided transaction is completed");
        match &transaction.header.producer {
            Some((name, _)) => self.producers.note_completed(name, number),
            None => self.outcomes.set(number, verdict, self.out.now_ms),
        }
        self.completed.push((number, transaction.parts));
        self.save_at.get_or_insert(self.out.now + SAVE_DELAY);
        // A request that has stopped waiting needs no notification.
        for waiter in transaction.waiters {
            let _ = waiter.send(());
        }
    }

    fn save_soon(&mut self, number: u64) {
        self.unsaved.insert(number);
        self.save_at.get_or_insert(self.out.now + SAVE_DELAY);
    }

    pub(super) fn save(&mut self, number: u64) {
        self.unsaved.remove(&number);
        let transaction = self.transactions.get_mut(&number).expect("only a known transaction is saved");
        Key::Transaction(number).put(&transaction.header, &mut self.out);
        for participants in std::mem::take(&mut transaction.unsaved).chunks(PARTICIPANTS_PER_RECORD) {
            Key::Participants(number, transaction.parts).put(&participants, &mut self.out);
            transaction.parts += 1;
        }
    }

    fn save_all(&mut self) {
        self.save_at = None;
        while let Some(number) = self.unsaved.first() {
            self.save(*number);
        }
        // An outcome precedes the deletion of its transaction, so that every prefix of the log has one of the two.
        self.outcomes.save(&mut self.out);
        for (number, parts) in std::mem::take(&mut self.completed) {
            Key::Transaction(number).delete(&mut self.out);
            for part in 0..parts {
                Key::Participants(number, part).delete(&mut self.out);
            }
        }
    }

    fn restore_participants(&mut self) {
        for ((number, part), participants) in std::mem::take(&mut self.restored_parts) {
            let Some(transaction) = self.transactions.get_mut(&number) else {
                // The previous owner stopped while it was deleting the transaction's records.
                Key::Participants(number, part).delete(&mut self.out);
                continue;
            };
            transaction.charge.add(participants.iter().map(participant_bytes).sum());
            transaction.participants.extend(participants);
            transaction.parts = part + 1;
        }
    }
}

impl From<Verdict> for TransactionError {
    fn from(Verdict { outcome, by_client }: Verdict) -> Self {
        TransactionError::Ended { outcome, by_client }
    }
}

impl StateMachine for Table {
    type Shared = Completions;

    fn new(now: Duration) -> Self {
        let (decided, completions) = mpsc::unbounded_channel();
        Table {
            shard: 0,
            term: 0,
            durable_term: Arc::default(),
            next_number: 0,
            transactions: BTreeMap::new(),
            expiries: BTreeSet::new(),
            active_by_role: HashMap::new(),
            outcomes: Outcomes::default(),
            producers: Producers::default(),
            branches: Branches::default(),
            unsaved: BTreeSet::new(),
            completed: Vec::new(),
            save_at: None,
            sweep_at: now,
            restored_parts: BTreeMap::new(),
            totals: Overview::default(),
            pause: None,
            decided,
            completions: Arc::new(Mutex::new(Some(completions))),
            out: Outbox::default(),
        }
    }

    fn set_shard(&mut self, shard: u32) {
        self.shard = shard.into();
    }

    fn set_accounts(&mut self, accounts: Accounts) {
        self.producers.accounts = accounts;
    }

    fn shared(&self) -> Completions {
        Arc::clone(&self.completions)
    }

    fn holds(&mut self, name: &str) -> bool {
        self.producers.get(name).is_some() || self.branches.contains(name)
    }

    fn write_probe(&mut self) {
        self.save_term();
    }

    fn restore(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), UnknownRecord> {
        match (Key::decode(key).ok_or(UnknownRecord)?, value) {
            (Key::Term, value) => self.term = parse(&value.ok_or(UnknownRecord)?)?,
            (Key::Transaction(number), value) => {
                self.remove(number);
                if let Some(value) = value {
                    self.insert(number, parse(&value)?);
                }
            }
            (Key::Participants(number, part), Some(value)) => {
                _ = self.restored_parts.insert((number, part), parse(&value)?)
            }
            (Key::Participants(number, part), None) => _ = self.restored_parts.remove(&(number, part)),
            (Key::Outcomes(block), value) => self.outcomes.restore(block, value)?,
            (Key::Producer(name), value) => {
                self.producers.restore(name, value.as_deref().map(parse).transpose()?)
            }
            (Key::Branch(name), value) => self.set_branch(name, value.as_deref().map(parse).transpose()?),
            // A copy does not keep the whole entry in memory.
            (Key::Sends(part), Some(value)) => {
                _ = self.branches.parts.insert(part, Bytes::copy_from_slice(&value))
            }
            (Key::Sends(part), None) => _ = self.branches.parts.remove(&part),
        }
        Ok(())
    }

    fn finish_restore(&mut self) {
        self.term = (self.term + 1).max(self.out.now_ms.saturating_sub(TERM_EPOCH_MS) / 1_000);
        assert!(
            self.term < 1 << (NUMBER_BITS - COUNTER_BITS),
            "the term must fit into a transaction's number"
        );
        self.next_number = self.term << COUNTER_BITS;
        self.save_term();
        self.restore_participants();
        for number in Vec::from_iter(self.transactions.keys().copied()) {
            let transaction = self.transactions.get_mut(&number).expect("no transaction is removed here");
            transaction.since = self.out.now;
            if let Some(verdict) = transaction.header.verdict {
                self.start_completion(number, verdict.outcome);
            }
            self.restore_producer_of(number);
        }
        self.restore_branches();
        self.on_timer();
    }

    fn deadline(&self) -> Duration {
        let expiry = self
            .expiries
            .first()
            .map(|(at_ms, _)| self.out.now + Duration::from_millis(at_ms.saturating_sub(self.out.now_ms)));
        expiry.into_iter().chain(self.save_at).fold(self.sweep_at, Duration::min)
    }

    fn on_timer(&mut self) {
        while let Some(&(_, number)) = self.expiries.first().filter(|(at_ms, _)| *at_ms <= self.out.now_ms) {
            self.force_abort(number).expect("a transaction with an expiry time is open");
            self.totals.timed_out += 1;
        }
        if self.save_at.is_some_and(|at| at <= self.out.now) {
            self.save_all();
        }
        if self.sweep_at <= self.out.now {
            self.sweep_at = self.out.now + SWEEP_INTERVAL;
            self.outcomes.expire(&mut self.out);
            self.producers.expire(&mut self.out);
            self.expire_branches();
        }
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.out
    }
}
