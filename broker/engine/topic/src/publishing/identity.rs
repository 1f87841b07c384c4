//! Derives an entry's identity for deduplication from its stored bytes alone.
//!
//! Publishing and the replay of the log both call [`Identity::of`], so they count an entry in the same way.
//! The replay does not know which producer sent an entry. An entry whose metadata does not describe its
//! sender is therefore stored with a flag that exempts it from deduplication.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_broker_message::Expansion;
use magnetar_broker_message::contents::{for_each_message, open_within};
use magnetar_broker_message::entry::with_checksum;
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_pulsar::api::KeyValue;
use magnetar_proto_pulsar::entry::{self, MAGIC_CHECKSUM};
use magnetar_proto_pulsar::message::Summary;
use prost::Message;

use crate::replication::{SOURCE_POSITION, is_replicator};

/// Maximum size of replicated metadata that is decoded. Decoding can take twenty times the size in memory.
const METADATA_BYTES_MAX: usize = 1 << 20;

/// A field that Magnetar adds to `MessageMetadata` to exempt an entry from deduplication. Clients skip it as
/// unknown.
#[derive(Message)]
struct Exemption {
    #[prost(bool, tag = "1010")]
    is_exempt: bool,
}

/// The fields of `MessageMetadata` that identify the source of a replicated entry.
#[derive(Message)]
struct Origin {
    #[prost(message, repeated, tag = "4")]
    properties: Vec<KeyValue>,
    #[prost(bytes = "bytes", tag = "5")]
    cluster: Bytes,
}

/// The cluster from which an entry was replicated, and its position there.
struct Source {
    cluster: Bytes,
    ledger: u64,
    entry: u64,
    /// The offset delta of the last record, if this is a part of a split Kafka batch and more parts follow.
    part_end: Option<u32>,
}

impl Source {
    /// Only the last part of a split batch counts as the source's entry. The other parts have a sequence of their own.
    fn sender_and_place(self) -> Option<(Bytes, Place)> {
        let Source { cluster, ledger, entry, part_end } = self;
        let Some(delta) = part_end else { return Some((cluster, Place::Replicated { ledger, entry })) };
        let sender = format!("{}/parts", str::from_utf8(&cluster).ok()?);
        let entry = entry.checked_mul(1 << u32::BITS)? + u64::from(delta);
        Some((Bytes::from(sender), Place::Replicated { ledger, entry }))
    }
}

/// The identity of an entry for deduplication: its sender, and its place in that sender's sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// The producer's name, or the source cluster of a replicated entry. Always UTF-8 and never empty.
    sender: Bytes,
    pub publish_ms: u64,
    pub place: Place,
    /// The checksum of the metadata and the payload.
    pub checksum: Option<u32>,
    /// Whether the message has a delivery time, in which case its client sent it without batching.
    pub is_delayed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// A single message, or the last chunk of one.
    Message { sequence_id: u64 },
    /// A batch that states its highest sequence id, as Java's batches do.
    Range { highest: u64 },
    /// A batch that states one sequence id. That is the first message's id in Go, the first or the last one's in C++ depending on
    /// the version, and a counter of batches in Rust. Ids within a batch can have gaps, so the highest one cannot be calculated.
    Batch { sequence_id: u64, messages: u32 },
    /// A chunk that is not the last of its message.
    Chunk { sequence_id: u64, chunk_id: i32 },
    /// The entry's position in the source cluster. Its sequence id belongs to one of many producers there and is ignored.
    Replicated { ledger: u64, entry: u64 },
}

impl Identity {
    /// Returns `None` if the entry is never a duplicate: a marker, a Kafka batch (which has no producer name), an exempt entry,
    /// or a replicated entry without a source position.
    pub(super) fn of(stored: &Bytes, summary: &Summary) -> Option<Identity> {
        if summary.marker_type.is_some() || summary.producer_name.is_empty() {
            return None;
        }
        // An entry that was sent without a checksum may be stored with one.
        let entry::Parts { metadata, checksum, .. } = entry::split(&with_checksum(stored.clone())).ok()?;
        if Exemption::decode(&metadata[..]).ok()?.is_exempt {
            return None;
        }
        let (sender, place) = if summary.has_replicated_from {
            replicated(metadata)?.sender_and_place()?
        } else {
            (summary.producer_name.clone(), produced(summary)?)
        };
        let is_named = !sender.is_empty() && str::from_utf8(&sender).is_ok();
        let is_delayed = summary.deliver_at_time.is_some();
        is_named.then_some(Identity { sender, publish_ms: summary.publish_time, place, checksum, is_delayed })
    }

