//! Defines how a bookie shows its damage to the re-replication that runs in the same process.
//!
//! The bookie implements [`LocalDamage`], and the ledger client calls it. The bookie never decides that damage is
//! repaired, because only the ledger's metadata says which entries it should have.

use futures::future::BoxFuture;
use magnetar_proto_base::ids::{EntryId, LedgerId};

/// A ledger of which a bookie may have lost entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedLedger {
    /// The id of the ledger.
    pub ledger: LedgerId,
    /// Every lost entry has a lower id than this. `None` means that any entry may be lost.
    pub end: Option<EntryId>,
    /// A number that changes whenever the bookie finds more damage in the ledger.
    pub version: u64,
}

/// The damage that one bookie knows of.
pub trait LocalDamage: Send + Sync + 'static {
    /// Returns the damaged ledgers, ordered by id.
    fn damaged_ledgers(&self) -> Vec<DamagedLedger>;

    /// Waits until the bookie has found more damage since the previous call. Cancel-safe.
    fn more_damage(&self) -> BoxFuture<'_, ()>;

    /// Returns the entries of a ledger that the bookie vouches for, in ascending order.
    fn intact_entries(&self, ledger: LedgerId) -> Vec<EntryId>;

    /// Makes the bookie forget the damage of ledgers of which it has every entry that it should have. It then
    /// reports their other entries as absent. A ledger whose version has changed stays damaged.
    fn forget_damage(&self, repaired: Vec<DamagedLedger>) -> BoxFuture<'_, ()>;
}
