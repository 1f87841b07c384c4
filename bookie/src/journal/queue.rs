//! The journal's queue: records that wait to be written, and how far the journal is durable.
//!
//! Callers append under a short lock; the journal thread takes a batch at a time. Sequences are given out here, so that
//! the order of calls to [`Queue::push`] is the order of the journal.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use super::record::Record;
use super::sync_time::SyncTime;

/// A batch grows no larger: beyond a few MiB a longer write only adds latency.
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;

/// Records that become durable together with `token` being handed back.
pub(crate) struct Submission<T> {
    pub(crate) records: Vec<Record>,
    pub(crate) token: Option<T>,
}

struct State<T> {
    waiting: VecDeque<Submission<T>>,
    /// The sequence that the next record gets.
    next_sequence: u64,
    /// Every record up to this sequence is durable. `durable < next_sequence` always.
    durable: u64,
    /// Threads in [`Queue::wait_durable`]: without any, a system call to wake them is saved.
    waiting_for_progress: usize,
    /// The journal thread waits for work, and was not woken yet.
    is_idle: bool,
    /// The journal thread waits for disk space.
    short_of_space: bool,
    stopping: bool,
    failed: bool,
}

impl<T> State<T> {
    /// Takes one batch.
    fn take(&mut self, into: &mut Vec<Submission<T>>) {
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            let size: usize = next.records.iter().map(Record::encoded_len).sum();
            if !into.is_empty() && bytes + size > BATCH_BYTES_MAX {
                break;
            }
            bytes += size;
            into.extend(self.waiting.pop_front());
        }
    }
}

/// See the module.
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    /// The journal thread sleeps here.
    work: Condvar,
    /// [`Queue::wait_durable`] sleeps here.
    progress: Condvar,
    /// Bytes that were written to fill up blocks since [`Queue::take_padding_bytes`].
    padding_bytes: AtomicU64,
    pub(crate) sync_time: SyncTime,
}

/// The journal has failed, or was stopped before the record became durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NotDurable;

impl<T> Queue<T> {
    pub(super) fn new(next_sequence: u64) -> Self {
        Queue {
            state: Mutex::new(State {
                waiting: VecDeque::new(),
                next_sequence,
                durable: next_sequence - 1,
                waiting_for_progress: 0,
                is_idle: false,
                short_of_space: false,
                stopping: false,
                failed: false,
            }),
            work: Condvar::new(),
            progress: Condvar::new(),
            padding_bytes: AtomicU64::new(0),
            sync_time: SyncTime::default(),
        }
    }

    pub(super) fn add_padding_bytes(&self, bytes: u64) {
        self.padding_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn take_padding_bytes(&self) -> u64 {
        self.padding_bytes.swap(0, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().expect("nothing panics while holding the journal queue")
    }

    /// Queues a submission; returns the sequence of its last record, or of the record before it when it has none.
    /// After a failure or a stop the submission is dropped: its token never completes.
    pub(crate) fn push(&self, submission: Submission<T>) -> u64 {
        let mut state = self.lock();
        if state.failed || state.stopping {
            return state.next_sequence - 1;
        }
        state.next_sequence += submission.records.len() as u64;
        let last = state.next_sequence - 1;
        state.waiting.push_back(submission);
        if std::mem::take(&mut state.is_idle) {
            // Or it would wake only to wait for the lock.
            drop(state);
            self.work.notify_one();
        }
        last
    }

    /// Blocks until there is work; fills `into` with at least one submission. False when stopped and empty.
    pub(super) fn take(&self, into: &mut Vec<Submission<T>>) -> bool {
        let mut state = self.lock();
        while state.waiting.is_empty() {
            if state.stopping {
                return false;
            }
            state.is_idle = true;
            state = self.work.wait(state).expect("nothing panics while holding the journal queue");
        }
        state.take(into);
        true
    }

    /// Fills `into` with a batch of what is queued now; false when nothing is.
    pub(super) fn try_take(&self, into: &mut Vec<Submission<T>>) -> bool {
        let mut state = self.lock();
        state.take(into);
        !into.is_empty()
    }

    /// Notes that everything up to `sequence` is durable; false when nothing may complete any more, after a failure.
    pub(super) fn set_durable(&self, sequence: u64) -> bool {
        let mut state = self.lock();
        assert!(
            sequence >= state.durable && sequence < state.next_sequence,
            "durable only grows, behind what was assigned"
        );
        state.durable = sequence;
        if state.waiting_for_progress > 0 {
            self.progress.notify_all();
        }
        !state.failed
    }

    /// Every record with a sequence up to this one is durable.
    pub(crate) fn durable(&self) -> u64 {
        self.lock().durable
    }

    /// The sequence of the record queued last.
    pub(crate) fn last_assigned(&self) -> u64 {
        self.lock().next_sequence - 1
    }

    /// Blocks until `sequence` is durable, or until the journal waits for space, which the caller may have to free.
    /// Returns the sequence up to which everything is durable.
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
            state.waiting_for_progress += 1;
            state = self.progress.wait(state).expect("nothing panics while holding the journal queue");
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

    /// Blocks for `pause`; false at once when the journal is to end.
    pub(super) fn linger(&self, pause: Duration) -> bool {
        let state = self.lock();
        let waited = self.work.wait_timeout_while(state, pause, |state| !state.stopping);
        !waited.expect("nothing panics while holding the journal queue").0.stopping
    }

    /// Drops what is queued. Nothing completes any more, and the journal thread ends.
    pub(crate) fn fail(&self) {
        let mut state = self.lock();
        (state.failed, state.stopping) = (true, true);
        state.waiting.clear();
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// The journal thread ends once it has written what is queued now; later submissions are dropped.
    pub(super) fn stop(&self) {
        self.lock().stopping = true;
        self.work.notify_all();
        self.progress.notify_all();
    }
}
