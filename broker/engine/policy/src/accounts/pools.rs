//! Divides the memory of the process among the purposes, and decides when an account has had enough.
//!
//! An account counts in a pool with one share at most, and in the process with half of the memory at most, so a single
//! account can fill neither. While one of these levels is full, each account still has a small guaranteed amount.
//! Messages that are larger than this guarantee share the pool's overdraft instead.

use std::sync::atomic::{AtomicIsize, Ordering};

use magnetar_common::memory::COMFORTABLE_BYTES;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The memory that an account may hold for each purpose although the others have used up the pool.
const GUARANTEED_BYTES: usize = 256 << 10;

/// The use of charged memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Large requests, from their first bytes until they are handled.
    Requests,
    /// Messages and responses that wait for a client to read them.
    Responses,
    /// Messages that a queue holds, or that are on their way to one.
    Queues,
    /// Entries that were converted for the readers of another protocol.
    Conversions,
    /// Very large converted entries. They have their own pool, so that they do not stop ordinary conversions.
    LargeConversions,
    /// The copies of stored records, such as exchanges, queues and bindings.
    Definitions,
    /// Producers, consumers, channels, group members and requests in progress.
    Clients,
    /// Consumer groups with their offsets, at their coordinator.
    Groups,
    /// Open transactions and transactional ids, at their coordinator.
    Transactions,
    /// Loaded topics and their subscriptions, without their messages.
    Topics,
    /// The statistics and the maintenance times of the topics that a broker owns and has not loaded.
    UnloadedTopics,
    /// The keys and buffers of running compactions.
    Compactions,
}

impl Purpose {
    pub const ALL: [Purpose; 12] = [
        Purpose::Requests,
        Purpose::Responses,
        Purpose::Queues,
        Purpose::Conversions,
        Purpose::LargeConversions,
        Purpose::Definitions,
        Purpose::Clients,
        Purpose::Groups,
        Purpose::Transactions,
        Purpose::Topics,
        Purpose::UnloadedTopics,
        Purpose::Compactions,
    ];

    /// Returns the name for metrics.
    pub fn name(self) -> &'static str {
        match self {
            Purpose::Requests => "requests",
            Purpose::Responses => "responses",
            Purpose::Queues => "queues",
            Purpose::Conversions => "conversions",
            Purpose::LargeConversions => "large_conversions",
            Purpose::Definitions => "definitions",
            Purpose::Clients => "clients",
            Purpose::Groups => "groups",
            Purpose::Transactions => "transactions",
            Purpose::Topics => "topics",
            Purpose::UnloadedTopics => "unloaded_topics",
            Purpose::Compactions => "compactions",
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Purpose::Requests => "large requests",
            Purpose::Responses => "unread responses",
            Purpose::Queues => "the messages of queues",
            Purpose::Conversions | Purpose::LargeConversions => "converted messages",
            Purpose::Definitions => "exchanges, queues, bindings and group settings",
            Purpose::Clients => "producers, consumers, channels and requests in progress",
            Purpose::Groups => "consumer groups",
            Purpose::Transactions => "transactions",
            Purpose::Topics => "loaded topics and subscriptions",
            Purpose::UnloadedTopics => "the statistics of unloaded topics",
            Purpose::Compactions => "compactions",
        }
    }

    /// Returns whether the memory counts against the limit of the process. Topics do not, because they may use nearly
    /// all the memory of a large broker.
    fn counts_in_process(self) -> bool {
        self != Purpose::Topics
    }
}

/// An amount of memory with its limit.
pub(super) struct Level {
    limit: usize,
    /// The amount is briefly negative if one thread's release overtakes another thread's charge.
    used: AtomicIsize,
}

impl Level {
    fn new(limit: usize) -> Self {
        Level { limit, used: AtomicIsize::new(0) }
    }

    fn used(&self) -> usize {
        usize::try_from(self.used.load(Ordering::SeqCst)).unwrap_or(0)
    }

    fn is_full(&self) -> bool {
        self.used() >= self.limit
    }

    /// Returns the amount up to which accounts within their guarantee may add messages that are larger than it.
    fn overdraft_end(&self) -> usize {
        self.limit.saturating_add(self.limit / 4)
    }

    /// Returns the part of the change that lies below the limit, and whether the amount has fallen below the limit or
    /// the end of the overdraft.
    fn add(&self, change: isize) -> (isize, bool) {
        let before = self.used.fetch_add(change, Ordering::SeqCst);
        let after = before + change;
        let limit = isize::try_from(self.limit).unwrap_or(isize::MAX);
        let overdraft_end = isize::try_from(self.overdraft_end()).unwrap_or(isize::MAX);
        let has_fallen_below = |bytes: isize| before >= bytes && after < bytes;
        (after.min(limit) - before.min(limit), has_fallen_below(limit) || has_fallen_below(overdraft_end))
    }
}

