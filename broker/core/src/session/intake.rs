//! Manages a connection's read buffer while it receives a large, length-prefixed frame.
//!
//! Small frames bypass this module. For a large frame, the handler calls [`Intake::make_room`] before each
//! read, and [`Intake::finish`] after it has split the frame off the buffer.

use std::sync::Arc;

use bytes::BytesMut;
use magnetar_common::budget::Ticket;

use super::{Evicted, Payer, RequestCharge, RequestMemory};

/// Number of bytes of a request that a connection may buffer without being charged. The connection limit
/// accounts for this memory. It holds the head of a request, which identifies the tenant.
pub const UNCHARGED_BYTES: usize = 32 << 10;

/// Minimum number of bytes by which a buffer grows.
const READ_BYTES: usize = 32 << 10;
/// Minimum free space in a buffer. A buffer with less space grows before the next read.
const READ_BYTES_MIN: usize = 4 << 10;

/// Receives the large frames of one connection, one at a time.
pub struct Intake {
    memory: RequestMemory,
    close: Arc<dyn Fn() + Send + Sync>,
    /// The size of the large frame that is being received, or 0.
    frame_bytes: usize,
    charge: Option<RequestCharge>,
    preallocated: Option<Ticket>,
}

/// The memory charge of a complete frame. Drop it when the frame has been handled or is charged to another
/// budget.
#[derive(Default)]
pub struct Received {
    _memory: Option<Box<(Option<RequestCharge>, Option<Ticket>)>>,
}

impl Intake {
    /// Creates the intake of one connection. The broker calls `close` if it evicts a frame of this
    /// connection.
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

    /// Starts charging the incomplete frame to `payer`.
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
        let additional = if self.preallocated.is_some() {
            missing
        } else if spare < READ_BYTES_MIN {
            missing.min(buffer.len())
        } else {
            return Ok(());
        };
        // `reserve` could allocate twice as much as the frame needs.
        let mut larger = BytesMut::with_capacity(buffer.len() + additional.max(READ_BYTES));
        larger.extend_from_slice(buffer);
        *buffer = larger;
        Ok(())
    }

    /// Ends the accounting of a frame and returns its memory charge. Call this after each frame that is split
    /// off `buffer`, whatever its size.
    #[inline]
    pub fn finish(&mut self, buffer: &mut BytesMut) -> Received {
        if self.frame_bytes == 0 { Received::default() } else { self.finish_large(buffer) }
    }

    fn finish_large(&mut self, buffer: &mut BytesMut) -> Received {
        let frame_bytes = std::mem::take(&mut self.frame_bytes);
        if frame_bytes > 2 * READ_BYTES {
            // The buffer is replaced, because it would otherwise reuse the frame's large allocation, and an
            // idle connection would keep that memory.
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

    /// Simulates one read that fills the buffer's free space.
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
        let memory = RequestMemory::new(Default::default(), ManualClock::new());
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
        let memory = RequestMemory::new(Default::default(), ManualClock::new());
        let mut buffer = BytesMut::from(&[0; 6][..]);
        read(&mut Intake::new(&memory, || ()), &mut buffer, 1 << 20).await;
        assert_eq!(buffer.len(), 1 << 20);
    }
}
