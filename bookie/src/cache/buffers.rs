//! Pools the buffers for large reads. Without the pool, the kernel would map, zero and unmap memory for every
//! such read.

use std::sync::{Arc, Mutex};

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer};

/// Maximum size of a read that uses a pooled buffer, excluding the alignment padding at both ends.
pub(crate) const POOLED_BYTES: usize = 1 << 20;

/// Size of the smallest pooled buffer. The sizes double up to [`POOLED_BYTES`], so a read fills at least half of its buffer.
const POOLED_BYTES_MIN: usize = 64 << 10;

/// The alignment padding of each pooled buffer.
const PADDING_BYTES: usize = 2 * ALIGNMENT;

/// Maximum size of the free buffers together. This matches the typical number of concurrent large reads.
const FREE_BYTES_MAX: usize = 8 * (POOLED_BYTES + PADDING_BYTES);

/// A pool of aligned buffers for large reads.
#[derive(Default)]
pub(crate) struct BufferPool {
    /// The free buffers, oldest first.
    free: Mutex<Vec<AlignedBuffer>>,
}

/// An aligned buffer. A pooled buffer returns to its pool when dropped.
pub(crate) struct Buffer {
    bytes: AlignedBuffer,
    pool: Option<Arc<BufferPool>>,
}

impl BufferPool {
    /// Returns a buffer of `len` bytes with unspecified content.
    pub(crate) fn take(self: &Arc<Self>, len: usize) -> Buffer {
        let pooled = Self::is_pooled(len);
        let capacity = Self::capacity(len);
        let free = if pooled { self.take_free(capacity) } else { None };
        let mut bytes = free.unwrap_or_else(|| AlignedBuffer::with_capacity(capacity));
        bytes.resize_stale(len);
        Buffer { bytes, pool: pooled.then(|| self.clone()) }
    }

    fn take_free(&self, capacity: usize) -> Option<AlignedBuffer> {
        let mut free = self.lock();
        let at = free.iter().rposition(|buffer| buffer.capacity() == capacity)?;
        Some(free.remove(at))
    }

    /// Returns the number of bytes allocated for a buffer of `len` bytes.
    pub(crate) fn capacity(len: usize) -> usize {
        if Self::is_pooled(len) {
            (len - PADDING_BYTES).next_power_of_two() + PADDING_BYTES
        } else {
            len.next_multiple_of(ALIGNMENT)
        }
    }

    fn is_pooled(len: usize) -> bool {
        (POOLED_BYTES_MIN..=POOLED_BYTES + PADDING_BYTES).contains(&len)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<AlignedBuffer>> {
        self.free.lock().expect("the buffer pool lock is not poisoned")
    }
}

impl Buffer {
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            let mut free = pool.lock();
            free.push(std::mem::take(&mut self.bytes));
            while free.iter().map(AlignedBuffer::capacity).sum::<usize>() > FREE_BYTES_MAX {
                free.remove(0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_buffer_is_reused_and_a_small_one_is_freed() {
        let buffers = Arc::new(BufferPool::default());
        for size in [POOLED_BYTES_MIN * 2, POOLED_BYTES] {
            let first = buffers.take(size + PADDING_BYTES);
            let at = first.as_ref().as_ptr();
            drop(first);
            let again = buffers.take(size * 3 / 4);
            assert_eq!((again.as_ref().as_ptr(), again.as_ref().len()), (at, size * 3 / 4));
        }
        drop(buffers.take(10));
        assert_eq!(buffers.lock().len(), 2);
        let many: Vec<_> = (0..20).map(|_| buffers.take(POOLED_BYTES)).collect();
        drop(many);
        assert_eq!(buffers.lock().iter().map(AlignedBuffer::capacity).sum::<usize>(), FREE_BYTES_MAX);
    }
}
