//! Decides which names a coordinator serves. No IO.
//!
//! The number of shards doubles, so each name has a chain of them: its hash modulo 16, modulo 32, and so on up to the
//! current number. The name belongs to the first shard of its chain that holds state for it, or else to the last one.
//!
//! A coordinator that has passed a name on never serves it again, and neither does a successor:
//! - It creates state only for the names whose chain ends at its shard, and its number never decreases.
//! - A successor reads the number from the metadata store after it has replayed the shard.
//! - The first name that is passed on under a number waits for a write, which fails if a successor has started already.
//!
//! A request reaches a shard only after all earlier ones of the chain have passed its name on. A name therefore has state
//! in at most one shard, whichever number a broker believes in.

use super::machine::StateMachine;
use crate::state_topic::shard_of;

/// The names that one coordinator serves.
pub(super) struct Scope {
    shard: u32,
    /// The highest number of shards that this coordinator has seen. It is above `shard`.
    count: u32,
    /// The number of shards under which the latest probe was written.
    probed_count: u32,
}

impl Scope {
    pub(super) fn new(shard: u32) -> Self {
        Scope { shard, count: (shard + 1).next_power_of_two(), probed_count: 0 }
    }

    /// `count` must have been read from the metadata store.
    pub(super) fn raise(&mut self, count: u32) {
        self.count = self.count.max(count);
    }

    pub(super) fn includes(&self, machine: &mut impl StateMachine, name: &str) -> bool {
        shard_of(name, self.count) == self.shard || machine.holds(name)
    }

    /// Prepares the answer that a name belongs to a later shard. The answer must wait until all records are durable.
    pub(super) fn pass_on(&mut self, machine: &mut impl StateMachine) {
        if self.probed_count < self.count {
            self.probed_count = self.count;
            machine.write_probe();
        }
    }
}

/// Returns the shard after `shard` in the chain that ends at `last`. `shard` must be in that chain.
pub(super) fn next_in_chain(shard: u32, last: u32) -> u32 {
    assert!(shard < last, "the last shard of a chain has no next one");
    // The shards of a chain are ever longer suffixes of the bits of `last`.
    shard + (1 << (last - shard).trailing_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_has_the_shard_of_every_number() {
        for last in 0..256_u32 {
            let mut expected = [16, 32, 64, 128, 256].map(|count| last % count).to_vec();
            expected.dedup();
            let next = |shard: &u32| (*shard < last).then(|| next_in_chain(*shard, last));
            assert_eq!(Vec::from_iter(std::iter::successors(Some(last % 16), next)), expected);
        }
    }
}
