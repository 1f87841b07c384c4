//! Stores a message once although it is sent again after a failure.
//!
//! A queue remembers nothing while all is well. When a publish says that it may be a repetition, the queue holds its
//! publishes, and reads the fingerprints of its newest messages from the log. So it also knows those that an earlier owner
//! has stored. It then compares all messages that have an id or a serial for a while, because an original may arrive after its repetition.
//!
//! A JMS client resends its messages itself, and may do so at any time. An AMQP message is resent by the broker that has
//! received it, as the same entry. The log is then read only back to the time of that entry.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_message::selector::properties::find;
use magnetar_broker_message::{Expansion, contents, jms};
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_proto_base::ids::{EntryId, Position};
use ring::digest;

use super::requests::Answer;
use super::task::Task;
use super::{Attempt, ClientId, Outcome, Publish};
use crate::forms::amqp;
use crate::guards;

/// Number of the newest messages that are compared, and the size up to which they are read from the log.
const MESSAGES_MAX: usize = 8_192;
const READ_BYTES_MAX: usize = 16 << 20;
/// Time after which a queue goes on without the fingerprints in its log. A duplicate is better than a stall.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after the last repetition for which messages are compared.
const COMPARING_TIME: Duration = Duration::from_secs(120);
/// The time by which the log is read further back than the oldest repetition, because the brokers' clocks differ.
const CLOCK_MARGIN_MS: u64 = 5_000;
/// Number of older messages in a row that end the read. A single one proves little, because it may have been delayed.
const OLDER_MESSAGES_MIN: u64 = 16;
/// The memory that is counted for one fingerprint.
const FINGERPRINT_BYTES: usize = 80;

/// The publish time and the serial of an AMQP message, or a hash of a JMS message's id and all that its sender has chosen.
/// The id alone would not do, because the copies of one message for several subscribers have the same.
pub(super) type Fingerprint = [u8; 16];

fn fingerprint_of(entry: &Bytes) -> Option<Fingerprint> {
    let (metadata, payload) = contents::open_within(entry, &mut Expansion::new(READ_BYTES_MAX)).ok()?;
    if let Some(serial) = amqp::serial_of(&metadata) {
        return Some((u128::from(metadata.publish_time) << u64::BITS | u128::from(serial)).to_be_bytes());
    }
    find(&metadata.properties, jms::MESSAGE_ID)?;
    let mut hash = digest::Context::new(&digest::SHA256);
    for text in metadata.properties.iter().flat_map(|property| [&property.key, &property.value]) {
        hash.update(&(text.len() as u64).to_be_bytes());
        hash.update(text.as_bytes());
    }
    hash.update(&payload);
    hash.finish().as_ref().first_chunk().copied()
}

/// Returns the earliest publish time that the original of a repetition can have.
fn earliest_original_ms(entry: &Bytes) -> u64 {
    match contents::open_within(entry, &mut Expansion::new(READ_BYTES_MAX)) {
        Ok((metadata, _)) if amqp::serial_of(&metadata).is_some() => metadata.publish_time,
        _ => 0,
    }
}

