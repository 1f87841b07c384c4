//! Visits every reachable state once, depth first and on several threads.

use super::Model;
use super::state::State;
use super::steps::Step;
use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Number of separately locked sets of digests. Enough that threads rarely contend.
const SHARDS: usize = 256;

/// Number of pending steps above which a thread shares some with an idle thread.
const STEPS_TO_SHARE: usize = 16;

/// The result of an exploration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explored {
    /// Number of states visited. States that differ only in the names of bookies or recoveries count once.
    pub states: usize,
    /// Number of steps executed.
    pub steps: u64,
    /// Whether all reachable states were visited. A violation or the state limit ends the search early.
    pub exhausted: bool,
    /// The violated invariant and the steps that lead to the violation, if any.
    pub violation: Option<(String, Vec<String>)>,
}

/// An identity hasher, which suffices because digests are already uniformly distributed.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.0 ^= u64::from_ne_bytes(word);
        }
    }
}

type Digests = HashSet<u128, BuildHasherDefault<IdentityHasher>>;

/// A visited state and the step that led to it.
struct Visited {
    state: State,
    /// The previous state and the step from it, or `None` for the initial state.
    by: Option<(Arc<Visited>, Step)>,
}

impl Visited {
    /// Returns descriptions of the steps from the initial state to this one.
    fn path(&self) -> Vec<String> {
        let mut steps = Vec::new();
        let mut at = self;
        while let Some((from, step)) = &at.by {
            steps.push(from.state.describe(*step));
            at = from;
        }
        steps.reverse();
        steps
    }
}

/// A step that has not been executed yet, with its starting state.
type Open = (Arc<Visited>, Step);

/// The state that the search threads share.
struct Search<'a> {
    model: &'a Model,
    states_max: usize,
    seen: Vec<Mutex<Digests>>,
    states: AtomicUsize,
    steps: AtomicU64,
    /// Whether the search was ended early.
    stopped: AtomicBool,
    violation: Mutex<Option<(String, Vec<String>)>>,
    shared: Mutex<SharedWork>,
    changed: Condvar,
    /// Number of threads that are waiting for work.
    idle: AtomicUsize,
    threads: usize,
}

/// The steps that a thread has offered to idle threads.
#[derive(Default)]
struct SharedWork {
    open: Vec<Open>,
    done: bool,
}

/// Explores the model on `threads` threads, and stops after `states_max` states. States are identified by a
/// 128-bit digest.
pub fn explore(model: &Model, states_max: usize, threads: usize) -> Explored {
    let threads = threads.max(1);
    let search = Search {
        model,
        states_max,
        seen: (0..SHARDS).map(|_| Mutex::default()).collect(),
        states: AtomicUsize::new(0),
        steps: AtomicU64::new(0),
        stopped: AtomicBool::new(false),
        violation: Mutex::default(),
        shared: Mutex::default(),
        changed: Condvar::new(),
        idle: AtomicUsize::new(0),
        threads,
    };
    let mut open = Vec::new();
    search.visit(State::new(model), None, &mut open);
    lock(&search.shared).open = open;
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| search.work());
        }
    });
    Explored {
        states: search.states.into_inner(),
        steps: search.steps.into_inner(),
        exhausted: !search.stopped.into_inner(),
        violation: search.violation.into_inner().unwrap_or_else(PoisonError::into_inner),
    }
}

impl Search<'_> {
    /// Executes steps until no thread has any left.
    fn work(&self) {
        let mut steps = 0;
        while let Some(mut open) = self.receive() {
            while let Some((from, step)) = open.pop() {
                if self.stopped.load(Ordering::Relaxed) {
                    break;
                }
                let mut state = from.state.clone();
                state.take(self.model, step);
                steps += 1;
                self.visit(state, Some((from, step)), &mut open);
                if open.len() > STEPS_TO_SHARE && self.idle.load(Ordering::Relaxed) > 0 {
                    self.share(&mut open);
                }
            }
        }
        self.steps.fetch_add(steps, Ordering::Relaxed);
    }

    /// Checks a state that has not been seen before, and queues the steps that are possible in it.
    fn visit(&self, state: State, by: Option<Open>, open: &mut Vec<Open>) {
        let digest = state.digest(self.model);
        // The shard uses the top bits, so that it is independent of the position within the hash set.
        let shard = (digest >> 96) as usize % SHARDS;
        if !lock(&self.seen[shard]).insert(digest) {
            return;
        }
        let violation = state.violation(self.model);
        let visited = Arc::new(Visited { state, by });
        if let Some(violation) = violation {
            lock(&self.violation).get_or_insert_with(|| (violation, visited.path()));
            self.stopped.store(true, Ordering::Relaxed);
        }
        if self.states.fetch_add(1, Ordering::Relaxed) + 1 >= self.states_max {
            self.stopped.store(true, Ordering::Relaxed);
        }
        open.extend(visited.state.possible(self.model).into_iter().map(|step| (visited.clone(), step)));
    }

    /// Offers the older half of `open`, which leads to the most states, to idle threads.
    fn share(&self, open: &mut Vec<Open>) {
        let mut shared = lock(&self.shared);
        if shared.open.is_empty() {
            shared.open.extend(open.drain(..open.len() / 2));
            self.changed.notify_one();
        }
    }

    /// Waits for steps that another thread has offered. Returns `None` when all threads have finished.
    fn receive(&self) -> Option<Vec<Open>> {
        let mut shared = lock(&self.shared);
        self.idle.fetch_add(1, Ordering::Relaxed);
        loop {
            if !shared.open.is_empty() {
                self.idle.fetch_sub(1, Ordering::Relaxed);
                return Some(std::mem::take(&mut shared.open));
            }
            if shared.done || self.idle.load(Ordering::Relaxed) == self.threads {
                shared.done = true;
                self.changed.notify_all();
                return None;
            }
            shared = self.changed.wait(shared).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
