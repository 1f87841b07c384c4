//! The test executable for failures: killed processes, broken networks, exhausted resources and bad input.

mod chaos;
#[path = "../simulation/ledger/tests.rs"]
mod ledger_simulation;
mod limits;
mod robustness;