/// Returns the fingerprints of a topic's newest messages, oldest first. It reads backwards, in blocks that double, until it
/// reaches the ledgers or the messages from before `from_ms`.
async fn read_newest(topic: Handle, from_ms: u64) -> Result<VecDeque<Fingerprint>, TopicError> {
    let history = topic.whole_history(None).await?;
    let ledgers = history.ledgers();
    let may_be_recent = |ledger: &_| ledgers.span(*ledger).1.is_none_or(|closed_ms| closed_ms >= from_ms);
    let Some(first_ledger) = ledgers.iter().map(|(ledger, _)| ledger).find(may_be_recent) else {
        return Ok(VecDeque::new());
    };
    let first = ledgers.valid_from(Position::new(first_ledger, EntryId::ZERO));
    let mut unread = ledgers.count_after(ledgers.skip_expired(ledgers.earliest()));
    let mut newest = VecDeque::new();
    let mut end = history.end();
    let mut bytes = 0;
    let mut block = 1;
    let mut is_recent = true;
    while is_recent && first < end && unread > 0 && block < MESSAGES_MAX as u64 && bytes < READ_BYTES_MAX {
        unread = unread.saturating_sub(block);
        is_recent = block < OLDER_MESSAGES_MIN;
        block *= 2;
        let Some(start) = ledgers.nth(unread).map(|start| start.max(first)) else { break };
        let mut of_block = VecDeque::new();
        let mut next = start;
        while next < end && bytes < 2 * READ_BYTES_MAX {
            let entries = history.read(next, READ_BYTES_MAX).await?;
            let Some(last) = entries.last() else { break };
            next = history.next(last.position);
            for entry in entries.iter().filter(|entry| entry.position < end) {
                bytes += entry.bytes.len().max(entry.summary.uncompressed_size as usize);
                is_recent |= entry.summary.publish_time >= from_ms;
                // The message of a transaction that is not committed cannot stand for a repetition.
                if history.transaction_state(entry.position).is_none() {
                    of_block.extend(fingerprint_of(&entry.bytes));
                }
            }
        }
        of_block.append(&mut newest);
        newest = of_block;
        end = start;
    }
    Ok(newest)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The earlier publishes are being stored, so that the log has all of them.
    Draining,
    Reading,
    Comparing,
}

/// The decision about the first waiting publish.
enum Verdict {
    New(ClientId, Publish),
    Stored(ClientId, u64),
}

/// The state of a queue that compares its messages.
pub(super) struct Resends {
    stage: Stage,
    until: Duration,
    /// The publish time back to which the log must be known, and that back to which it was last read.
    needed_from_ms: u64,
    read_from_ms: u64,
    /// The publishes that have not been compared, in their order. The publishers' windows bound them.
    waiting: VecDeque<(ClientId, Publish)>,
    /// Whether each known message is stored. Otherwise it is being written.
    known: BTreeMap<Fingerprint, bool>,
    /// The stored messages, oldest first.
    stored: VecDeque<Fingerprint>,
    /// The messages that are being written, by their clients and numbers.
    unconfirmed: BTreeMap<(ClientId, u64), Fingerprint>,
    /// The message whose outcome the first waiting publish needs.
    awaited: Option<Fingerprint>,
    charge: Charge,
}

impl Resends {
    fn new(account: &Account) -> Self {
        Resends {
            stage: Stage::Draining,
            until: Duration::ZERO,
            needed_from_ms: u64::MAX,
            read_from_ms: u64::MAX,
            waiting: VecDeque::new(),
            known: BTreeMap::new(),
            stored: VecDeque::new(),
            unconfirmed: BTreeMap::new(),
            awaited: None,
            charge: account.charge(Purpose::Queues, 0),
        }
    }

