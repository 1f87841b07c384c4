//! Implements [`AsyncWriter`] for files in memory.

use std::sync::Arc;

use crate::storage::{AlignedBuffer, AsyncWriter, File, WriteOutcome};

/// Every write with a multiple of this number is declined, so that tests also cover the repeated write.
const DECLINED_EVERY: u64 = 5;

/// A writer that touches the file only when the write is finished, which is the latest that a disk could.
#[derive(Default)]
pub(super) struct DeferredWriter {
    write: Option<(Arc<dyn File>, AlignedBuffer, u64)>,
    writes: u64,
}

impl AsyncWriter for DeferredWriter {
    fn start(&mut self, file: Arc<dyn File>, bytes: AlignedBuffer, offset: u64) {
        assert!(self.write.is_none(), "the previous write must have been finished");
        self.write = Some((file, bytes, offset));
        self.writes += 1;
    }

    fn try_finish(&mut self) -> Option<(WriteOutcome, AlignedBuffer)> {
        Some(self.finish())
    }

    fn finish(&mut self) -> (WriteOutcome, AlignedBuffer) {
        let (file, bytes, offset) = self.write.take().expect("a write has been started");
        if self.writes.is_multiple_of(DECLINED_EVERY) {
            return (WriteOutcome::Declined, bytes);
        }
        match file.write_durably_at(&bytes, offset) {
            Ok(()) => (WriteOutcome::Durable, bytes),
            Err(error) => (WriteOutcome::Failed(error), bytes),
        }
    }
}
