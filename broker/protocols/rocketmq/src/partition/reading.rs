//! Reads a partition's messages by offset, and encodes them for a client.
//!
//! A pull takes few messages, and a read returns many. The rest stays decoded for a moment, for the pull that follows.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::{Entry, Expansion, Form};
use magnetar_broker_topic::accounts::{self, Charge};
use magnetar_broker_topic::dispatch::{MessageId, Part};
use magnetar_broker_topic::{IndexReader, Isolation, Read, TopicError};
use magnetar_proto_base::checksum::crc32;
use magnetar_proto_rocketmq::message::{Message, Place};
use magnetar_proto_rocketmq::properties::{CLUSTER, FIRST_TOPIC, ID, KEYS, REQUESTER};
use parking_lot::Mutex;

use super::Partition;
use crate::calls::Search;
use crate::failure::{Kind, Outcome};
use crate::names::{self, Physical};
use crate::sending::first_topic;
use crate::{RocketMqBroker, entries};

const READ_BYTES: usize = 256 << 10;
/// The expansion limit for decoding a read on the caller's thread. Entries beyond it are decoded on a worker thread.
pub(super) const INLINE_DECODING_BYTES: usize = 2 << 20;
/// Size of the decoded messages from which the rest of a read is dropped.
const DECODED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of readers that a partition keeps for later pulls.
const READERS_MAX: usize = 16;
/// Maximum number of messages that a pull examines.
const SCANNED_MAX: u64 = 10_000;
/// Maximum number of messages that a search examines in one queue. They are the newest within its time.
const SEARCHED_MAX: u64 = 200_000;
const SEARCH_BYTES_MAX: usize = 4 << 20;
/// Allowance for the clocks of producers, by which the log is searched for a time.
const CLOCK_SKEW_MS: u64 = 60_000;

/// A stored message.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) offset: u64,
    pub(super) id: MessageId,
    pub(super) message: Message,
}

impl Found {
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Found>() + self.message.body.len() + self.message.properties.encoded_bytes()
    }
}

/// The purpose of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The messages count against the dispatch rate.
    Delivery,
    /// The caller needs one message.
    Lookup,
    Search,
}

pub(super) struct Reader {
    pub(super) index: IndexReader,
    /// The messages of the offsets in `covered`, which were read for a delivery if `is_delivered`.
    decoded: VecDeque<Found>,
    covered: std::ops::Range<u64>,
    is_delivered: bool,
    is_recent: bool,
    /// The charge for the last read, until all its messages are taken or dropped.
    charge: Charge,
}

impl Reader {
    /// Drops the decoded messages, and continues at `offset`.
    fn restart_at(&mut self, offset: u64) {
        self.decoded = VecDeque::new();
        self.covered = offset..offset;
        self.charge.set(0);
    }
}

#[derive(Default)]
pub(super) struct Readers {
    idle: Mutex<Vec<Reader>>,
    /// The time until which the dispatch rate allows no read.
    pub(super) throttled_until: Mutex<Duration>,
}

impl Readers {
    /// Frees the messages that no pull has taken since the previous call.
    pub(super) fn drop_unused(&self) {
        for reader in self
            .idle
            .lock()
            .iter_mut()
            .filter_map(|reader| (!std::mem::take(&mut reader.is_recent)).then_some(reader))
        {
            reader.restart_at(reader.covered.start);
        }
    }
}

impl Partition {
    /// Takes the reader that has stopped at `offset`, or else another one. [`Self::keep_reader`] gives it back.
    pub(super) async fn take_reader(&self, offset: u64) -> Outcome<Reader> {
        let kept = {
            let mut idle = self.readers.idle.lock();
            let found = idle
                .iter()
                .position(|reader| reader.covered.start == offset)
                .or_else(|| idle.iter().position(|reader| reader.decoded.is_empty()));
            found.map(|at| idle.remove(at))
        };
        match kept {
            Some(reader) => Ok(reader),
            None => Ok(Reader {
                index: self.topic.index_reader().await?,
                decoded: VecDeque::new(),
                covered: 0..0,
                is_delivered: false,
                is_recent: true,
                charge: self.account.charge(accounts::Purpose::Queues, 0),
            }),
        }
    }

    pub(super) fn keep_reader(&self, mut reader: Reader) {
        if reader.decoded.is_empty() {
            reader.charge.set(0);
        } else if reader.charge.is_scarce() {
            reader.restart_at(reader.covered.start);
        }
        let mut idle = self.readers.idle.lock();
        if idle.len() == READERS_MAX {
            idle.remove(0);
        }
        idle.push(Reader { is_recent: true, ..reader });
    }

