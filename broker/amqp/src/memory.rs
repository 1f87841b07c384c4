//! Counts the bytes of messages that queues and connections hold, for each tenant and for the broker.
//!
//! An account never waits. Its owner stops taking messages while [`Account::is_exhausted`] is true, except for a small
//! amount that keeps it working.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The memory of the process divided by this number is the limit for all tenants together.
const MEMORY_DIVISOR: u64 = 8;
/// The limit divided by this number is the share of one tenant.
const SHARES: usize = 2;

pub(crate) struct Memory {
    limit: usize,
    total: Arc<AtomicUsize>,
    tenants: Mutex<HashMap<String, Weak<AtomicUsize>>>,
}

impl Default for Memory {
    fn default() -> Self {
        let limit = usize::try_from(magnetar_common::memory::limit() / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        Memory { limit, total: Arc::default(), tenants: Mutex::default() }
    }
}

impl Memory {
    pub(crate) fn account(&self, tenant: &str) -> Account {
        let mut tenants = self.tenants.lock();
        let of_tenant = tenants.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let counter = Arc::default();
            tenants.retain(|_, counter| counter.strong_count() > 0);
            tenants.insert(tenant.to_owned(), Arc::downgrade(&counter));
            counter
        });
        Account { limit: self.limit, counters: [of_tenant, Arc::clone(&self.total)], held: 0 }
    }
}

/// The part of a tenant's memory that one queue or connection holds. Dropping it releases that part.
pub(crate) struct Account {
    limit: usize,
    /// The counters of the tenant and of the broker.
    counters: [Arc<AtomicUsize>; 2],
    held: usize,
}

impl Account {
    pub(crate) fn set(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.held, bytes));
        if change != 0 {
            self.counters.iter().for_each(|counter| _ = counter.fetch_add(change, Ordering::Relaxed));
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        let [tenant, total] = self.counters.each_ref().map(|counter| counter.load(Ordering::Relaxed));
        tenant >= self.limit / SHARES || total >= self.limit
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_that_has_used_its_share_leaves_memory_for_the_others() {
        let memory = Memory { limit: 100, ..Memory::default() };
        let [mut first, second, other] = ["a", "a", "b"].map(|tenant| memory.account(tenant));
        first.set(50);
        assert_eq!((second.is_exhausted(), other.is_exhausted()), (true, false));
        drop(first);
        assert!(!second.is_exhausted());
    }
}
