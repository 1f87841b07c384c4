//! Model-checks the core of the ledger protocol. It explores every schedule of a writer, recoveries and
//! bookies, within bounds small enough to visit all states. The state machines and metadata rules are those
//! of production. A state consists of their values and the messages in flight.
//!
//! **Why not stateright:** its actors would be a second implementation of the protocol. The rest of it is a
//! depth-first search with a set of digests, which is the hundred lines of `explore`.
//!
//! **Simplifications.** Bookies never lose data and respond at once, so a response is delivered together with
//! its request. A request that timed out may still arrive at any later time, or never. The number of timeouts
//! is bounded. A metadata update is one step, which is equivalent to compare-and-set followed by a reread
//! after an unknown outcome.
//!
//! **Symmetry.** States that differ only in names are visited once. Recoveries are always interchangeable.
//! Bookies are interchangeable if all of them are in the ensemble and each receives every entry. Then slot
//! and bookie coincide, no bookie is ever replaced, and the state machines use slots only as members of sets
//! whose sizes they compare. Renaming therefore maps every schedule of a state to a schedule of the renamed
//! state, and no invariant mentions a name.

mod digest;
mod explore;
#[cfg(test)]
mod renaming;
mod state;
mod steps;

pub use explore::{Explored, explore};

use super::defect::Defect;

/// Maximum number of bookies in a model.
const BOOKIES_MAX: usize = 6;
const ENTRIES_MAX: usize = 6;
/// Maximum number of clients: the writer and the recoveries.
const CLIENTS_MAX: usize = 4;

/// The bounds within which every state is visited.
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// Ensemble size, write quorum and ack quorum.
    pub sizes: (u32, u32, u32),
    /// Number of bookies. Must be at least the ensemble size.
    pub bookies: usize,
    /// Number of entries that the writer appends.
    pub entries: u64,
    /// Maximum number of unconfirmed entries.
    pub pipeline: u64,
    /// Number of concurrent recoveries.
    pub recoveries: usize,
    /// Number of attempts per recovery.
    pub attempts: u8,
    /// Total number of requests that may time out.
    pub losses: u8,
    /// An injected defect. Defects of a bookie's storage have no effect in the model.
    pub defect: Option<Defect>,
}

impl Model {
    /// Returns whether bookies differ only in their names. The module comment explains the symmetry.
    fn bookies_are_interchangeable(&self) -> bool {
        let (ensemble, write, _) = self.sizes;
        ensemble == write && ensemble as usize == self.bookies
    }
}