    pub(super) fn sender(&self) -> &str {
        str::from_utf8(&self.sender)
            .expect("the sender's name was validated as UTF-8 when the identity was read")
    }

    /// Returns whether the entry's metadata matches the producer and sequence id of the SEND that carried it.
    /// Dead letters, copies and messages published over REST do not match, because they carry another
    /// producer's name and sequence id.
    pub(super) fn describes_send(&self, producer: &str, sequence_id: u64, summary: &Summary) -> bool {
        match self.place {
            Place::Replicated { .. } => is_replicator(producer),
            _ => self.sender == producer && summary.sequence_id == sequence_id,
        }
    }
}

fn produced(summary: &Summary) -> Option<Place> {
    let sequence_id = summary.sequence_id;
    let stated = summary.highest_sequence_id.filter(|highest| *highest >= sequence_id);
    let highest = stated.unwrap_or(sequence_id);
    // Clients and snapshots hold sequence ids as signed numbers, and a negative one means "none".
    i64::try_from(highest).ok()?;
    Some(match &summary.chunk {
        Some(chunk) if chunk.id.saturating_add(1) < chunk.total => {
            Place::Chunk { sequence_id, chunk_id: chunk.id }
        }
        None if summary.is_batch && stated.is_none() => {
            Place::Batch { sequence_id, messages: summary.num_messages }
        }
        _ if stated.is_some() && summary.is_batch => Place::Range { highest },
        _ => Place::Message { sequence_id },
    })
}

/// Returns the cluster from which an entry was replicated, and its ledger and entry there.
pub(crate) fn source_of(stored: &Bytes) -> Option<(Bytes, (u64, u64))> {
    let source = replicated(entry::split(stored).ok()?.metadata)?;
    Some((source.cluster, (source.ledger, source.entry)))
}

fn replicated(metadata: Bytes) -> Option<Source> {
    if metadata.len() > METADATA_BYTES_MAX {
        return None;
    }
    let origin = Origin::decode(metadata).ok()?;
    // An application that publishes a received message again passes its old position on. The replicator's own comes last.
    let position = origin.properties.iter().rfind(|property| property.key == SOURCE_POSITION)?;
    let mut numbers = position.value.splitn(3, ':');
    let ledger = numbers.next()?.parse().ok()?;
    let entry = numbers.next()?.parse().ok()?;
    let part_end = numbers.next().map(str::parse::<u32>).transpose().ok()?;
    Some(Source { cluster: origin.cluster, ledger, entry, part_end })
}

/// Returns a copy of the entry that [`Identity::of`] ignores.
pub(super) fn exempt(sent: &Bytes) -> Bytes {
    let parts = entry::split(sent).expect("an entry with an identity is well-formed");
    let flag = Exemption { is_exempt: true }.encode_to_vec();
    let mut out = BytesMut::with_capacity(sent.len() + flag.len() + 6);
    out.put_u16(MAGIC_CHECKSUM);
    out.put_u32(0);
    out.put_u32((parts.metadata.len() + flag.len()) as u32);
    out.put_slice(&parts.metadata);
    out.put_slice(&flag);
    out.put_slice(&parts.payload);
    let checksum = crc32c(&out[6..]);
    out[2..6].copy_from_slice(&checksum.to_be_bytes());
    out.freeze()
}

/// Decompresses a batch and returns the highest sequence id of its messages. Returns `None` if the batch is
/// encrypted or malformed, or if a message has no id. This runs in the topic's task, so it also returns
/// `None` if the batch exceeds the decompression limit for ordinary entries.
pub(super) fn highest_in_batch(sent: &Bytes) -> Option<u64> {
    let mut expansion = Expansion::new(Expansion::SMALL_BYTES);
    let (metadata, payload) = open_within(sent, &mut expansion).ok()?;
    let mut highest = None;
    let mut all_have_ids = true;
    for_each_message(&metadata, &payload, &mut expansion, |message, _| {
        all_have_ids &= message.sequence_id.is_some();
        highest = highest.max(message.sequence_id);
    })?;
    highest.filter(|_| all_have_ids)
}