struct Pool {
    share: usize,
    guaranteed: usize,
    level: Level,
}

impl Pool {
    fn new(purpose: Purpose, memory: usize) -> Self {
        let comfortable = memory.min(usize::try_from(COMFORTABLE_BYTES).unwrap_or(usize::MAX));
        let (share, shares) = match purpose {
            Purpose::Requests => (memory / 16, 4),
            Purpose::Responses
            | Purpose::Queues
            | Purpose::Definitions
            | Purpose::Groups
            | Purpose::UnloadedTopics => (memory / 8, 2),
            Purpose::Conversions => (comfortable / 32, 4),
            Purpose::LargeConversions => (comfortable / 128, 4),
            Purpose::Clients => (memory / 5, 2),
            // A broker runs two compactions at a time, each in half a share, so all accounts together hold one share.
            Purpose::Compactions => (memory / 3, 2),
            Purpose::Transactions => (comfortable / 16, 2),
            // The broker's caches and buffers grow into an eighth of the further memory.
            Purpose::Topics => ((memory / 2).max((memory - comfortable) / 8 * 7), 2),
        };
        let share = share.max(1);
        let guaranteed = if purpose == Purpose::LargeConversions { 0 } else { GUARANTEED_BYTES };
        Pool { share, guaranteed, level: Level::new(share.saturating_mul(shares)) }
    }
}

pub(super) struct Pools {
    pools: [Pool; Purpose::ALL.len()],
    /// The pools together may use three quarters of the memory. The rest is for caches and for the program.
    process: Level,
    /// The memory that one account may hold for all purposes together.
    account_bytes_max: usize,
    freed: Notify,
}

impl Pools {
    pub(super) fn new(memory: usize) -> Self {
        let pools = Purpose::ALL.map(|purpose| Pool::new(purpose, memory));
        Pools {
            pools,
            process: Level::new(memory / 4 * 3),
            account_bytes_max: memory / 2,
            freed: Notify::new(),
        }
    }

    /// Returns an empty total for a new account.
    pub(super) fn new_total(&self) -> Level {
        Level::new(self.account_bytes_max)
    }

    pub(super) fn share(&self, purpose: Purpose) -> usize {
        self.pools[purpose as usize].share
    }

    pub(super) fn limit(&self, purpose: Purpose) -> usize {
        self.pools[purpose as usize].level.limit
    }

    pub(super) fn is_full(&self, purpose: Purpose) -> bool {
        self.pools[purpose as usize].level.is_full() || self.process.is_full()
    }

    /// Returns whether an account that holds `held` bytes for a purpose, and `total` for all, must take no more.
    pub(super) fn is_exhausted(&self, purpose: Purpose, held: usize, total: &Level) -> bool {
        let pool = &self.pools[purpose as usize];
        held >= pool.share || (held >= pool.guaranteed && (self.is_full(purpose) || total.is_full()))
    }

    /// Returns whether an account that is not exhausted may add a message of `bytes`.
    pub(super) fn admits(&self, purpose: Purpose, bytes: usize) -> bool {
        let pool = &self.pools[purpose as usize];
        bytes <= pool.guaranteed || pool.level.used() < pool.level.overdraft_end()
    }

    pub(super) fn is_scarce(&self, purpose: Purpose, held: usize, total: &Level) -> bool {
        let pool = &self.pools[purpose as usize];
        if held >= pool.share / 2 {
            return true;
        }
        let is_crowded = || pool.level.used() >= pool.level.limit / 4 * 3 || self.process.is_full();
        held >= pool.guaranteed && (total.is_full() || is_crowded())
    }

    pub(super) fn is_plentiful(&self, purpose: Purpose) -> bool {
        let pool = &self.pools[purpose as usize];
        pool.level.used() < pool.share / 2 && self.process.used() < self.account_bytes_max
    }

    /// Resolves when an exhausted account may have got room after this call.
    pub(super) fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }

    /// Records that an account holds `after` bytes instead of `before`.
    pub(super) fn on_change(&self, purpose: Purpose, before: usize, after: usize, total: &Level) {
        let pool = &self.pools[purpose as usize];
        let change = after.min(pool.share).wrapping_sub(before.min(pool.share)).cast_signed();
        let (_, mut has_opened) = pool.level.add(change);
        if purpose.counts_in_process() {
            let (counted, has_account_opened) = total.add(change);
            let (_, has_process_opened) = self.process.add(counted);
            has_opened |= has_account_opened || has_process_opened;
        }
        let has_fallen_below = |bytes: usize| before >= bytes && after < bytes;
        if has_opened
            || has_fallen_below(pool.share)
            || (has_fallen_below(pool.guaranteed) && (self.is_full(purpose) || total.is_full()))
        {
            self.freed.notify_waiters();
        }
    }
}
