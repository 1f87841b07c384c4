//! Counts what clients make a broker keep, in one tree: the process, each tenant or role, and each purpose.
//!
//! Topics, sessions, coordinators and protocol handlers hold a [`Charge`] for memory and a [`Count`] for objects, and
//! dropping it releases the amount. An account only counts and answers. It must never know what its callers do at a
//! limit, which may be to wait, to refuse or to disconnect.

mod large;
mod limits;
mod pools;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use magnetar_common::budget::ByteBudget;
use parking_lot::{Mutex, RwLock};

use self::large::LargeReads;
pub use self::large::{LARGE_MESSAGE_BYTES, ReadTurn};
pub use self::limits::{Limit, Limits};
pub use self::pools::Purpose;
use self::pools::{Level, Pools};

/// The owner of an account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    /// A tenant in which the client has a permission. A name that a client merely claims is not enough.
    Tenant(Arc<str>),
    /// A client's role, which pays until a permission has been checked. It is empty without authentication.
    Role(Arc<str>),
}

/// The accounts of one broker. Clones share them.
#[derive(Clone)]
pub struct Accounts(Arc<Root>);

struct Root {
    pools: Pools,
    /// An account exists while anything refers to it.
    accounts: Mutex<HashMap<Owner, Weak<Node>>>,
    limits: RwLock<Limits>,
    large_reads: ByteBudget,
}

/// The account of one tenant or role. Clones share it.
#[derive(Clone)]
pub struct Account(Arc<Node>);

struct Node {
    root: Arc<Root>,
    owner: Owner,
    held: [AtomicUsize; Purpose::ALL.len()],
    total: Level,
    counts: [AtomicU64; Limit::ALL.len()],
    /// The queue of the tasks that wait to continue costly work.
    turns: tokio::sync::Mutex<()>,
    large_reads: LargeReads,
}

/// Memory that is charged to an account until the value is dropped.
pub struct Charge {
    account: Account,
    purpose: Purpose,
    bytes: usize,
}

/// A number of objects that count against a tenant's limit until the value is dropped.
pub struct Count {
    account: Account,
    limit: Limit,
    number: u64,
}

/// The reason why an account cannot take more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    #[error(
        "{owner} has used its share of the broker's memory for {}; free some, or give the brokers more memory",
        purpose.description()
    )]
    Memory { owner: Owner, purpose: Purpose },
    #[error("{owner} may have at most {max} {}; an operator can raise {}", limit.description(), limit.setting())]
    Limit { owner: Owner, limit: Limit, max: u64 },
}

impl Accounts {
    /// Creates the accounts of a process that may use `memory_bytes`.
    pub fn new(memory_bytes: usize) -> Self {
        let pools = Pools::new(memory_bytes);
        let large_reads = LargeReads::budget_of_process(memory_bytes);
        Accounts(Arc::new(Root { pools, accounts: Mutex::default(), limits: RwLock::default(), large_reads }))
    }

    pub fn of_tenant(&self, tenant: &str) -> Account {
        self.of(Owner::Tenant(tenant.into()))
    }

    /// Returns the account of the tenant of the topic `domain://tenant/…`.
    pub fn of_topic(&self, topic: &str) -> Account {
        self.of_tenant(topic.split('/').nth(2).unwrap_or_default())
    }

    pub fn of_role(&self, role: Option<&str>) -> Account {
        self.of(Owner::Role(role.unwrap_or_default().into()))
    }

    fn of(&self, owner: Owner) -> Account {
        let mut accounts = self.0.accounts.lock();
        if let Some(node) = accounts.get(&owner).and_then(Weak::upgrade) {
            return Account(node);
        }
        let node = Arc::new(Node {
            root: Arc::clone(&self.0),
            owner: owner.clone(),
            held: Default::default(),
            total: self.0.pools.new_total(),
            counts: Default::default(),
            turns: Default::default(),
            large_reads: LargeReads::new(&self.0.large_reads),
        });
        accounts.insert(owner, Arc::downgrade(&node));
        Account(node)
    }

