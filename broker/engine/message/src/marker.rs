//! Builds the markers that end a transaction or stand for unused offsets, and converts them to Kafka's control batches.
//!
//! A transaction's marker is one of Pulsar's, with the transaction's id in its metadata. Its payload is empty, or holds the
//! producer id (`i64`) and the epoch (`i16`) of a Kafka producer.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use magnetar_proto_kafka_batch::batch;
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::entry;
use magnetar_proto_pulsar::message::Summary;

use crate::{Entry, Format};

const COMMIT: i32 = 21;
const ABORT: i32 = 22;

/// The marker type of offsets that have no message. It is part of the stored format, and a client must not publish it.
pub const GAP: i32 = 1_001;

/// Maximum number of offsets of one gap marker. A Kafka batch has the same limit.
pub const GAP_OFFSETS_MAX: u64 = 1 << 20;

/// The marker types that Pulsar reserves for transactions. A client must not publish them.
pub const TRANSACTION_MARKERS: RangeInclusive<i32> = 20..=ABORT;

/// Builds the marker for the transaction `(coordinator, number)`.
pub fn build(id: (u64, u64), is_committed: bool, producer: Option<(i64, i16)>, now_ms: u64) -> Bytes {
    let metadata = MessageMetadata {
        publish_time: now_ms,
        marker_type: Some(if is_committed { COMMIT } else { ABORT }),
        txnid_most_bits: Some(id.0),
        txnid_least_bits: Some(id.1),
        ..MessageMetadata::default()
    };
    let mut payload = Vec::new();
    if let Some((producer_id, epoch)) = producer {
        payload.put_i64(producer_id);
        payload.put_i16(epoch);
    }
    entry::build(&metadata, &payload)
}

/// Builds the marker that takes up `offsets` offsets of a topic.
pub fn build_gap(offsets: u32, now_ms: u64) -> Bytes {
    let metadata = MessageMetadata {
        publish_time: now_ms,
        marker_type: Some(GAP),
        num_messages_in_batch: Some(offsets.cast_signed()),
        ..MessageMetadata::default()
    };
    entry::build(&metadata, &[])
}

/// Returns the control batch for a transaction's marker, or `None` for any other entry.
pub(crate) fn control_batch(marker: &Entry) -> Option<Bytes> {
    let kind = marker.summary.marker_type.filter(|kind| [COMMIT, ABORT].contains(kind))?;
    let mut payload = entry::split(&marker.bytes).ok()?.payload;
    let producer_id = payload.try_get_i64().unwrap_or(-1);
    let epoch = payload.try_get_i16().unwrap_or(-1);
    Some(batch::build_control(kind == COMMIT, producer_id, epoch, marker.summary.publish_time.cast_signed()))
}

/// Returns a control batch that belongs to no producer. It moves a Kafka consumer past its offset. An empty batch
/// would too, but librdkafka takes a response with only empty batches for an error.
pub fn filler_batch() -> Bytes {
    batch::build_control(true, -1, -1, -1)
}

/// Returns an entry that stands for skipped entries, the last of which is `last`.
pub fn filler(last: &Entry) -> Entry {
    let summary = Summary { num_messages: 1, marker_type: Some(COMMIT), ..Summary::default() };
    Entry {
        format: Format::Kafka,
        bytes: filler_batch(),
        summary: Arc::new(summary),
        index: last.end_index() - 1,
        ..*last
    }
}
