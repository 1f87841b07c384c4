//! Limits the bytes in flight. Callers acquire a ticket from the budget before they allocate memory.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Number of bytes per semaphore permit. Bytes are counted in units because one acquisition is limited to
/// 2^32 permits.
const UNIT_BYTES: usize = 64;

/// Maximum size of a prepayment. One slow message holds this much, as it also holds the buffer in which it arrived.
const PREPAYMENT_BYTES_MAX: usize = 64 << 10;

/// A limit on the bytes that may be in flight at once. Clones share the same budget.
#[derive(Clone, Debug)]
pub struct ByteBudget {
    units: Arc<Semaphore>,
    limit: usize,
}

/// A reservation of bytes from a [`ByteBudget`], which is released when dropped.
#[derive(Debug)]
pub struct Ticket(Reservation);

#[derive(Debug)]
enum Reservation {
    Own(Units),
    /// A part of a [`Prepayment`], which is released when all its parts have been dropped.
    Part(Arc<Units>),
}

#[derive(Debug)]
struct Units {
    permit: OwnedSemaphorePermit,
    /// Total size of the budget, in bytes.
    limit: usize,
}

impl Units {
    fn is_budget_low(&self) -> bool {
        self.permit.semaphore().available_permits() * UNIT_BYTES < self.limit / 2
    }
}

impl Ticket {
    /// Returns whether less than half of the ticket's budget is still available.
    pub fn is_budget_low(&self) -> bool {
        match &self.0 {
            Reservation::Own(units) => units.is_budget_low(),
            Reservation::Part(units) => units.is_budget_low(),
        }
    }

    /// Shrinks the ticket to `bytes` and releases the rest. Does nothing if the ticket is already smaller.
    pub fn keep(&mut self, bytes: usize) {
        if let Reservation::Own(Units { permit, .. }) = &mut self.0 {
            let surplus = permit.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES));
            drop(permit.split(surplus));
        }
    }

    /// Adds another ticket to this one, so that both are released together. Panics if the tickets belong to
    /// different budgets.
    pub fn merge(&mut self, other: Ticket) {
        let (Reservation::Own(own), Reservation::Own(other)) = (&mut self.0, other.0) else {
            panic!("a part of a prepayment cannot be merged");
        };
        own.permit.merge(other.permit);
    }
}

/// One reservation for several small messages that have arrived together. All threads share a budget, so reserving for
/// each message would make them wait for each other.
#[derive(Debug, Default)]
pub struct Prepayment {
    units: Option<Arc<Units>>,
    bytes_left: usize,
}

impl Prepayment {
    /// Returns a ticket for a message of `bytes` that `following` similar ones are known to follow. Returns `None` if a
    /// prepayment is not worthwhile or the budget is scarce. The caller must always pass the same budget.
    pub fn take(&mut self, budget: &ByteBudget, bytes: usize, following: usize) -> Option<Ticket> {
        if bytes > self.bytes_left {
            self.end();
            let total = bytes.saturating_mul(following.saturating_add(1)).min(PREPAYMENT_BYTES_MAX);
            if total / 2 < bytes || budget.used() + total > budget.limit / 2 {
                return None;
            }
            self.units = Some(Arc::new(budget.try_units(total)?));
            self.bytes_left = total;
        }
        self.bytes_left -= bytes;
        Some(Ticket(Reservation::Part(Arc::clone(self.units.as_ref()?))))
    }

    /// Gives up the rest of the reservation, which is released together with the tickets that were taken.
    pub fn end(&mut self) {
        *self = Prepayment::default();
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
        Some(Ticket(Reservation::Own(self.try_units(bytes)?)))
    }

    fn try_units(&self, bytes: usize) -> Option<Units> {
        let permit = self.units.clone().try_acquire_many_owned(self.units_of(bytes)).ok()?;
        Some(Units { permit, limit: self.limit })
    }

    /// Waits until `bytes` can be reserved. Waiters are served in FIFO order. Cancel-safe.
    pub async fn acquire(&self, bytes: usize) -> Ticket {
        let permit = self.units.clone().acquire_many_owned(self.units_of(bytes)).await;
        let permit = permit.expect("the budget's semaphore is never closed");
        Ticket(Reservation::Own(Units { permit, limit: self.limit }))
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
        assert!(!budget.try_acquire(64).expect("room").is_budget_low());
        let ticket = budget.try_acquire(100).expect("room");
        assert_eq!((budget.used(), ticket.is_budget_low()), (128, true));
        assert!(budget.try_acquire(1).is_none());
        drop(ticket);
        let all = budget.acquire(1_000_000).await;
        assert_eq!(budget.used(), budget.limit());
        drop(all);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_prepayment_covers_its_tickets_until_the_last_one_is_dropped() {
        let budget = ByteBudget::new(4096);
        let mut prepayment = Prepayment::default();
        assert!(prepayment.take(&budget, 256, 0).is_none(), "a single message pays for itself");
        let mut tickets = Vec::new();
        for following in [3, 2, 1, 0] {
            tickets.push(prepayment.take(&budget, 256, following).expect("a part"));
            assert_eq!(budget.used(), 1024);
        }
        assert!(prepayment.take(&budget, 256, 7).is_none(), "half of the budget is left to single messages");
        tickets.truncate(1);
        assert_eq!(budget.used(), 1024);
        tickets.clear();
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