    /// Returns the accounts that are in use, ordered by their owners.
    pub fn all(&self) -> Vec<Account> {
        let mut all = Vec::from_iter(self.0.accounts.lock().values().filter_map(Weak::upgrade).map(Account));
        all.sort_unstable_by(|one, other| one.owner().cmp(other.owner()));
        all
    }

    /// Returns the bytes that all accounts hold for a purpose.
    pub fn held(&self, purpose: Purpose) -> usize {
        self.all().iter().map(|account| account.held(purpose)).sum()
    }

    /// Returns the bytes that all accounts together may hold for a purpose.
    pub fn limit(&self, purpose: Purpose) -> usize {
        self.0.pools.limit(purpose)
    }

    /// Returns the bytes that one account may hold for a purpose.
    pub fn share(&self, purpose: Purpose) -> usize {
        self.0.pools.share(purpose)
    }

    /// Returns whether the accounts together have used up the memory for a purpose.
    pub fn is_full(&self, purpose: Purpose) -> bool {
        self.0.pools.is_full(purpose)
    }

    /// Returns true only if the memory for a purpose is scarce for no account. This is cheaper than finding an account.
    pub fn is_plentiful(&self, purpose: Purpose) -> bool {
        self.0.pools.is_plentiful(purpose)
    }

    pub fn change_limits(&self, change: impl FnOnce(&mut Limits)) {
        change(&mut self.0.limits.write());
    }
}

impl Default for Accounts {
    /// Creates accounts for the memory that the process may use.
    fn default() -> Self {
        Accounts::new(usize::try_from(magnetar_common::memory::limit()).unwrap_or(usize::MAX))
    }
}

impl Account {
    pub fn owner(&self) -> &Owner {
        &self.0.owner
    }

    pub fn held(&self, purpose: Purpose) -> usize {
        self.0.held[purpose as usize].load(Ordering::SeqCst)
    }

