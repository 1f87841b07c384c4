//! Preallocation: the next segment's file is made ready while the one before it is being written.
//!
//! Renaming a file, filling it with zeros and making its name durable take commits of the file system, and a commit waits
//! for all else that the disk is busy with. The journal thread is spared that: it finds a file under its live name, its
//! blocks written before, and overwrites the mark that stands in the header's place. A file that still has its mark after a
//! restart is free.
//!
//! The zeros come no faster than the journal needs them: in one burst they would hold up its syncs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use magnetar_common::storage::File;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::files::{Files, ZEROS};
use crate::identity::InstanceId;

/// Between two pieces of zeros while they are behind the journal: 64 MiB a second at most. A journal that is faster cuts the
/// filling short.
const PAUSE: Duration = Duration::from_millis(1);
const _: () = assert!(ZEROS as u128 * (1000 / PAUSE.as_millis()) <= 64 << 20);
/// While they are ahead of it.
const LONG_PAUSE: Duration = Duration::from_millis(10);

/// The file to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) instance: InstanceId,
    pub(super) segment: u64,
    /// Whether blocks that were never written are filled with zeros: worth it for small batches.
    pub(super) filled: bool,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Wanted(Wanted),
    Working {
        /// The journal thread waits: no more zeros.
        hurry: bool,
    },
    /// `None`: there was no space for it. An error ends the journal.
    Ready(io::Result<Option<Arc<dyn File>>>),
    Ended,
}

/// See the module.
pub(super) struct Preallocation {
    files: Arc<Files>,
    state: Mutex<State>,
    changed: Condvar,
    /// [`take`](Self::take) will return an error.
    failed: AtomicBool,
    /// What the journal has written since the file was wanted.
    journal_bytes: AtomicU64,
    /// Whether a thread [runs](Self::run); otherwise [`want`](Self::want) makes the file.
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

    /// Asks for the file of the next segment, at most once for each. Without a thread, blocks and makes it.
    pub(super) fn want(&self, wanted: Wanted) {
        self.journal_bytes.store(0, Ordering::Relaxed);
        if self.has_thread {
            *self.lock() = State::Wanted(wanted);
            self.changed.notify_all();
        } else {
            *self.lock() = State::Working { hurry: false };
            self.make(wanted);
        }
    }

    pub(super) fn journal_wrote(&self, bytes: u64) {
        self.journal_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Whether the file could not be made, for another reason than want of space: the journal must not go on.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Relaxed)
    }

    /// The file of the next segment, if it was wanted and there was time and space for it. Blocks while it is being made,
    /// and cuts that short.
    pub(super) fn take(&self) -> io::Result<Option<Arc<dyn File>>> {
        let mut state = self.lock();
        loop {
            match &mut *state {
                State::Ended => return Ok(None),
                State::Working { hurry } => {
                    *hurry = true;
                    self.changed.notify_all();
                }
                State::Idle | State::Wanted(_) | State::Ready(_) => match std::mem::take(&mut *state) {
                    State::Ready(made) => return made,
                    _ => return Ok(None),
                },
            }
            self.changed.wait(&mut state);
        }
    }

    /// Makes the files that are wanted, until the end.
    pub(super) fn run(&self) {
        let mut state = self.lock();
        loop {
            match *state {
                State::Ended => return,
                State::Wanted(wanted) => {
                    *state = State::Working { hurry: false };
                    drop(state);
                    self.make(wanted);
                    state = self.lock();
                }
                _ => self.changed.wait(&mut state),
            }
        }
    }

    /// Called in the state [`State::Working`].
    fn make(&self, wanted: Wanted) {
        let panicked = io::Error::other("the thread that prepares journal segments panicked");
        let mut working = Working { preallocation: self, made: Err(panicked) };
        let at_leisure = |state: &mut State| matches!(state, State::Working { hurry: false });
        let zeros = std::cell::Cell::new(0);
        let is_urgent = || {
            zeros.set(zeros.get() + ZEROS as u64);
            // A whole segment is due when the journal has written half of one.
            let is_ahead = zeros.get() > self.journal_bytes.load(Ordering::Relaxed) * 9 / 4;
            let pause = if is_ahead { LONG_PAUSE } else { PAUSE };
            let mut state = self.lock();
            if self.has_thread {
                self.changed.wait_while_for(&mut state, at_leisure, pause);
            }
            !at_leisure(&mut state)
        };
        working.made = self.files.prepare(wanted, &is_urgent);
    }

    /// Ends the thread: no more files are wanted.
    pub(super) fn end(&self) {
        *self.lock() = State::Ended;
        self.changed.notify_all();
    }
}

/// Tells the journal thread the outcome, also after a panic.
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
