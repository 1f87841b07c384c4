//! Runs the journal writer on the journal thread, in the journal's task, or step by step in a simulation, and reports
//! its failure. Nothing is written after a failure.
//!
//! The thread and the task share the writer. The task never waits for it, because the thread finishes the write in
//! progress and empties the queue whenever it has the writer. The journal therefore also works while the task does not run.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use magnetar_common::storage::{AsyncWriter, Completions};

use super::Hooks;
use super::queue::Queue;
use super::writer::Writer;

/// Drives the journal writer and reports its first failure.
pub(super) struct Runner<T> {
    queue: Arc<Queue<T>>,
    /// The writer, or `None` after it has failed or ended.
    running: Mutex<Option<Running<T>>>,
}

struct Running<T> {
    writer: Writer<T>,
    complete: super::Complete<T>,
    failed: super::OnFailure,
}

/// A guard that drops the writer when the journal thread ends, even by a panic.
struct ThreadGuard<'a, T>(&'a Runner<T>);

/// A guard that leaves all writes to the journal thread when the task ends or is dropped.
struct TaskGuard<'a, T>(&'a Queue<T>);

impl<T> Runner<T> {
    pub(super) fn new(writer: Writer<T>, queue: Arc<Queue<T>>, hooks: Hooks<T>) -> Self {
        let running = Running { writer, complete: hooks.complete, failed: hooks.failed };
        Runner { queue, running: Mutex::new(Some(running)) }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running<T>>> {
        self.running.lock().expect("the journal writer has not panicked")
    }

    /// Writes batches until the queue is stopped and drained, or until a write fails.
    pub(super) fn run_thread(&self) {
        let _guard = ThreadGuard(self);
        loop {
            let goes_on = self.queue.wait_for_call();
            let mut running = self.lock();
            while self.run(&mut running, |it| it.writer.step(&mut *it.complete)) == Some(true) {}
            if !goes_on {
                self.run(&mut running, |it| it.writer.end());
                return;
            }
        }
    }

    /// Blocks while the journal thread is writing.
    pub(super) fn enable_async_writes(&self, device: Box<dyn AsyncWriter>) {
        if let Some(running) = &mut *self.lock() {
            running.writer.enable_async_writes(device);
        }
    }

    /// Writes small batches asynchronously until the journal stops.
    pub(super) async fn run_task(&self, mut completions: Completions) {
        let _guard = TaskGuard(&self.queue);
        self.queue.set_has_task(true);
        loop {
            tokio::select! {
                biased;
                completed = completions.next() => if completed.is_none() { return },
                () = self.queue.task_work.notified() => if self.queue.is_stopping() { return },
            }
            if let Ok(mut running) = self.running.try_lock()
                && !self.advance(&mut running)
            {
                drop(running);
                self.queue.call_thread();
            }
        }
    }

    /// Does what the task would do, and then one step of the thread. Returns false if there was no work.
    pub(super) fn step(&self) -> bool {
        let mut running = self.lock();
        self.advance(&mut running);
        self.run(&mut running, |it| it.writer.step(&mut *it.complete)) == Some(true)
    }

    fn advance(&self, running: &mut Option<Running<T>>) -> bool {
        self.run(running, |it| it.writer.advance(&mut *it.complete)) != Some(false)
    }

    /// Runs `work` unless the journal has failed or ended, and fails the journal if `work` fails.
    fn run<R>(
        &self,
        running: &mut Option<Running<T>>,
        work: impl FnOnce(&mut Running<T>) -> io::Result<R>,
    ) -> Option<R> {
        let failure = match work(running.as_mut()?) {
            Ok(done) => return Some(done),
            Err(failure) => failure,
        };
        // Report the error before marking the queue as failed, so that any thread that sees the failed queue
        // also finds the cause.
        let Running { failed, .. } = running.take()?;
        failed(failure);
        self.queue.fail();
        None
    }
}

impl<T> Drop for ThreadGuard<'_, T> {
    fn drop(&mut self) {
        self.0.running.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}

impl<T> Drop for TaskGuard<'_, T> {
    fn drop(&mut self) {
        self.0.set_has_task(false);
    }
}