    /// Charges memory that is in use already, whatever the account holds.
    pub fn charge(&self, purpose: Purpose, bytes: usize) -> Charge {
        let mut charge = Charge { account: self.clone(), purpose, bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Charges memory if it fits into the account's share and into the process.
    pub fn try_charge(&self, purpose: Purpose, bytes: usize) -> Result<Charge, Refused> {
        self.check_memory(purpose, bytes)?;
        Ok(self.charge(purpose, bytes))
    }

    /// Works like [`Self::try_charge`], but lets the account exceed its share by `allowance`.
    pub fn try_charge_beyond(
        &self,
        purpose: Purpose,
        bytes: usize,
        allowance: usize,
    ) -> Result<Charge, Refused> {
        self.check_held(purpose, self.held(purpose).saturating_add(bytes).saturating_sub(allowance))?;
        Ok(self.charge(purpose, bytes))
    }

    /// Fails unless `bytes` more fit into the account's share and into the process.
    pub fn check_memory(&self, purpose: Purpose, bytes: usize) -> Result<(), Refused> {
        self.check_held(purpose, self.held(purpose).saturating_add(bytes))
    }

    fn check_held(&self, purpose: Purpose, held: usize) -> Result<(), Refused> {
        if self.0.root.pools.is_exhausted(purpose, held, &self.0.total) {
            return Err(Refused::Memory { owner: self.owner().clone(), purpose });
        }
        Ok(())
    }

    /// Returns whether half of the account's share, or most of the memory of all accounts, is in use. Buffers should then be
    /// small.
    pub fn is_scarce(&self, purpose: Purpose) -> bool {
        self.0.root.pools.is_scarce(purpose, self.held(purpose), &self.0.total)
    }

    /// Returns whether the account must take no more memory for a purpose.
    pub fn is_exhausted(&self, purpose: Purpose) -> bool {
        self.0.root.pools.is_exhausted(purpose, self.held(purpose), &self.0.total)
    }

    /// Waits until the account is not exhausted. Cancel-safe.
    pub async fn wait_for_room(&self, purpose: Purpose) {
        while self.is_exhausted(purpose) {
            let freed = self.0.root.pools.freed();
            // The future sees every notification from its creation on.
            if self.is_exhausted(purpose) {
                freed.await;
            }
        }
    }

    /// Lets other tasks run. Costly work calls this after each slice. However many of an account's tasks wait here, only
    /// one continues in each round of the scheduler. Cancel-safe.
    pub async fn next_turn(&self) {
        let _first_in_queue = self.0.turns.lock().await;
        tokio::task::yield_now().await;
    }

    pub fn counted(&self, limit: Limit) -> u64 {
        self.0.counts[limit as usize].load(Ordering::SeqCst)
    }

    /// Counts objects that exist already, whatever the limit is.
    pub fn count(&self, limit: Limit, number: u64) -> Count {
        let mut count = Count { account: self.clone(), limit, number: 0 };
        count.set(number);
        count
    }

    /// Counts new objects if the limit allows them.
    pub fn try_count(&self, limit: Limit, number: u64) -> Result<Count, Refused> {
        self.try_count_beyond(limit, number, 0)
    }

    /// Works like [`Self::try_count`], but lets the account exceed the limit by `allowance`.
    pub fn try_count_beyond(&self, limit: Limit, number: u64, allowance: u64) -> Result<Count, Refused> {
        // The objects are counted first, so that concurrent callers cannot exceed the limit together.
        let count = self.count(limit, number);
        self.check_total(limit, self.counted(limit).saturating_sub(allowance))?;
        Ok(count)
    }

    /// Fails unless the limit allows `number` more objects.
    pub fn check_count(&self, limit: Limit, number: u64) -> Result<(), Refused> {
        self.check_total(limit, self.counted(limit).saturating_add(number))
    }

    /// Returns the number of objects that the limit allows in all.
    pub fn count_max(&self, limit: Limit) -> u64 {
        self.0.root.limits.read().of(self.owner(), limit)
    }

    fn check_total(&self, limit: Limit, total: u64) -> Result<(), Refused> {
        let max = self.count_max(limit);
        if total > max {
            return Err(Refused::Limit { owner: self.owner().clone(), limit, max });
        }
        Ok(())
    }
}

impl Charge {
    pub fn account(&self) -> &Account {
        &self.account
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the charged amount, whatever the account holds.
    pub fn set(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        let change = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        let node = &self.account.0;
        let before = node.held[self.purpose as usize].fetch_add(change, Ordering::SeqCst);
        node.root.pools.on_change(self.purpose, before, before.wrapping_add(change), &node.total);
    }

    pub fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    pub fn subtract(&mut self, bytes: usize) {
        self.set(self.bytes.checked_sub(bytes).expect("only charged memory is released"));
    }

    /// See [`Account::is_scarce`].
    pub fn is_scarce(&self) -> bool {
        self.account.is_scarce(self.purpose)
    }

    /// See [`Account::is_exhausted`].
    pub fn is_exhausted(&self) -> bool {
        self.account.is_exhausted(self.purpose)
    }
}

impl Count {
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Changes the number, whatever the limit is.
    pub fn set(&mut self, number: u64) {
        let change = number.wrapping_sub(self.number);
        self.number = number;
        self.account.0.counts[self.limit as usize].fetch_add(change, Ordering::SeqCst);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let mut accounts = self.root.accounts.lock();
        // The owner may have a new account already.
        if accounts.get(&self.owner).is_some_and(|node| node.strong_count() == 0) {
            accounts.remove(&self.owner);
        }
    }
}

impl fmt::Debug for Charge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of {} for {}", self.bytes, self.purpose.name(), self.account.owner())
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Tenant(name) => write!(f, "tenant {name}"),
            Owner::Role(name) if name.is_empty() => write!(f, "the anonymous role"),
            Owner::Role(name) => write!(f, "role {name:?}"),
        }
    }
}
