//! The read buffer of a connection while it receives a large, length-prefixed frame.
//!
//! Small frames never come here. For a large one the handler calls [`Intake::make_room`] before each read, and
//! [`Intake::finish`] when it has split the frame off.

use std::sync::Arc;

use bytes::BytesMut;
use magnetar_common::budget::Ticket;

use super::{Charge, Evicted, Payer, RequestMemory};

/// A connection may hold this much of a request without being charged. The limit on connections accounts for it. The head of a
/// request, which identifies the tenant, fits in it.
pub const UNCHARGED_BYTES: usize = 32 << 10;

/// A buffer grows by at least this much.
const READ_BYTES: usize = 32 << 10;
/// A buffer that has less space left than this grows.
const READ_BYTES_MIN: usize = 4 << 10;

/// Receives the large frames of one connection, one at a time.
pub struct Intake {
    memory: RequestMemory,
    close: Arc<dyn Fn() + Send + Sync>,
    /// The size of the large frame that is being received, or 0.
    frame_bytes: usize,
    charge: Option<Charge>,
    preallocated: Option<Ticket>,
}

/// The memory of a complete frame. Drop it when the frame was handled, or is counted against another budget.
#[derive(Default)]
pub struct Received {
    _memory: Option<Box<(Option<Charge>, Option<Ticket>)>>,
}

impl Intake {
    /// The broker calls `close` if it evicts a frame of this connection.
    pub fn new(memory: &RequestMemory, close: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            memory: memory.clone(),
            close: Arc::new(close),
            frame_bytes: 0,
            charge: None,
            preallocated: None,
        }
    }

    /// Returns true if the handler must call [`Self::charge_to`] for the incomplete frame in `buffer`.
    pub fn needs_payer(&self, buffer: &[u8]) -> bool {
        buffer.len() > UNCHARGED_BYTES && self.charge.is_none()
    }

    /// Begins to charge the incomplete frame.
    pub fn charge_to(&mut self, payer: Payer) {
        self.charge = Some(self.memory.charge(payer, Arc::clone(&self.close)));
    }

    /// Charges the incomplete frame in `buffer`, waits until its payer may take more, and makes space for the next read.
    /// `frame_bytes` includes the length prefix. Cancel-safe.
    pub async fn make_room(&mut self, buffer: &mut BytesMut, frame_bytes: usize) -> Result<(), Evicted> {
        self.frame_bytes = frame_bytes;
        if let Some(charge) = &self.charge {
            charge.grow(buffer.len()).await?;
        }
        let missing = frame_bytes - buffer.len();
        let spare = buffer.capacity() - buffer.len();
        if spare >= missing {
            return Ok(());
        }
        self.preallocated = self.memory.preallocate(frame_bytes);
        let room = if self.preallocated.is_some() {
            missing
        } else if spare < READ_BYTES_MIN {
            missing.min(buffer.len())
        } else {
            return Ok(());
        };
        // `reserve` could allocate twice as much as the frame needs.
        let mut larger = BytesMut::with_capacity(buffer.len() + room.max(READ_BYTES));
        larger.extend_from_slice(buffer);
        *buffer = larger;
        Ok(())
    }

    /// Call this after each frame that is split off `buffer`, whatever its size.
    #[inline]
    pub fn finish(&mut self, buffer: &mut BytesMut) -> Received {
        if self.frame_bytes == 0 { Received::default() } else { self.finish_large(buffer) }
    }

    fn finish_large(&mut self, buffer: &mut BytesMut) -> Received {
        let frame_bytes = std::mem::take(&mut self.frame_bytes);
        if frame_bytes > 2 * READ_BYTES {
            // Otherwise the buffer would reuse the frame's allocation, and an idle connection would keep it.
            *buffer = BytesMut::from(&buffer[..]);
        }
        if let Some(charge) = &self.charge {
            charge.complete(frame_bytes);
        }
        Received { _memory: Some(Box::new((self.charge.take(), self.preallocated.take()))) }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use magnetar_common::clock::ManualClock;

    use super::*;

    /// Reads once, as much as fits.
    async fn read(intake: &mut Intake, buffer: &mut BytesMut, frame_bytes: usize) {
        if intake.needs_payer(buffer) {
            intake.charge_to(Payer::Tenant("a".into()));
        }
        intake.make_room(buffer, frame_bytes).await.expect("no eviction");
        buffer.put_bytes(0, buffer.capacity().min(frame_bytes) - buffer.len());
    }

    #[tokio::test]
    async fn memory_follows_the_bytes_that_have_arrived_and_is_freed_with_the_frame() {
        const FRAME_BYTES: usize = 20 << 20;
        let memory = RequestMemory::new(ManualClock::new());
        let mut intake = Intake::new(&memory, || ());
        let mut buffer = BytesMut::from(&[0; 6][..]);
        while buffer.len() < FRAME_BYTES {
            let arrived = buffer.len();
            read(&mut intake, &mut buffer, FRAME_BYTES).await;
            assert!(memory.used() <= arrived && buffer.capacity() <= 2 * arrived + READ_BYTES, "{arrived}");
        }
        let frame = buffer.split_to(FRAME_BYTES);
        let received = intake.finish(&mut buffer);
        assert_eq!(memory.used(), FRAME_BYTES);
        drop((frame, received));
        buffer.reserve(READ_BYTES);
        assert_eq!((memory.used(), buffer.capacity()), (0, READ_BYTES));
    }

    #[tokio::test]
    async fn an_ordinary_message_is_read_into_one_buffer() {
        let memory = RequestMemory::new(ManualClock::new());
        let mut buffer = BytesMut::from(&[0; 6][..]);
        read(&mut Intake::new(&memory, || ()), &mut buffer, 1 << 20).await;
        assert_eq!(buffer.len(), 1 << 20);
    }
}