    /// Passes the messages in `offsets` to `visit`, which returns the message that it cannot take. Returns the offset
    /// at which to continue.
    pub(super) async fn scan(
        &self,
        offsets: std::ops::Range<u64>,
        purpose: Purpose,
        mut visit: impl FnMut(Found) -> ControlFlow<Option<Found>>,
    ) -> Outcome<u64> {
        let mut reader = self.take_reader(offsets.start).await?;
        let is_delivery = purpose == Purpose::Delivery;
        if reader.covered.start != offsets.start || (is_delivery && !reader.is_delivered) {
            reader.restart_at(offsets.start);
        }
        let end = offsets
            .end
            .min(offsets.start + if purpose == Purpose::Search { SEARCHED_MAX } else { SCANNED_MAX });
        while reader.covered.start < end {
            let Some(found) = reader.decoded.pop_front_if(|found| found.offset < end) else {
                reader.covered.start = reader.covered.end.min(end);
                if reader.covered.start < end && !self.read_on(&mut reader, purpose).await? {
                    break;
                }
                continue;
            };
            reader.covered.start = found.offset + 1;
            if let ControlFlow::Break(refused) = visit(found) {
                if let Some(found) = refused {
                    reader.covered.start = found.offset;
                    reader.decoded.push_front(found);
                }
                break;
            }
        }
        let next = reader.covered.start;
        self.keep_reader(reader);
        Ok(next)
    }

    /// Reads and decodes the entries after those that the reader has. Returns false if nothing can be read now.
    async fn read_on(&self, reader: &mut Reader, purpose: Purpose) -> Outcome<bool> {
        let from = reader.covered.end;
        reader.is_delivered = purpose == Purpose::Delivery;
        let read = match purpose {
            Purpose::Delivery => reader.index.read(from, READ_BYTES, Isolation::Committed).await?,
            Purpose::Search => reader.index.peek(from, READ_BYTES).await?,
            Purpose::Lookup => reader.index.peek(from, 1).await?,
        };
        match read {
            Read::Entries(entries) => self.decode(entries, reader).await?,
            Read::Gap(end) => reader.covered.end = end.max(from),
            Read::Wait(until) => *self.readers.throttled_until.lock() = until,
        }
        Ok(reader.covered.end > from)
    }

    async fn decode(&self, entries: Vec<Entry>, reader: &mut Reader) -> Result<(), TopicError> {
        let from = reader.covered.end;
        let mut inline = Expansion::new(INLINE_DECODING_BYTES);
        let mut bytes = 0;
        let mut converted = VecDeque::new();
        for (at, stored) in entries.iter().enumerate() {
            if bytes >= DECODED_BYTES_MAX {
                break;
            }
            let is_skipped = stored.summary.marker_type.is_some();
            if converted.is_empty() && !is_skipped && !Form::Pulsar.fits(stored) {
                let run =
                    entries[at..].iter().take_while(|entry| entry.summary.marker_type.is_none()).count();
                converted =
                    self.converter.convert_for_request(&entries[at..at + run], Form::Pulsar).await?.into();
            }
            let entry = converted.pop_front().map_or_else(|| stored.bytes.clone(), |entry| entry.bytes);
            let messages =
                if is_skipped { Vec::new() } else { self.messages_of(stored, entry, &mut inline).await? };
            for found in messages.into_iter().filter(|found| found.offset >= from) {
                bytes += found.memory_bytes();
                reader.decoded.push_back(found);
            }
            reader.covered.end = reader.covered.end.max(stored.end_index());
            if reader.is_delivered {
                reader.index.meter(std::slice::from_ref(stored));
            }
        }
        reader.charge.set(bytes);
        Ok(())
    }

    /// Decodes the messages of an entry. `converted` is the entry in Pulsar's format.
    pub(super) async fn messages_of(
        &self,
        stored: &Entry,
        converted: Bytes,
        inline: &mut Expansion,
    ) -> Result<Vec<Found>, TopicError> {
        let mut messages = entries::decode(&converted, inline);
        if inline.needs_retry() {
            messages = self.converter.run(converted, entries::decode).await?;
            *inline = Expansion::new(Expansion::INLINE_BYTES);
        }
        let size = stored.summary.num_messages;
        let has_parts = size > 1 && stored.summary.is_batch && !stored.summary.is_encrypted;
        // An entry that could not be decoded is one message, at the entry's last offset.
        let is_decoded = messages.len() == size as usize;
        let first = if is_decoded { 0 } else { size.saturating_sub(1) };
        let mut decoded = Vec::with_capacity(messages.len());
        for (index, message) in (first..size).zip(messages) {
            let Some(mut message) = message else { continue };
            let offset = stored.index + u64::from(index);
            self.complete(&mut message, stored, offset);
            let part = (has_parts || (is_decoded && size > 1)).then_some(Part { index, size });
            decoded.push(Found { offset, id: MessageId { position: stored.position, part }, message });
        }
        Ok(decoded)
    }

