//! Builds the control service's responses about disk usage and damaged entries.

use tonic::Status;

use super::convert;
use crate::bookie::LISTED_DAMAGED_ENTRIES_MAX;
use crate::control_api::{DamagedEntry, ExplainResponse, LedgerSpace, ListDamagedResponse};
use crate::engine::SpaceReport;
use crate::shards::Shards;

const LEDGERS_DEFAULT: u32 = 100;
const LEDGERS_MAX: u32 = 10_000;

/// Validates the requested number of ledgers for a disk usage report. 0 selects the default.
pub(super) fn ledgers_max(requested: u32) -> Result<usize, Status> {
    match requested {
        0 => Ok(LEDGERS_DEFAULT as usize),
        1..=LEDGERS_MAX => Ok(requested as usize),
        _ => {
            let message =
                format!("ledgers_max is {requested}; request at most {LEDGERS_MAX}, or use ListLedgers");
            Err(Status::invalid_argument(message))
        }
    }
}

pub(super) fn explain(report: &SpaceReport, ledgers_max: usize) -> ExplainResponse {
    let ledgers = report.ledgers.iter().take(ledgers_max);
    ExplainResponse {
        total_bytes: report.total_bytes(),
        live_bytes: report.live_bytes,
        dead_bytes: report.dead_bytes,
        index_bytes: report.index_bytes,
        unreadable_log_bytes: report.unreadable_log_bytes,
        unnamed_log_bytes: report.unnamed_log_bytes,
        journal_live_bytes: report.journal_live_bytes,
        journal_free_bytes: report.journal_free_bytes,
        checkpoint_bytes: report.checkpoint_bytes,
        identity_bytes: report.identity_bytes,
        rounding_bytes: report.rounding_bytes,
        largest_ledgers: ledgers
            .map(|ledger| LedgerSpace {
                ledger_id: ledger.ledger.0,
                live_bytes: ledger.live_bytes,
                entries: ledger.entries,
            })
            .collect(),
    }
}

/// Returns one page of damaged entries. The page token is the number of entries on the earlier pages.
pub(super) fn damaged(shards: &Shards, from: u64, max: usize) -> ListDamagedResponse {
    let counts = shards.scrub_counts();
    let all = shards.bad_copies(LISTED_DAMAGED_ENTRIES_MAX);
    let from = usize::try_from(from).unwrap_or(usize::MAX).min(all.len());
    let to = all.len().min(from.saturating_add(max));
    let entries = all[from..to].iter().map(|(ledger, entry, log)| DamagedEntry {
        ledger_id: ledger.0,
        entry_id: entry.0,
        log_id: *log,
    });
    ListDamagedResponse {
        entries: entries.collect(),
        next_page_token: convert::token((to < all.len()).then_some(to as u64)),
        damaged_entries: counts.damaged_entries,
        scrubbed_entries: counts.scrubbed_entries,
        scrubbed_bytes: counts.scrubbed_bytes,
        scrub_passes: counts.scrub_passes,
    }
}
