//! Keeps items public that release ec3e3f6 exported and that the bookie itself does not need to export.
//!
//! Only code written against that release uses this module. No other module of the crate may depend on it.

use std::io;

use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::{Bookie, engine};

/// Disk usage of the bookie's directories, broken down by purpose.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type SpaceReport = engine::SpaceReport;

/// Disk usage of one entry log.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type LogReport = engine::LogReport;

/// Disk usage of one ledger.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type LedgerReport = engine::LedgerReport;

/// The progress of scrubbing since the bookie started.
#[deprecated(note = "use the bookie's metrics")]
pub type ScrubCounts = engine::ScrubCounts;

impl Bookie {
    /// Returns the disk usage of the data directories, accounting for every byte. Visits every ledger and
    /// file, but reads no entries.
    #[deprecated(note = "use `Explain` of the control service")]
    pub async fn explain(&self) -> io::Result<engine::SpaceReport> {
        let shards = self.shards.clone();
        spawn_blocking(move || shards.explain()).await.map_err(io::Error::other)?
    }

    /// Returns the progress of scrubbing, and each damaged entry with the id of its entry log.
    #[deprecated(note = "use `Bookie::found_damage` and the bookie's metrics")]
    pub fn scrubbed(&self) -> (engine::ScrubCounts, Vec<(LedgerId, EntryId, u64)>) {
        (self.shards.scrub_counts(), self.found_damage().entries())
    }
}
