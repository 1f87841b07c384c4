//! Decides which request may use more memory, which one waits, and which one is evicted. This module does no
//! IO and reads no clock.
//!
//! Each payer has an account with a fixed share of the limit, whose bytes are charged in the broker's tree of accounts. The rules are:
//!
//! 1. A request waits for the other requests of its account when that account exceeds its share.
//! 2. The oldest incomplete request of an account may exceed the share. Otherwise half-received requests
//!    could fill the account and wait for each other forever.
//! 3. When tenants together hold half of the limit, those above an equal part of that half take turns, oldest
//!    request first. Rule 4 closes connections, which makes clients resend messages, so busy but healthy
//!    tenants must not reach it.
//! 4. When all accounts together exceed the limit, a request of the largest account is evicted. Accounts
//!    without a tenant are evicted from first.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::accounts::{Accounts, Charge, Purpose};
use tokio::sync::Notify;

/// Maximum time that the oldest request of a full account may block the account's other requests before it is
/// evicted.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Time without any request completing or being removed after which requests stop taking turns. It bounds how
/// long stalled tenants can delay others.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

/// The tenant or role that a request's memory is charged to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Payer {
    /// A tenant in which the client has the permission that the request needs. A name that a client merely claims is not enough.
    Tenant(Arc<str>),
    /// A tenant's messages to topics with a publish rate limit. They can wait for a long time, and must not
    /// delay the tenant's other requests.
    Throttled(Arc<str>),
    /// The client's role, which is charged for every request that has no verified tenant.
    Principal(Arc<str>),
}

impl Payer {
    /// Returns the tenant if the client's permission in it was checked, and otherwise the client's role.
    pub fn new(permitted_tenant: Option<&str>, caller: &Caller) -> Self {
        match permitted_tenant {
            Some(tenant) => Self::Tenant(tenant.into()),
            None => Self::Principal(caller.principal().unwrap_or_default().into()),
        }
    }

    /// Returns the payer of a message to a topic of this tenant, for which the client's permission was checked.
    pub fn of_message(tenant: &str, is_throttled: bool) -> Self {
        if is_throttled { Self::Throttled(tenant.into()) } else { Self::Tenant(tenant.into()) }
    }
}

/// A callback that makes the owner of a request drop it, usually by closing the connection.
pub(super) type Evict = Arc<dyn Fn() + Send + Sync>;

/// The id of a request. Ids increase in the order in which requests began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RequestId(u64);

pub(super) struct Arrivals {
    tree: Accounts,
    limit: usize,
    share: usize,
    /// Number of bytes that are charged to all accounts together.
    used: usize,
    next_id: u64,
    /// The accounts by payer. An account exists only while it has requests.
    accounts: HashMap<Payer, Account>,
    evictions: Vec<Eviction>,
    /// The time since which requests have waited for their turn without any request arriving in full or being removed.
    turns_stalled_since: Option<Duration>,
}

struct Account {
    charge: Charge,
    /// The part of the charge that belongs to complete requests.
    complete: usize,
    requests: BTreeMap<RequestId, Request>,
    /// The request that blocks the account's other requests, and the time since which it has done so.
    blocking: Option<(RequestId, Duration)>,
    /// The notification that a waiting request may be able to continue.
    changed: Arc<Notify>,
}

impl Account {
    fn new(payer: &Payer, tree: &Accounts) -> Self {
        let owner = match payer {
            Payer::Tenant(tenant) | Payer::Throttled(tenant) => tree.of_tenant(tenant),
            Payer::Principal(role) => tree.of_role(Some(role)),
        };
        let charge = owner.charge(Purpose::Requests, 0);
        Account { charge, complete: 0, requests: BTreeMap::new(), blocking: None, changed: Arc::default() }
    }

    fn oldest_incomplete(&self) -> Option<RequestId> {
        self.requests.iter().find(|(_, request)| !request.is_complete).map(|(id, _)| *id)
    }
}

struct Request {
    bytes: usize,
    is_complete: bool,
    /// The callback that evicts the request, or `None` if the request cannot be interrupted any more.
    evict: Option<Evict>,
}

