//! Detects a large frame that has not arrived in full, and determines which tenant its memory is charged to.

use bytes::{BufMut, BytesMut};
use magnetar_broker_core::session::{Payer, UNCHARGED_BYTES};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::frame::Decoder;

use super::context::Context;
use crate::messaging::sessions::{Kind, SessionState};

/// Size of each of the two length fields at the start of a frame.
const LENGTH_BYTES: usize = 4;
/// Maximum expected size of a SEND command without its payload. The command holds only a few numbers.
const SEND_BYTES_MAX: usize = 1024;

/// Returns the size of the first frame, including its length prefix, if the frame is large and incomplete.
/// The decoder must not see such a frame, because it would allocate the announced length. A frame above
/// `frame_bytes_max` is left for the decoder to reject.
#[inline]
pub(super) fn incomplete(buffer: &[u8], frame_bytes_max: usize) -> Option<usize> {
    let announced = u32::from_be_bytes(*buffer.first_chunk()?) as usize;
    let is_large = announced > UNCHARGED_BYTES && announced <= frame_bytes_max;
    (is_large && buffer.len() < LENGTH_BYTES + announced).then(|| LENGTH_BYTES + announced)
}

/// Returns the account that a large frame's memory is charged to. A SEND is charged to the tenant of its
/// producer, whose permission was checked when it was opened. Any other frame is charged to the caller.
pub(super) fn payer(context: &Context, buffer: &[u8]) -> Payer {
    match producer_id(buffer).map(|id| context.sessions.find(Kind::Producer, id)) {
        // A topic name starts with `domain://tenant/`.
        Some(SessionState::Ready(topic)) => {
            Payer::of_message(topic.name().split('/').nth(2).unwrap_or_default(), topic.is_limited())
        }
        _ => Payer::new(None, &context.caller),
    }
}

/// Returns the producer id of an incomplete SEND frame, by decoding the command as if the frame had no
/// payload.
fn producer_id(buffer: &[u8]) -> Option<u64> {
    let body = buffer.get(LENGTH_BYTES..)?;
    let command_bytes = u32::from_be_bytes(*body.first_chunk()?) as usize;
    let head = body.get(..LENGTH_BYTES + command_bytes).filter(|_| command_bytes <= SEND_BYTES_MAX)?;
    let mut frame = BytesMut::with_capacity(LENGTH_BYTES + head.len());
    frame.put_u32(head.len() as u32);
    frame.put_slice(head);
    match Decoder::new(head.len()).decode(&mut frame).ok()??.command {
        Command::Send(send) => Some(send.producer_id),
        _ => None,
    }
}
