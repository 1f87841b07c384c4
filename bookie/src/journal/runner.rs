//! Runs the journal writer, either on the journal thread or step by step in a simulation, and reports its
//! failure. Nothing is written after a failure.

use std::io;
use std::sync::Arc;

use super::Hooks;
use super::queue::Queue;
use super::writer::Writer;

/// Drives the journal writer and reports its first failure.
pub(super) struct Runner<T> {
    writer: Writer<T>,
    queue: Arc<Queue<T>>,
    complete: super::Complete<T>,
    /// The failure callback, or `None` after it has been called.
    failed: Option<super::OnFailure>,
}

impl<T> Runner<T> {
    pub(super) fn new(writer: Writer<T>, queue: Arc<Queue<T>>, hooks: Hooks<T>) -> Self {
        Runner { writer, queue, complete: hooks.complete, failed: Some(hooks.failed) }
    }

    /// Writes batches until the queue is stopped and drained, or until a write fails.
    pub(super) fn run(mut self) {
        let ended = self.writer.run(&mut *self.complete);
        self.report(ended);
    }

    /// Writes one batch with [`Writer::step`]. Returns false if nothing is queued or the journal has failed.
    pub(super) fn step(&mut self) -> bool {
        if self.failed.is_none() {
            return false;
        }
        let stepped = self.writer.step(&mut *self.complete);
        self.report(stepped).unwrap_or(false)
    }

    fn report<R>(&mut self, outcome: io::Result<R>) -> Option<R> {
        let failure = match outcome {
            Ok(done) => return Some(done),
            Err(failure) => failure,
        };
        // Report the error before marking the queue as failed, so that any thread that sees the failed queue
        // also finds the cause.
        if let Some(failed) = self.failed.take() {
            failed(failure);
        }
        self.queue.fail();
        None
    }
}