/// A request that was removed from its account. Its owner has not been notified yet.
pub(super) struct Eviction {
    pub(super) payer: Payer,
    pub(super) bytes: usize,
    pub(super) reason: &'static str,
    pub(super) evict: Option<Evict>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Growth {
    Granted,
    /// The request must wait. The caller retries when the account changes, and at `until` at the latest.
    Wait {
        until: Duration,
    },
    Evicted,
}

impl Arrivals {
    pub(super) fn new(tree: Accounts) -> Self {
        Self {
            limit: tree.limit(Purpose::Requests),
            share: tree.share(Purpose::Requests),
            tree,
            used: 0,
            next_id: 0,
            accounts: HashMap::new(),
            evictions: Vec::new(),
            turns_stalled_since: None,
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Adds an empty request to the payer's account. Returns its id and the notification of changes to that
    /// account.
    pub(super) fn begin(&mut self, payer: &Payer, evict: Evict) -> (RequestId, Arc<Notify>) {
        let id = RequestId(self.next_id);
        self.next_id += 1;
        let account = self.accounts.entry(payer.clone()).or_insert_with(|| Account::new(payer, &self.tree));
        account.requests.insert(id, Request { bytes: 0, is_complete: false, evict: Some(evict) });
        (id, Arc::clone(&account.changed))
    }

    /// Records that `bytes` of the request have arrived, and decides whether more may be read.
    pub(super) fn grow(&mut self, payer: &Payer, id: RequestId, bytes: usize, now: Duration) -> Growth {
        self.resize(payer, id, bytes);
        match self.check_share(payer, id, now) {
            Growth::Granted if !self.has_turn(payer, id) => {
                let until = *self.turns_stalled_since.get_or_insert(now) + TURN_TIMEOUT;
                if now < until { Growth::Wait { until } } else { Growth::Granted }
            }
            growth => growth,
        }
    }

    /// Returns whether the request may continue under rule 3, which makes large tenants take turns under
    /// memory pressure. Roles are exempt, because their requests are the first to be evicted.
    fn has_turn(&self, payer: &Payer, id: RequestId) -> bool {
        let half = self.limit / 2;
        if self.used <= half || matches!(payer, Payer::Principal(_)) {
            return true;
        }
        let tenants = || self.accounts.iter().filter(|(payer, _)| !matches!(payer, Payer::Principal(_)));
        let held: usize = tenants().map(|(_, account)| account.charge.bytes()).sum();
        if held <= half || self.accounts[payer].charge.bytes() <= half / tenants().count() {
            return true;
        }
        // A complete request that is not throttled is freed as soon as storage accepts it.
        let unthrottled = tenants().filter(|(payer, _)| matches!(payer, Payer::Tenant(_)));
        let being_stored: usize = unthrottled.map(|(_, account)| account.complete).sum();
        let share = self.share;
        let able = tenants().filter(|(_, account)| account.complete <= share);
        being_stored <= share && able.filter_map(|(_, account)| account.oldest_incomplete()).min() == Some(id)
    }

    fn wake_for_next_turn(&mut self) {
        if self.turns_stalled_since.take().is_some() {
            for account in self.accounts.values() {
                account.changed.notify_waiters();
            }
        }
    }

    /// Decides whether the request may continue within its account's share (rules 1 and 2), and evicts a
    /// request that has blocked the account for too long.
    fn check_share(&mut self, payer: &Payer, id: RequestId, now: Duration) -> Growth {
        let share = self.share;
        loop {
            let Some(account) =
                self.accounts.get_mut(payer).filter(|account| account.requests.contains_key(&id))
            else {
                return Growth::Evicted;
            };
            if account.charge.bytes() <= share {
                account.blocking = None;
                return Growth::Granted;
            }
            // Complete requests free their memory without reading anything, so no sender is to blame for this wait.
            if account.complete > share {
                account.blocking = None;
                return Growth::Wait { until: now + STALL_TIMEOUT };
            }
            let Some(oldest) = account.oldest_incomplete().filter(|oldest| *oldest != id) else {
                return Growth::Granted;
            };
            let since =
                account.blocking.filter(|(known, _)| *known == oldest).map_or(now, |(_, since)| since);
            account.blocking = Some((oldest, since));
            if now < since + STALL_TIMEOUT {
                return Growth::Wait { until: since + STALL_TIMEOUT };
            }
            self.evict(
                payer,
                oldest,
                "the request is arriving too slowly, and other requests are waiting for its memory",
            );
        }
    }

    /// Records that the whole request has arrived. It keeps its memory until it is removed.
    pub(super) fn complete(&mut self, payer: &Payer, id: RequestId, bytes: usize, is_evictable: bool) {
        self.resize(payer, id, bytes);
        let Some(account) = self.accounts.get_mut(payer) else { return };
        let Some(request) = account.requests.get_mut(&id).filter(|request| !request.is_complete) else {
            return;
        };
        request.is_complete = true;
        request.evict.take_if(|_| !is_evictable);
        account.complete += request.bytes;
        account.changed.notify_waiters();
        self.wake_for_next_turn();
    }

    /// Frees the memory of a request. Does nothing if the request was evicted.
    pub(super) fn remove(&mut self, payer: &Payer, id: RequestId) {
        self.take(payer, id);
    }

    pub(super) fn take_evictions(&mut self) -> Vec<Eviction> {
        std::mem::take(&mut self.evictions)
    }

    fn resize(&mut self, payer: &Payer, id: RequestId, bytes: usize) {
        let Some(account) = self.accounts.get_mut(payer) else { return };
        let Some(request) = account.requests.get_mut(&id).filter(|request| !request.is_complete) else {
            return;
        };
        let added = bytes.saturating_sub(request.bytes);
        request.bytes += added;
        account.charge.add(added);
        self.used += added;
        // A single account is bounded by its share. It may hold a request that is larger than the whole limit.
        while self.used > self.limit
            && self.accounts.len() > 1
            && let Some((payer, id)) = self.victim()
        {
            self.evict(
                &payer,
                id,
                "the broker's request memory is full, and this tenant or role holds the most",
            );
        }
    }

    fn victim(&self) -> Option<(Payer, RequestId)> {
        let candidates = self.accounts.iter().flat_map(|(payer, account)| {
            let has_no_tenant = matches!(payer, Payer::Principal(_));
            let evictable = account.requests.iter().filter(|(_, request)| request.evict.is_some());
            evictable.map(move |(id, request)| {
                ((has_no_tenant, account.charge.bytes(), request.bytes, *id), payer)
            })
        });
        candidates.max_by_key(|(rank, _)| *rank).map(|((.., id), payer)| (payer.clone(), id))
    }

    fn evict(&mut self, payer: &Payer, id: RequestId, reason: &'static str) {
        if let Some(Request { bytes, evict, .. }) = self.take(payer, id) {
            self.evictions.push(Eviction { payer: payer.clone(), bytes, reason, evict });
        }
    }

    fn take(&mut self, payer: &Payer, id: RequestId) -> Option<Request> {
        let account = self.accounts.get_mut(payer)?;
        let request = account.requests.remove(&id)?;
        self.used -= request.bytes;
        account.charge.subtract(request.bytes);
        if request.is_complete {
            account.complete -= request.bytes;
        }
        account.changed.notify_waiters();
        if account.requests.is_empty() {
            self.accounts.remove(payer);
        }
        self.wake_for_next_turn();
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SHARE: usize = 100;
    const SHARES: usize = 4;
    const START: Duration = Duration::ZERO;
    const WAIT: Growth = Growth::Wait { until: STALL_TIMEOUT };

    fn accounts() -> Arrivals {
        Arrivals::new(Accounts::new(16 * SHARE))
    }

    fn tenant(name: &str) -> Payer {
        Payer::Tenant(name.into())
    }

    fn receive(accounts: &mut Arrivals, payer: &Payer, bytes: usize) -> (RequestId, Growth) {
        let (id, _) = accounts.begin(payer, Arc::new(|| ()));
        (id, accounts.grow(payer, id, bytes, START))
    }

    fn evicted(accounts: &mut Arrivals) -> Vec<(Payer, usize)> {
        accounts.take_evictions().into_iter().map(|eviction| (eviction.payer, eviction.bytes)).collect()
    }

    #[test]
    fn a_full_account_delays_only_its_own_newer_requests() {
        let mut accounts = accounts();
        let full = tenant("full");
        let (oldest, _) = receive(&mut accounts, &full, SHARE);
        let (newer, growth) = receive(&mut accounts, &full, 1);
        assert_eq!(growth, WAIT);
        assert_eq!(receive(&mut accounts, &tenant("other"), SHARE).1, Growth::Granted);
        assert_eq!(accounts.grow(&full, oldest, 2 * SHARE, START), Growth::Granted);
        accounts.remove(&full, oldest);
        assert_eq!(accounts.grow(&full, newer, 1, START), Growth::Granted);
    }

    #[test]
    fn complete_requests_count_until_they_are_handled_and_are_not_taken_for_stalled() {
        let mut accounts = accounts();
        let throttled = tenant("throttled");
        let (first, _) = receive(&mut accounts, &throttled, 1);
        accounts.complete(&throttled, first, SHARE + 1, true);
        let (second, growth) = receive(&mut accounts, &throttled, 1);
        assert_eq!(growth, WAIT);
        assert!(matches!(accounts.grow(&throttled, second, 1, 10 * STALL_TIMEOUT), Growth::Wait { .. }));
        assert_eq!(evicted(&mut accounts), []);
    }

    #[test]
    fn a_stalled_request_is_evicted_only_after_others_have_waited_for_it() {
        let mut accounts = accounts();
        let payer = tenant("a");
        let (stalled, _) = receive(&mut accounts, &payer, SHARE);
        let (waiting, _) = accounts.begin(&payer, Arc::new(|| ()));
        let until = 11 * STALL_TIMEOUT;
        assert_eq!(accounts.grow(&payer, waiting, 1, 10 * STALL_TIMEOUT), Growth::Wait { until });
        assert_eq!(accounts.grow(&payer, waiting, 1, until), Growth::Granted);
        assert_eq!(evicted(&mut accounts), [(payer.clone(), SHARE)]);
        assert_eq!(accounts.grow(&payer, stalled, SHARE, until), Growth::Evicted);
    }

    #[test]
    fn at_the_limit_clients_without_a_tenant_are_evicted_first_and_then_the_largest_account() {
        let mut accounts = accounts();
        let role = Payer::Principal("role".into());
        let large = tenant("large");
        let small = tenant("small");
        receive(&mut accounts, &role, 10);
        receive(&mut accounts, &large, SHARES * SHARE - 10);
        let (id, growth) = receive(&mut accounts, &small, 10);
        assert_eq!((growth, evicted(&mut accounts)), (Growth::Granted, vec![(role, 10)]));
        assert_eq!(accounts.grow(&small, id, 11, START), Growth::Granted);
        assert_eq!(evicted(&mut accounts), [(large, SHARES * SHARE - 10)]);
    }

    #[test]
    fn a_request_larger_than_the_limit_is_received_if_no_other_account_needs_memory() {
        assert_eq!(receive(&mut accounts(), &tenant("a"), 10 * SHARES * SHARE).1, Growth::Granted);
    }

    #[test]
    fn stalled_tenants_delay_a_large_request_of_another_only_until_the_turn_timeout() {
        let mut accounts = accounts();
        receive(&mut accounts, &tenant("a"), SHARE);
        receive(&mut accounts, &tenant("b"), SHARE);
        let other = tenant("other");
        let (id, growth) = receive(&mut accounts, &other, SHARE / 2);
        assert_eq!(growth, Growth::Granted);
        assert_eq!(accounts.grow(&other, id, SHARE, START), Growth::Wait { until: TURN_TIMEOUT });
        assert_eq!(accounts.grow(&other, id, SHARE, TURN_TIMEOUT), Growth::Granted);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// The requests together are many times the limit. Storage handles one complete request in every
        /// `slowness` rounds.
        #[test]
        fn healthy_tenants_wait_and_are_never_evicted(tenants in 2..30_usize, slowness in 1..200_usize) {
            const SIZE: usize = 5_000;
            const STEP: usize = 50;
            let mut accounts = Arrivals::new(Accounts::new(256_000));
            let mut open = Vec::new();
            for number in 0..4 * tenants {
                let payer = tenant(&(number % tenants).to_string());
                open.push((accounts.begin(&payer, Arc::new(|| ())).0, payer, 0));
            }
            let mut complete = std::collections::VecDeque::new();
            for round in 1..100_000 {
                open.retain_mut(|(id, payer, arrived)| {
                    if accounts.grow(payer, *id, *arrived, START) == Growth::Granted {
                        *arrived += STEP;
                    }
                    if *arrived == SIZE {
                        accounts.complete(payer, *id, SIZE, true);
                        complete.push_back((*id, payer.clone()));
                    }
                    *arrived < SIZE
                });
                if round % slowness == 0 && let Some((id, payer)) = complete.pop_front() {
                    accounts.remove(&payer, id);
                }
                prop_assert_eq!(evicted(&mut accounts), []);
                if open.is_empty() {
                    break;
                }
            }
            prop_assert!(open.is_empty());
        }
    }

    proptest! {
        /// The clock does not advance in this test, so the stall timeout cannot hide a deadlock.
        #[test]
        fn senders_that_keep_sending_never_deadlock(
            requests in prop::collection::vec((0..6_u8, 1..3 * SHARE, 1..40_usize), 1..40),
        ) {
            let mut accounts = accounts();
            let mut open = Vec::new();
            for (payer, size, step) in requests {
                let payer = tenant(&payer.to_string());
                let (id, _) = accounts.begin(&payer, Arc::new(|| ()));
                open.push((payer, id, size, step, 0));
            }
            while !open.is_empty() {
                let mut has_progress = false;
                open.retain_mut(|(payer, id, size, step, arrived)| {
                    let growth = accounts.grow(payer, *id, *arrived, START);
                    assert!(accounts.used() <= accounts.limit || accounts.accounts.len() == 1);
                    if matches!(growth, Growth::Wait { .. }) {
                        return true;
                    }
                    has_progress = true;
                    *arrived += *step;
                    let is_open = growth == Growth::Granted && *arrived < *size;
                    if !is_open {
                        accounts.complete(payer, *id, *size, true);
                        accounts.remove(payer, *id);
                    }
                    is_open
                });
                prop_assert!(has_progress || !accounts.take_evictions().is_empty());
            }
            prop_assert_eq!((accounts.used(), accounts.accounts.len()), (0, 0));
        }
    }
}
