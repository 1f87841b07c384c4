//! Pools the buffers for large reads. Without the pool, the kernel would map, zero and unmap memory for every
//! such read.

use std::sync::{Arc, Mutex};

use magnetar_common::storage::{ALIGNMENT, AlignedBuffer};

/// Maximum size of a read that uses a pooled buffer, excluding the alignment padding at both ends.
pub(crate) const POOLED_BYTES: usize = 1 << 20;

/// Capacity of each pooled buffer, including the alignment padding.
const POOLED_CAPACITY: usize = POOLED_BYTES + 2 * ALIGNMENT;

/// Minimum size of a read that uses a pooled buffer.
const POOLED_BYTES_MIN: usize = POOLED_BYTES / 2;

/// Maximum number of free buffers kept in the pool. This matches the typical number of concurrent large
/// reads.
const FREE_MAX: usize = 8;

/// A pool of aligned buffers for large reads.
#[derive(Default)]
pub(crate) struct BufferPool {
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
        let free = if pooled { self.lock().pop() } else { None };
        let mut bytes = free.unwrap_or_else(|| AlignedBuffer::with_capacity(Self::capacity(len)));
        bytes.resize_stale(len);
        Buffer { bytes, pool: pooled.then(|| self.clone()) }
    }

    /// Returns the number of bytes allocated for a buffer of `len` bytes.
    pub(crate) fn capacity(len: usize) -> usize {
        if Self::is_pooled(len) { POOLED_CAPACITY } else { len.next_multiple_of(ALIGNMENT) }
    }

    fn is_pooled(len: usize) -> bool {
        (POOLED_BYTES_MIN..=POOLED_CAPACITY).contains(&len)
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
            if free.len() < FREE_MAX {
                free.push(std::mem::take(&mut self.bytes));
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
        let first = buffers.take(POOLED_BYTES);
        let at = first.as_ref().as_ptr();
        drop(first);
        let again = buffers.take(POOLED_BYTES_MIN);
        assert_eq!((again.as_ref().as_ptr(), again.as_ref().len()), (at, POOLED_BYTES_MIN));
        drop(again);
        drop(buffers.take(10));
        assert_eq!(buffers.lock().len(), 1);
        let many: Vec<_> = (0..2 * FREE_MAX).map(|_| buffers.take(POOLED_BYTES)).collect();
        drop(many);
        assert_eq!(buffers.lock().len(), FREE_MAX);
    }
}
