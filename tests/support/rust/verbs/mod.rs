//! Runs every command of Apache's pulsar-admin against running brokers, as listed in
//! `interop/pulsar_admin/verbs.txt`.
//!
//! The test next to that table runs a sample, and the `pulsar_admin` program runs all rows. This module must
//! not know what a command means. The table defines that, and `interop/python/effects.py` defines the effects
//! that a client must observe.

mod clients;
mod effects;
mod names;
mod policies;
mod run;
mod table;
mod tool;

pub use run::{Outcome, Run};
pub use table::{Expected, Group, Row, Table};

/// The brokers that the commands run against.
#[derive(Clone, Debug)]
pub struct Brokers {
    /// The service URL, `pulsar://host:port`.
    pub service_url: String,
    /// The URL of the admin REST API, `http://host:port`.
    pub http_url: String,
    /// Whether the run owns the brokers and may shut one down at the end.
    pub are_ours: bool,
}

/// The rows to run. Set-up and clean-up rows always run.
#[derive(Clone, Debug)]
pub enum Selection {
    /// All rows.
    All,
    /// The rows that the table marks with `*`.
    Sample,
    /// The rows whose text or group name contains this string.
    Containing(String),
}

impl Selection {
    fn has(&self, group: &Group, row: &Row) -> bool {
        match self {
            Self::All => true,
            Self::Sample => row.is_in_sample,
            Self::Containing(text) => group.name.contains(text) || row.text.contains(text),
        }
    }
}