    pub(super) fn has_waiting_publishes(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Has the log read again if a repetition is older than all that was read.
    fn read_further_if_needed(&mut self) {
        if self.stage == Stage::Comparing && self.needed_from_ms < self.read_from_ms {
            self.stage = Stage::Draining;
        }
    }

    fn note_stored(&mut self, fingerprint: Fingerprint) {
        if self.known.insert(fingerprint, true) != Some(true) {
            self.stored.push_back(fingerprint);
        }
        if self.stored.len() > MESSAGES_MAX
            && let Some(oldest) = self.stored.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.charge.set(self.stored.len() * FINGERPRINT_BYTES);
    }

    /// Notes the outcome of a publish. The repetition of a message that may not be stored is written.
    pub(super) fn note_outcome(&mut self, client: ClientId, number: u64, outcome: &Outcome) {
        let Some(fingerprint) = self.unconfirmed.remove(&(client, number)) else { return };
        self.awaited.take_if(|awaited| *awaited == fingerprint);
        if *outcome == Outcome::Stored {
            self.note_stored(fingerprint);
        } else {
            self.known.remove(&fingerprint);
        }
    }

    /// Decides about the first waiting publish, unless it repeats a message whose outcome is not known yet.
    fn next_verdict(&mut self) -> Option<Verdict> {
        if self.stage != Stage::Comparing || self.awaited.is_some() {
            return None;
        }
        let (client, publish) = self.waiting.pop_front()?;
        let has_id = publish.attempt != Attempt::Anonymous;
        let Some(fingerprint) = has_id.then(|| fingerprint_of(&publish.entry)).flatten() else {
            return Some(Verdict::New(client, publish));
        };
        match self.known.get(&fingerprint) {
            Some(true) => Some(Verdict::Stored(client, publish.number)),
            Some(false) => {
                self.awaited = Some(fingerprint);
                self.waiting.push_front((client, publish));
                None
            }
            None => {
                self.known.insert(fingerprint, false);
                self.unconfirmed.insert((client, publish.number), fingerprint);
                Some(Verdict::New(client, publish))
            }
        }
    }
}

impl Task {
    /// Passes a publish on, after it has been compared if that is necessary.
    pub(super) fn compare(&mut self, client: ClientId, publish: Publish) {
        let may_be_stored = publish.attempt == Attempt::Repeated && self.queue.is_stored();
        if guards::RESENT_MESSAGE_IS_COMPARED.stops(may_be_stored) {
            let resends = self.resends.get_or_insert_with(|| Box::new(Resends::new(&self.account)));
            resends.until = self.layer.service.clock.now() + COMPARING_TIME;
            let from_ms = earliest_original_ms(&publish.entry).saturating_sub(CLOCK_MARGIN_MS);
            resends.needed_from_ms = resends.needed_from_ms.min(from_ms);
            resends.read_further_if_needed();
        }
        // A dead letter must pass the messages that a quota holds.
        match self.resends.as_mut().filter(|_| !publish.is_dead_letter) {
            Some(resends) => resends.waiting.push_back((client, publish)),
            None => self.accept(client, publish),
        }
    }

    /// Begins to read the log when it has all earlier publishes, and decides about the waiting ones afterwards.
    pub(super) fn compare_waiting(&mut self) {
        if let Some(resends) = self.resends.as_mut().filter(|resends| resends.stage == Stage::Draining)
            && self.log.writer.is_empty()
            && self.admitting.is_empty()
        {
            resends.stage = Stage::Reading;
            // The second margin spares another read for the slightly older repetitions of other publishers.
            let from_ms = resends.needed_from_ms.saturating_sub(CLOCK_MARGIN_MS);
            resends.read_from_ms = from_ms;
            let layer = self.layer.clone();
            let topic = self.log.topic.clone();
            let read = async move { layer.within(READ_TIMEOUT, read_newest(topic, from_ms)).await?.ok() };
            self.answers.push(read.map(|newest| Some(Answer::Fingerprints(newest))).boxed());
        }
        while let Some(verdict) = self.resends.as_mut().and_then(|resends| resends.next_verdict()) {
            match verdict {
                Verdict::New(client, publish) => self.accept(client, publish),
                Verdict::Stored(client, number) => self.report(client, number, Outcome::Stored),
            }
        }
    }

    pub(super) fn on_fingerprints(&mut self, newest: Option<VecDeque<Fingerprint>>) {
        let Some(resends) = &mut self.resends else { return };
        if newest.is_none() {
            tracing::warn!(topic = %self.queue.topic, "could not read a queue's newest messages; a resent one may be stored twice");
        }
        resends.stage = Stage::Comparing;
        for fingerprint in newest.unwrap_or_default() {
            resends.note_stored(fingerprint);
        }
        resends.read_further_if_needed();
        self.end_comparing_if_due();
    }

    /// Forgets the fingerprints if no repetition has come for a while, and otherwise looks again later.
    pub(super) fn end_comparing_if_due(&mut self) {
        let clock = &self.layer.service.clock;
        self.resends.take_if(|resends| resends.until <= clock.now() && resends.waiting.is_empty());
        if self.resends.is_some() {
            self.answers.push(clock.sleep(COMPARING_TIME).map(|()| Some(Answer::ComparingTime)).boxed());
        }
    }
}
