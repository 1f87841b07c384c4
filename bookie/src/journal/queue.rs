//! Queues the records that are waiting to be written, and tracks the sequence number up to which the journal
//! is durable.
//!
//! Callers append under a briefly held lock, and the journal's thread or task takes one batch at a time. The
//! queue assigns the sequence numbers, so the journal order is the order of the calls to [`Queue::push`].

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::placements::Placements;
use super::record::Record;
use super::sync_time::SyncTime;

/// Maximum size of a batch of several submissions. Beyond a few MiB, a larger write only adds latency.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;

/// A group of records to write, with an optional token that is completed once the records are durable.
pub(crate) struct Submission<T> {
    pub(crate) records: Vec<Record>,
    pub(crate) token: Option<T>,
}

/// The state of the journal thread.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    Asleep,
    /// The thread must finish the write in progress and empty the queue, even if it has just done so.
    Called,
    /// The thread checks the queue again before it sleeps.
    Working,
}

/// The result of asking for a batch of limited size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    Batch,
    Nothing,
    /// There is work that only the journal thread can do.
    TooMuch,
}

struct State<T> {
    waiting: VecDeque<Submission<T>>,
    /// The number of waiting submissions after which the segment must end, if that was requested.
    before_segment_end: Option<usize>,
    /// The sequence number to assign to the next record.
    next_sequence: u64,
    /// The sequence number up to which all records are durable. Invariant: `durable < next_sequence`.
    durable: u64,
    /// Number of threads blocked in [`Queue::wait_durable`]. If there are none, the system call to wake them
    /// is skipped.
    waiting_for_progress: usize,
    thread: Thread,
    /// Whether a task is notified of new submissions while the thread is asleep.
    has_task: bool,
    /// Whether the journal thread is waiting for disk space.
    short_of_space: bool,
    stopping: bool,
    failed: bool,
}

impl<T> State<T> {
    fn has_work(&self) -> bool {
        !self.waiting.is_empty() || self.is_at_segment_end()
    }

    fn is_at_segment_end(&self) -> bool {
        self.before_segment_end == Some(0)
    }

    /// Moves the next batch of submissions to `into`. A batch has at most [`BATCH_BYTES_MAX`], unless it is a
    /// single submission, and it stops at a requested end of the segment.
    fn take(&mut self, into: &mut Vec<Submission<T>>) {
        let mut bytes = 0;
        while let Some(next) = self.waiting.front().filter(|_| !self.is_at_segment_end()) {
            let size: usize = next.records.iter().map(Record::encoded_len).sum();
            if !into.is_empty() && bytes + size > BATCH_BYTES_MAX {
                break;
            }
            bytes += size;
            into.extend(self.waiting.pop_front());
            self.before_segment_end = self.before_segment_end.map(|count| count - 1);
        }
    }
}

/// The queue of submissions between the engine and the journal thread.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// Wakes the journal thread when there is work or the journal is stopping.
    work: Condvar,
    /// Wakes the journal's task when there is work or the journal is stopping.
    pub(super) task_work: Notify,
    /// Wakes the threads blocked in [`Queue::wait_durable`].
    progress: Condvar,
    /// Number of padding bytes written since the last call to [`Queue::take_padding_bytes`].
    padding_bytes: AtomicU64,
    pub(crate) sync_time: SyncTime,
    pub(crate) placements: Placements,
}

/// The error returned when the journal fails or stops before a record becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NotDurable;

impl<T> Queue<T> {
    pub(super) fn new(next_sequence: u64) -> Self {
        Queue {
            state: Mutex::new(State {
                waiting: VecDeque::new(),
                before_segment_end: None,
                next_sequence,
                durable: next_sequence - 1,
                waiting_for_progress: 0,
                thread: Thread::Asleep,
                has_task: false,
                short_of_space: false,
                stopping: false,
                failed: false,
            }),
            work: Condvar::new(),
            task_work: Notify::new(),
            progress: Condvar::new(),
            padding_bytes: AtomicU64::new(0),
            sync_time: SyncTime::default(),
            placements: Placements::default(),
        }
    }

