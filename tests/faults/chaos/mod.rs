//! Tests real processes that are killed, suspended or partitioned under load, and ledgers whose bookies or
//! network fail.

mod bookie;
mod cluster;
mod holes;
mod ledger;
mod sigkill;
mod sigterm;

use magnetar_tests::{env_number, sample_or_full};

/// The number of different amounts of work after which a process is killed.
const STEPS: u64 = 20;

/// Returns how often each process is killed. MAGNETAR_CHAOS_ROUNDS overrides the number.
fn rounds() -> u64 {
    env_number("MAGNETAR_CHAOS_ROUNDS", sample_or_full(8, STEPS))
}

/// Returns the amount of work of a round, below [`STEPS`]. A run with fewer rounds covers the same range in larger steps.
fn step(round: u64) -> u64 {
    round % STEPS * STEPS / rounds().min(STEPS)
}