    /// Adds what RocketMQ's broker would have stored with a message.
    fn complete(&self, message: &mut Message, stored: &Entry, offset: u64) {
        message.stored_ms = stored.time_ms();
        if message.born_ms == 0 {
            message.born_ms = stored.summary.publish_time;
        }
        // A message of another protocol gets an id that stays the same for each read.
        let new_id = || {
            format!(
                "{:08X}{:08X}{offset:016X}",
                crc32(self.name.as_str().as_bytes()),
                message.stored_ms as u32
            )
        };
        message.properties.set_if_missing(ID, new_id);
        message.properties.set_if_missing(entries::REGION, || "DefaultRegion".to_owned());
        // A dead letter that was replayed to its first topic gets all its retries again.
        if message.retries > 0
            && !names::is_implicit(&self.name)
            && message.properties.get(FIRST_TOPIC) == Some(self.name.without_partition().local())
        {
            message.retries = 0;
            message.properties.remove(FIRST_TOPIC);
        }
    }

    /// Returns the message at an offset, or `None` if it was deleted or is not meant for consumers.
    pub(super) async fn find(&self, offset: u64) -> Outcome<Option<Found>> {
        let mut bounds = self.bounds();
        let mut found = None;
        if offset >= bounds.end {
            bounds = self.fresh_bounds().await?;
        }
        if (bounds.start..bounds.end).contains(&offset) {
            let keep = |message| {
                found = Some(message);
                ControlFlow::Break(None)
            };
            self.scan(offset..offset + 1, Purpose::Lookup, keep).await?;
        }
        Ok(found)
    }

    pub(super) async fn message_at(&self, offset: u64) -> Outcome<Found> {
        self.find(offset).await?.ok_or_else(|| {
            Kind::NotFound.because(format_args!("{} has no message at offset {offset}", self.name))
        })
    }

    pub(super) async fn offset_at(&self, unix_ms: u64) -> Outcome<u64> {
        Ok(self.topic.index_stored_since(unix_ms).await?.min(self.bounds().end))
    }

    pub(super) async fn search(&self, search: &Search) -> Outcome<Vec<Found>> {
        let end = self.offset_at(search.to_ms.saturating_add(CLOCK_SKEW_MS)).await?;
        let start = self
            .offset_at(search.from_ms.saturating_sub(CLOCK_SKEW_MS))
            .await?
            .max(end.saturating_sub(SEARCHED_MAX));
        let mut matches = Vec::new();
        let mut bytes = 0;
        let collect = |found: Found| {
            let Message { properties, stored_ms, body, .. } = &found.message;
            let has_key = properties.get(ID) == Some(&search.key)
                || properties.get(KEYS).is_some_and(|keys| keys.split(' ').any(|key| key == search.key));
            if has_key && (search.from_ms..=search.to_ms).contains(stored_ms) {
                bytes += body.len();
                matches.push(found);
            }
            if matches.len() < search.count_max && bytes < SEARCH_BYTES_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(None)
            }
        };
        self.scan(start..end, Purpose::Search, collect).await?;
        Ok(matches)
    }

    /// Returns the names of the first topics of a retry topic's messages.
    pub(super) async fn first_topics(&self, offsets: std::ops::Range<u64>) -> Outcome<Vec<String>> {
        let bounds = self.fresh_bounds().await?;
        let end = offsets.end.min(bounds.end);
        let mut next = offsets.start.max(bounds.start);
        let mut names = BTreeSet::new();
        while next < end {
            let note = |found: Found| {
                names.insert(first_topic(&found.message, &self.name).local().to_owned());
                ControlFlow::Continue(())
            };
            let reached = self.scan(next..end, Purpose::Search, note).await?;
            if reached == next {
                return Err(Kind::Unavailable.because("the retried messages cannot be read now"));
            }
            next = reached;
        }
        Ok(Vec::from_iter(names))
    }

    /// Encodes messages as a pull returns them.
    pub(super) fn encode<'a>(
        &self,
        rocketmq: &RocketMqBroker,
        messages: impl IntoIterator<Item = &'a Found, IntoIter: Clone>,
    ) -> Bytes {
        let whole = self.name.without_partition();
        let host = rocketmq.host_in_messages();
        let messages = messages.into_iter();
        let mut out =
            BytesMut::with_capacity(messages.clone().map(|found| found.message.body.len() + 320).sum());
        for Found { offset, message, .. } in messages {
            let physical_offset = Physical::in_queue(&self.name, *offset).encode();
            let place = Place {
                topic: whole.local(),
                queue: self.name.partition().unwrap_or(0),
                offset: *offset,
                physical_offset,
                host,
            };
            if message.properties.get(REQUESTER).is_none() {
                message.put(&place, &mut out);
                continue;
            }
            // The consumer derives the topic of its reply from the cluster's name.
            let mut request = message.clone();
            request.properties.set(CLUSTER, names::CLUSTER);
            request.put(&place, &mut out);
        }
        out.freeze()
    }
}
