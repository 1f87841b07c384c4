//! Prepares the file for the next journal segment while the current segment is being written.
//!
//! Renaming a file, filling it with zeros and syncing its name all need file system commits, and a commit
//! waits for all other I/O on the disk. Preallocation moves this work off the journal thread, which gets a
//! file that already has its live name and previously written blocks, and only has to overwrite the
//! preallocation mark with the header. A file that still has the mark after a restart is treated as free.
//!
//! The zeros are written only as fast as the journal needs them, because a single burst would delay journal
//! syncs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use magnetar_common::storage::File;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::files::{Files, ZERO_WRITE_BYTES};
use crate::identity::InstanceId;

/// Pause between two writes of zeros while preallocation is behind schedule, which limits it to 64 MiB/s. If
/// the journal is faster than that, it cuts the zero fill short.
const PAUSE: Duration = Duration::from_millis(1);
const _: () = assert!(ZERO_WRITE_BYTES as u128 * (1000 / PAUSE.as_millis()) <= 64 << 20);
/// Pause between two writes of zeros while preallocation is ahead of schedule.
const LONG_PAUSE: Duration = Duration::from_millis(10);

/// A request to prepare the file of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PreallocationRequest {
    pub(super) instance: InstanceId,
    pub(super) segment: u64,
    /// Whether to fill unwritten blocks with zeros, which pays off when batches are small.
    pub(super) filled: bool,
    /// Whether the last free file must stay free. A segment that becomes an entry log does not return to the
    /// journal, and a bookie needs one spare file to recover from a full disk.
    pub(super) keeps_last_spare: bool,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Requested(PreallocationRequest),
    Working {
        /// Whether the journal thread is waiting for the file, so that the zero fill must stop.
        hurry: bool,
    },
    /// The prepared file, or `None` if the disk was full. An error is fatal for the journal.
    Ready(io::Result<Option<Arc<dyn File>>>),
    Ended,
}

/// Prepares the file of the next journal segment in the background and hands it to the journal thread.
pub(super) struct Preallocation {
    files: Arc<Files>,
    state: Mutex<State>,
    changed: Condvar,
    /// Whether preparing the file failed, so that [`take`](Self::take) will return an error.
    failed: AtomicBool,
    /// Number of bytes that the journal has written since the file was requested.
    journal_bytes: AtomicU64,
    /// Whether a background thread calls [`run`](Self::run). If not, [`request`](Self::want) prepares the file
    /// itself.
    has_thread: bool,
}

impl Preallocation {
    pub(super) fn new(files: Arc<Files>, has_thread: bool) -> Self {
        let failed = AtomicBool::new(false);
        Preallocation {
            files,
            state: Mutex::default(),
            changed: Condvar::new(),
            failed,
            journal_bytes: AtomicU64::new(0),
            has_thread,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Requests the file for the next segment. Call this at most once per segment. Without a background
    /// thread, prepares the file before returning.
    pub(super) fn request(&self, request: PreallocationRequest) {
        self.journal_bytes.store(0, Ordering::Relaxed);
        if self.has_thread {
            *self.lock() = State::Requested(request);
            self.changed.notify_all();
        } else {
            *self.lock() = State::Working { hurry: false };
            self.make(request);
        }
    }

    pub(super) fn journal_wrote(&self, bytes: u64) {
        self.journal_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns whether preparing the file failed for a reason other than a full disk, in which case the
    /// journal must stop.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// Takes the prepared file for the next segment. Returns `None` if no file was requested, its preparation
    /// has not started, or the disk was full. If the file is still being prepared, stops the zero fill and
    /// blocks until the file is ready.
    pub(super) fn take(&self) -> io::Result<Option<Arc<dyn File>>> {
        let mut state = self.lock();
        loop {
            match &mut *state {
                State::Ended => return Ok(None),
                State::Working { hurry } => {
                    *hurry = true;
                    self.changed.notify_all();
                }
                State::Idle | State::Requested(_) | State::Ready(_) => match std::mem::take(&mut *state) {
                    State::Ready(made) => return made,
                    _ => return Ok(None),
                },
            }
            self.changed.wait(&mut state);
        }
    }

    /// Prepares the requested files until [`end`](Self::end) is called.
    pub(super) fn run(&self) {
        let mut state = self.lock();
        loop {
            match *state {
                State::Ended => return,
                State::Requested(request) => {
                    *state = State::Working { hurry: false };
                    drop(state);
                    self.make(request);
                    state = self.lock();
                }
                _ => self.changed.wait(&mut state),
            }
        }
    }

    /// Prepares the requested file and publishes the result. The state must be [`State::Working`].
    fn make(&self, request: PreallocationRequest) {
        let panicked = io::Error::other("the thread that prepares journal segments panicked");
        let mut working = Working { preallocation: self, made: Err(panicked) };
        let not_urgent = |state: &mut State| matches!(state, State::Working { hurry: false });
        let zeros = std::cell::Cell::new(0);
        let is_urgent = || {
            zeros.set(zeros.get() + ZERO_WRITE_BYTES as u64);
            // A whole segment must be zeroed while the journal writes half a segment, so the zero fill runs
            // at slightly over twice the journal's rate.
            let is_ahead = zeros.get() > self.journal_bytes.load(Ordering::Relaxed) * 9 / 4;
            let pause = if is_ahead { LONG_PAUSE } else { PAUSE };
            let mut state = self.lock();
            if self.has_thread {
                self.changed.wait_while_for(&mut state, not_urgent, pause);
            }
            !not_urgent(&mut state)
        };
        working.made = self.files.prepare(request, &is_urgent);
    }

    /// Stops the preallocation thread.
    pub(super) fn end(&self) {
        *self.lock() = State::Ended;
        self.changed.notify_all();
    }
}

/// A guard that publishes the result to the journal thread when dropped, even after a panic.
struct Working<'a> {
    preallocation: &'a Preallocation,
    made: io::Result<Option<Arc<dyn File>>>,
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        let mut state = self.preallocation.lock();
        if matches!(*state, State::Working { .. }) {
            let made = std::mem::replace(&mut self.made, Ok(None));
            self.preallocation.failed.store(made.is_err(), Ordering::Relaxed);
            *state = State::Ready(made);
        }
        drop(state);
        self.preallocation.changed.notify_all();
    }
}
