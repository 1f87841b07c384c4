//! Checks Pulsar's frames, commands, entries and batches.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_broker_message::entry as stored;
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::frame::{self, Decoder, Frame};
use magnetar_proto_pulsar::message::{self, Summary};
use magnetar_proto_pulsar::stamp::Stamp;
use magnetar_proto_pulsar::transaction_stamp::TransactionStamp;
use magnetar_proto_pulsar::{batch, entry};
use prost::Message;

use crate::memory::Meter;
use crate::{assert_same, entries, stream};

/// The input is a stream of frames.
pub(crate) const STREAM: u8 = 0;
/// The input is the command of one frame.
pub(crate) const COMMAND: u8 = 1;
/// The input is an entry. The check ignores its checksum.
pub(crate) const ENTRY: u8 = 2;
/// The input is the metadata of an entry without a payload.
pub(crate) const METADATA: u8 = 3;
/// The input is the number of messages in one byte, followed by an uncompressed batch.
pub(crate) const BATCH: u8 = 4;

/// The frame limit of the checks. The decoder reserves the announced size of an incomplete frame, so the broker
/// passes it a larger frame only when that is complete.
pub(crate) const FRAME_BYTES_MAX: usize = 32 << 10;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    match input {
        [STREAM, rest @ ..] => check_stream(rest, meter),
        [COMMAND, command @ ..] => {
            check_stream(&[&[u8::MAX], &with_length(&with_length(command))[..]].concat(), meter)
        }
        [ENTRY, entry @ ..] => check_entry(&Bytes::copy_from_slice(entry), meter),
        [METADATA, metadata @ ..] => check_entry(&with_length(metadata), meter),
        [BATCH, count, batch @ ..] => check_batch(Bytes::copy_from_slice(batch), u32::from(*count), meter),
        _ => false,
    }
}

fn with_length(content: &[u8]) -> Bytes {
    [&(content.len() as u32).to_be_bytes(), content].concat().into()
}

fn check_stream(input: &[u8], meter: &mut Meter) -> bool {
    let decoded = stream::decode(input, meter, |buffer| Decoder::new(FRAME_BYTES_MAX).decode(buffer));
    let mut is_accepted = decoded.is_complete();
    for frame in decoded.frames {
        if let Some(payload) = &frame.payload {
            is_accepted &= entry::verify_checksum(payload).is_ok();
            is_accepted &= check_entry(payload, meter);
        }
        check_frame(frame);
    }
    is_accepted
}

fn check_frame(frame: Frame) {
    let payload = frame.payload.as_deref().unwrap_or_default();
    let mut out = BytesMut::new();
    frame::encode_with_payload(frame.command.clone(), payload.len(), &mut out);
    out.put_slice(payload);
    let again = Decoder::new(out.len()).decode(&mut out);
    assert_same(&again, &Ok(Some(frame)), "a round trip changed a frame");
}

fn check_entry(bytes: &Bytes, meter: &mut Meter) -> bool {
    check_stamps(bytes, meter);
    let summary = meter.measure(bytes.len(), || message::summarize_entry(bytes));
    let parts = meter.measure(bytes.len(), || entry::split(bytes));
    let Ok(summary) = summary else { return false };
    if let Ok(parts) = parts
        && let Ok(metadata) = meter.measure(bytes.len(), || MessageMetadata::decode(parts.metadata))
    {
        check_metadata(&metadata, &parts.payload, &summary);
    }
    let parsed = meter.measure(bytes.len(), || stored::parse(entries::POSITION, bytes.clone()));
    // An entry with a stamp can hold a Kafka batch in any codec.
    let may_be_lz4_frame = parsed.format == stored::Format::Kafka;
    entries::check(&parsed, entries::memory_bytes_max(bytes.len(), may_be_lz4_frame))
}

fn check_stamps(bytes: &Bytes, meter: &mut Meter) {
    let stamp = meter.measure(bytes.len(), || Stamp::of(bytes));
    let transaction = meter.measure(bytes.len(), || TransactionStamp::of(bytes));
    let Some(stamp) = stamp else { return };
    let mut out = BytesMut::new();
    match transaction {
        Some(transaction) => transaction.write_with(&stamp, &mut out),
        None => stamp.write(&mut out),
    }
    let out = out.freeze();
    assert_eq!(Stamp::of(&out), Some(stamp), "a round trip changed a stamp");
    assert_eq!(TransactionStamp::of(&out), transaction, "a round trip changed a transaction");
}

/// Builds the entry again from the full decoder's result. Its summary is the same only if both decoders agree.
fn check_metadata(metadata: &MessageMetadata, payload: &Bytes, summary: &Summary) {
    let rebuilt = entry::build(metadata, payload);
    assert_eq!(entry::verify_checksum(&rebuilt), Ok(()));
    assert_eq!(message::summarize_entry(&rebuilt).as_ref(), Ok(summary), "a round trip changed a summary");
    let parts = entry::split(&rebuilt).expect("a built entry can be split");
    assert_eq!(parts.payload, payload, "a round trip changed a payload");
    let again = MessageMetadata::decode(parts.metadata);
    assert_eq!(again.as_ref(), Ok(metadata), "a round trip changed the metadata");
}

fn check_batch(encoded: Bytes, count: u32, meter: &mut Meter) -> bool {
    let decode = |encoded| batch::decode(encoded, count).collect::<Result<Vec<_>, _>>();
    let Ok(messages) = meter.measure(encoded.len(), || decode(encoded)) else { return false };
    let mut out = BytesMut::new();
    batch::encode(messages.iter().map(|(metadata, payload)| (metadata.clone(), &payload[..])), &mut out);
    assert_eq!(decode(out.freeze()), Ok(messages), "a round trip changed a batch");
    true
}
