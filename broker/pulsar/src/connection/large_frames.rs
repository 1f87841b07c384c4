//! Recognizes a large frame that has not arrived in full, and finds out who pays for its memory.

use bytes::{BufMut, BytesMut};
use magnetar_broker_core::session::{Payer, UNCHARGED_BYTES};
use magnetar_proto::pulsar::Command;
use magnetar_proto::pulsar::frame::Decoder;

use super::context::Context;
use crate::messaging::sessions::{Found, Kind};

/// The width of each of the two lengths with which a frame begins.
const LENGTH_BYTES: usize = 4;
/// A SEND command holds a few numbers.
const SEND_BYTES_MAX: usize = 1024;

/// Returns the size of the first frame, with its prefix, if the frame is large and incomplete. The decoder must not see such a
/// frame, because it would allocate the announced length. A frame above `frame_bytes_max` is left for the decoder to refuse.
#[inline]
pub(super) fn incomplete(buffer: &[u8], frame_bytes_max: usize) -> Option<usize> {
    let announced = u32::from_be_bytes(*buffer.first_chunk()?) as usize;
    let is_large = announced > UNCHARGED_BYTES && announced <= frame_bytes_max;
    (is_large && buffer.len() < LENGTH_BYTES + announced).then(|| LENGTH_BYTES + announced)
}

/// The tenant of an open producer pays for its SEND. The producer's permission was checked when it was opened.
pub(super) fn payer(context: &Context, buffer: &[u8]) -> Payer {
    match producer_id(buffer).map(|id| context.sessions.find(Kind::Producer, id)) {
        // A topic's name begins with `domain://tenant/`.
        Some(Found::Ready(topic)) => {
            Payer::of_message(topic.name().split('/').nth(2).unwrap_or_default(), topic.is_limited())
        }
        _ => Payer::new(None, &context.caller),
    }
}

/// Decodes the command of an incomplete frame as if the frame had no payload.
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
