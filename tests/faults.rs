//! The test executable for failures: killed processes, broken networks, exhausted resources and bad input.

mod chaos;
mod limits;
mod robustness;
#[path = "sim/tests.rs"]
mod sim;
