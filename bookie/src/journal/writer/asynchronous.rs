//! Writes small batches without blocking, so that the thread that received an entry can also acknowledge it.
//!
//! Waking the journal thread, and a worker thread afterwards, costs more CPU time than a small write. Everything that
//! may block or takes long is still left to the journal thread.

use std::io;
use std::time::Duration;

use magnetar_common::storage::{AlignedBuffer, AsyncWriter, WriteOutcome};

use super::{CompleteRef, Write, Writer};
use crate::journal::queue::Taken;

/// Maximum size of a batch that is written asynchronously. A larger one justifies its wake-ups.
const BATCH_BYTES_MAX: usize = 128 << 10;

/// Sync latency from which the journal thread writes all batches. Either the disk is slow, so that even the start of a
/// write may wait for the file system, or the worker threads are too busy to notice its end promptly.
const SLOW_SYNC: Duration = Duration::from_millis(5);

/// Maximum number of batches that are left to the journal thread after a declined write. The number doubles with each
/// declined write in a row.
const SKIPPED_BATCHES_MAX: u32 = 1024;

pub(super) struct AsyncWrites {
    device: Box<dyn AsyncWriter>,
    state: State,
    /// The number of batches to skip before the next attempt, and after that attempt if it is declined too.
    skipped_batches: u32,
    backoff: u32,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Writing(Write),
    /// The journal thread must repeat the write.
    Declined(Write, AlignedBuffer),
}

impl<T> Writer<T> {
    pub(in crate::journal) fn enable_async_writes(&mut self, device: Box<dyn AsyncWriter>) {
        assert!(self.device.is_direct(), "only direct I/O can be asynchronous");
        self.async_writes = Some(AsyncWrites { device, state: State::Idle, skipped_batches: 0, backoff: 0 });
    }

    /// Acknowledges the batch whose write has ended, and starts to write the next one. Returns false if there is work
    /// that only [`step`](Self::step) can do. Does not block.
    pub(in crate::journal) fn advance(&mut self, complete: CompleteRef<'_, T>) -> io::Result<bool> {
        loop {
            let Some(writes) = &mut self.async_writes else { return Ok(false) };
            match writes.state {
                State::Declined(..) => return Ok(false),
                State::Writing(_) => match writes.device.try_finish() {
                    Some((outcome, bytes)) => self.on_outcome(outcome, bytes, complete)?,
                    None => return Ok(true),
                },
                State::Idle => return Ok(self.start_async_write()? != Taken::TooMuch),
            }
        }
    }

    fn start_async_write(&mut self) -> io::Result<Taken> {
        let skips = self.async_writes().skipped_batches > 0;
        let is_slow = self.queue.sync_time.pause(self.metrics.now()) >= SLOW_SYNC;
        let bytes_max = match &self.active {
            Some(active) if !skips && !is_slow => active.prepared_bytes().min(BATCH_BYTES_MAX),
            _ => 0,
        };
        let taken = self.queue.take_all_within(bytes_max, &mut self.batch);
        if taken == Taken::Batch {
            let (write, bytes) = self.prepare()?;
            let writes = self.async_writes();
            writes.device.start(write.file.clone(), bytes, write.offset);
            writes.state = State::Writing(write);
        } else if taken == Taken::TooMuch && skips {
            self.async_writes().skipped_batches -= 1;
        }
        Ok(taken)
    }

    /// Waits for the asynchronous write, or repeats it if it was declined. Returns false if there is none.
    pub(super) fn finish_async_write(&mut self, complete: CompleteRef<'_, T>) -> io::Result<bool> {
        let Some(writes) = &mut self.async_writes else { return Ok(false) };
        match std::mem::take(&mut writes.state) {
            State::Idle => return Ok(false),
            State::Writing(write) => {
                writes.state = State::Writing(write);
                let (outcome, bytes) = writes.device.finish();
                self.on_outcome(outcome, bytes, complete)?;
            }
            State::Declined(write, bytes) => {
                let written = self.device.write(&*write.file, &bytes, write.offset);
                self.on_written(&write, bytes, written)?;
                self.acknowledge(complete);
            }
        }
        Ok(true)
    }

    fn on_outcome(
        &mut self,
        outcome: WriteOutcome,
        bytes: AlignedBuffer,
        complete: CompleteRef<'_, T>,
    ) -> io::Result<()> {
        let writes = self.async_writes();
        let State::Writing(write) = std::mem::take(&mut writes.state) else {
            unreachable!("only a write in progress has an outcome")
        };
        let written = match outcome {
            WriteOutcome::Durable => Ok(()),
            WriteOutcome::Failed(error) => Err(error),
            WriteOutcome::Declined => {
                writes.state = State::Declined(write, bytes);
                writes.skipped_batches = writes.backoff;
                writes.backoff = (writes.backoff * 2).clamp(1, SKIPPED_BATCHES_MAX);
                return Ok(());
            }
        };
        writes.backoff = 0;
        self.on_written(&write, bytes, written)?;
        self.acknowledge(complete);
        Ok(())
    }

    fn async_writes(&mut self) -> &mut AsyncWrites {
        self.async_writes.as_mut().expect("asynchronous writes are enabled")
    }
}
