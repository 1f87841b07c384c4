//! Items that release ec3e3f6 made public and that the bookie itself does not need in public.
//!
//! Only code written against that release uses this module. No other module of the crate may depend on it.

use std::io;

use magnetar_proto_base::ids::{EntryId, LedgerId};

use crate::{Bookie, engine};

/// The bytes in the bookie's directories, by purpose.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type SpaceReport = engine::SpaceReport;

/// The bytes of one entry log.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type LogReport = engine::LogReport;

/// The bytes of one ledger.
#[deprecated(note = "use `control_api::ExplainResponse`")]
pub type LedgerReport = engine::LedgerReport;

/// The progress of scrubbing since the bookie started.
#[deprecated(note = "use the bookie's metrics")]
pub type ScrubCounts = engine::ScrubCounts;

impl Bookie {
    /// Accounts for every byte of the data directories. Reads no entries, but visits every ledger and file.
    #[deprecated(note = "use `Explain` of the control service")]
    pub async fn explain(&self) -> io::Result<engine::SpaceReport> {
        let engine = self.engine.clone();
        tokio::task::spawn_blocking(move || engine.explain()).await.map_err(io::Error::other)?
    }

    /// Returns the progress of scrubbing, and each damaged entry with the number of its entry log.
    #[deprecated(note = "use `Bookie::found_damage` and the bookie's metrics")]
    pub fn scrubbed(&self) -> (engine::ScrubCounts, Vec<(LedgerId, EntryId, u64)>) {
        (self.engine.findings.counts(), self.engine.findings.damaged())
    }
}