    pub(super) fn add_padding_bytes(&self, bytes: u64) {
        self.padding_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn take_padding_bytes(&self) -> u64 {
        self.padding_bytes.swap(0, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().expect("the journal queue lock is not poisoned")
    }

    /// Queues a submission and returns the last sequence number assigned so far. If the journal has failed or
    /// is stopping, the submission is dropped and its token is never completed.
    pub(crate) fn push(&self, submission: Submission<T>) -> u64 {
        let mut state = self.lock();
        if state.failed || state.stopping {
            return state.next_sequence - 1;
        }
        state.next_sequence += submission.records.len() as u64;
        let last = state.next_sequence - 1;
        state.waiting.push_back(submission);
        if state.thread != Thread::Asleep {
            return last;
        }
        if !state.has_task {
            state.thread = Thread::Called;
            // Release the lock first, so that the journal thread does not wake up only to block on it.
            drop(state);
            self.work.notify_one();
        } else if state.waiting.len() == 1 {
            drop(state);
            self.task_work.notify_one();
        }
        last
    }

    /// Makes the journal thread finish the write in progress and write everything that is queued.
    pub(super) fn call_thread(&self) {
        let before = std::mem::replace(&mut self.lock().thread, Thread::Called);
        // The lock is released by now, so that the journal thread does not wake up only to block on it.
        if before == Thread::Asleep {
            self.work.notify_one();
        }
    }

    fn call_thread_of(&self, state: &mut State<T>) {
        if std::mem::replace(&mut state.thread, Thread::Called) == Thread::Asleep {
            self.work.notify_one();
        }
    }

    /// Sets whether a task writes the small batches. The thread takes over whatever a task has left.
    pub(super) fn set_has_task(&self, has_task: bool) {
        let mut state = self.lock();
        state.has_task = has_task;
        self.call_thread_of(&mut state);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.lock().stopping
    }

    /// Asks the journal to start a new segment after the records that are queued now. Replaces an earlier
    /// request.
    pub(crate) fn end_segment(&self) {
        let mut state = self.lock();
        if !state.stopping {
            state.before_segment_end = Some(state.waiting.len());
            self.call_thread_of(&mut state);
        }
    }

    /// Returns whether all submissions before a requested end of the segment have been taken.
    pub(super) fn is_at_segment_end(&self) -> bool {
        self.lock().is_at_segment_end()
    }

    pub(super) fn set_segment_ended(&self) {
        self.lock().before_segment_end.take_if(|count| *count == 0);
        self.progress.notify_all();
    }

    /// Blocks until the requested end of the segment is durable, or until the journal is waiting for disk
    /// space.
    pub(crate) fn wait_for_segment_end(&self) -> Result<(), NotDurable> {
        let is_pending = |state: &mut State<T>| {
            state.before_segment_end.is_some() && !state.short_of_space && !state.failed
        };
        let state = self.progress.wait_while(self.lock(), is_pending);
        if state.expect("the journal queue lock is not poisoned").failed { Err(NotDurable) } else { Ok(()) }
    }

    /// Blocks the journal thread until it has work. Returns false if the journal is stopping, so that this is its last.
    pub(super) fn wait_for_call(&self) -> bool {
        let mut state = self.lock();
        if state.thread == Thread::Working && !state.has_work() {
            state.thread = Thread::Asleep;
        }
        while state.thread == Thread::Asleep && !state.stopping {
            state = self.work.wait(state).expect("the journal queue lock is not poisoned");
        }
        state.thread = Thread::Working;
        !state.stopping
    }

    /// Moves all queued submissions to `into` if they have records of at most `bytes_max` in total.
    pub(super) fn take_all_within(&self, bytes_max: usize, into: &mut Vec<Submission<T>>) -> Taken {
        let mut state = self.lock();
        if !state.has_work() {
            return Taken::Nothing;
        }
        let mut bytes = 0;
        for record in state.waiting.iter().flat_map(|submission| &submission.records) {
            bytes += record.encoded_len();
            if bytes > bytes_max {
                return Taken::TooMuch;
            }
        }
        if bytes == 0 || state.before_segment_end.is_some() {
            return Taken::TooMuch;
        }
        into.extend(state.waiting.drain(..));
        Taken::Batch
    }

    /// Moves one batch of queued submissions to `into` without blocking. The batch is empty if only the
    /// segment must end. Returns false if there is no work.
    pub(super) fn try_take(&self, into: &mut Vec<Submission<T>>) -> bool {
        let mut state = self.lock();
        let has_work = state.has_work();
        state.take(into);
        has_work
    }

    /// Records that all records up to `sequence` are durable. Returns false if the journal has failed, in
    /// which case no token may be completed.
    pub(super) fn set_durable(&self, sequence: u64) -> bool {
        let mut state = self.lock();
        assert!(
            sequence >= state.durable && sequence < state.next_sequence,
            "the durable sequence number must not decrease or exceed the last assigned number"
        );
        state.durable = sequence;
        if state.waiting_for_progress > 0 {
            self.progress.notify_all();
        }
        !state.failed
    }

    /// Returns the sequence number up to which all records are durable.
    pub(crate) fn durable(&self) -> u64 {
        self.lock().durable
    }

    /// Returns the sequence number of the most recently queued record.
    pub(crate) fn last_assigned(&self) -> u64 {
        self.lock().next_sequence - 1
    }

    /// Blocks until `sequence` is durable, or until the journal is waiting for disk space, which the caller
    /// may need to free. Returns the durable sequence number, capped at `sequence`.
    pub(crate) fn wait_durable(&self, sequence: u64) -> Result<u64, NotDurable> {
        let mut state = self.lock();
        loop {
            if state.durable >= sequence || (state.short_of_space && !state.failed) {
                return Ok(state.durable.min(sequence));
            }
            if state.failed || (state.stopping && state.waiting.is_empty() && sequence >= state.next_sequence)
            {
                return Err(NotDurable);
            }
            // The caller may be blocking the very thread on which the journal's task would run.
            if state.has_task {
                self.call_thread_of(&mut state);
            }
            state.waiting_for_progress += 1;
            state = self.progress.wait(state).expect("the journal queue lock is not poisoned");
            state.waiting_for_progress -= 1;
        }
    }

    pub(super) fn set_short_of_space(&self, short: bool) {
        self.lock().short_of_space = short;
        self.progress.notify_all();
    }

    pub(crate) fn is_short_of_space(&self) -> bool {
        self.lock().short_of_space
    }

    /// Sleeps for `pause` and returns true. Returns false immediately if the journal is stopping.
    pub(super) fn linger(&self, pause: Duration) -> bool {
        let state = self.lock();
        let waited = self.work.wait_timeout_while(state, pause, |state| !state.stopping);
        !waited.expect("the journal queue lock is not poisoned").0.stopping
    }

    /// Marks the journal as failed and drops the queued submissions. No further token is completed, and the
    /// journal thread exits.
    pub(crate) fn fail(&self) {
        let mut state = self.lock();
        state.failed = true;
        state.stopping = true;
        state.waiting.clear();
        state.before_segment_end = None;
        self.work.notify_all();
        self.task_work.notify_one();
        self.progress.notify_all();
    }

    /// Makes the journal thread exit after it has written the queued submissions. Later submissions are
    /// dropped.
    pub(super) fn stop(&self) {
        self.lock().stopping = true;
        self.work.notify_all();
        self.task_work.notify_one();
        self.progress.notify_all();
    }
}
