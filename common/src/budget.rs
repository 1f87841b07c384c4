//! Limits the bytes in flight. Callers acquire a ticket from the budget before they allocate memory.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of bytes per semaphore permit. Bytes are counted in units because one acquisition is limited to
/// 2^32 permits.
const UNIT_BYTES: usize = 64;

/// A limit on the bytes that may be in flight at once. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    units: Arc<Semaphore>,
    limit: usize,
}

/// A reservation of bytes from a [`ByteBudget`], which is released when dropped.
#[derive(Debug)]
pub struct Ticket {
    units: OwnedSemaphorePermit,
    /// Total size of the budget, in bytes.
    limit: usize,
}

impl Ticket {
    /// Returns whether less than half of the ticket's budget is still available.
    pub fn is_of_scarce(&self) -> bool {
        self.units.semaphore().available_permits() * UNIT_BYTES < self.limit / 2
    }

    /// Shrinks the ticket to `bytes` and releases the rest. Does nothing if the ticket is already smaller.
    pub fn keep(&mut self, bytes: usize) {
        let surplus = self.units.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES));
        drop(self.units.split(surplus));
    }

    /// Adds another ticket to this one, so that both are released together. Panics if the tickets belong to
    /// different budgets.
    pub fn merge(&mut self, other: Ticket) {
        self.units.merge(other.units);
    }
}

impl ByteBudget {
    /// Creates a budget of `limit` bytes, rounded up to a multiple of 64.
    pub fn new(limit: usize) -> Self {
        let units = limit.div_ceil(UNIT_BYTES).clamp(1, Semaphore::MAX_PERMITS);
        Self { units: Arc::new(Semaphore::new(units)), limit: units * UNIT_BYTES }
    }

    /// Reserves `bytes` without waiting, or returns `None` if too few are available. A request larger than
    /// the budget reserves the whole budget.
    pub fn try_acquire(&self, bytes: usize) -> Option<Ticket> {
        let permit = self.units.clone().try_acquire_many_owned(self.units_of(bytes)).ok()?;
        Some(Ticket { units: permit, limit: self.limit })
    }

    /// Waits until `bytes` can be reserved. Waiters are served in FIFO order. Cancel-safe.
    pub async fn acquire(&self, bytes: usize) -> Ticket {
        let permit = self.units.clone().acquire_many_owned(self.units_of(bytes)).await;
        Ticket { units: permit.expect("the budget's semaphore is never closed"), limit: self.limit }
    }

    /// Returns the number of bytes that are currently reserved.
    pub fn used(&self) -> usize {
        self.limit - self.units.available_permits() * UNIT_BYTES
    }

    /// Returns the total size of the budget, in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    fn units_of(&self, bytes: usize) -> u32 {
        let units = bytes.div_ceil(UNIT_BYTES).min(self.limit / UNIT_BYTES);
        u32::try_from(units).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dropped_ticket_lets_the_next_one_in() {
        let budget = ByteBudget::new(128);
        assert!(!budget.try_acquire(64).expect("room").is_of_scarce());
        let ticket = budget.try_acquire(100).expect("room");
        assert_eq!((budget.used(), ticket.is_of_scarce()), (128, true));
        assert!(budget.try_acquire(1).is_none());
        drop(ticket);
        let all = budget.acquire(1_000_000).await;
        assert_eq!(budget.used(), budget.limit());
        drop(all);
        assert_eq!(budget.used(), 0);
    }
    #[test]
    fn a_ticket_shrinks_and_grows() {
        let budget = ByteBudget::new(1024);
        let mut ticket = budget.try_acquire(512).expect("room");
        ticket.keep(100);
        assert_eq!(budget.used(), 128);
        ticket.keep(4096);
        assert_eq!(budget.used(), 128);
        ticket.merge(budget.try_acquire(64).expect("room"));
        drop(ticket);
        assert_eq!(budget.used(), 0);
    }
}
