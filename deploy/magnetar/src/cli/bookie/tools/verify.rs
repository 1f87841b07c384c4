//! Implements `magnetar bookie verify`, which checks all checksums of a stopped bookie.

use std::process::ExitCode;

use magnetar_bookie::offline::{self, Finding, Severity, Verified};
use serde_json::json;

use super::{Common, FAILED, failed, print_json, print_line};

/// Flags of `magnetar bookie verify`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    common: Common,
}

pub(in crate::cli::bookie) fn run(args: &Args) -> ExitCode {
    let json = args.common.json();
    let mut find = |finding: Finding| if json { print_json(&finding) } else { print_line(&text(&finding)) };
    args.common.for_each_shard(|dirs| match offline::verify(&args.common.storage(), dirs, &mut find) {
        Ok(verified) => {
            if json {
                print_json(&json!({ "verified": verified }));
            } else {
                print_line(&summary(&verified));
            }
            code(&verified)
        }
        Err(error) => failed(&error),
    })
}

fn code(verified: &Verified) -> ExitCode {
    match (verified.cannot_tell, verified.damages) {
        (0, 0) => ExitCode::SUCCESS,
        (0, _) => ExitCode::from(1),
        _ => ExitCode::from(FAILED),
    }
}

/// Formats a finding as one line: severity, file and offset, affected ledger and entry, and details.
pub(super) fn text(finding: &Finding) -> String {
    let weight = match finding.weight {
        Severity::Note => "note",
        Severity::Damage => "damage",
        Severity::CannotTell => "unverifiable",
    };
    let mut line = format!("{weight}: {}", finding.file.display());
    if let Some(offset) = finding.offset {
        line.push_str(&format!(" at byte {offset}"));
    }
    if let Some((ledger, entry)) = finding.ledger.zip(finding.entry) {
        let sure = if finding.ids_certain { "" } else { "probably " };
        line.push_str(&format!(": {sure}ledger {ledger} entry {entry}"));
    }
    line.push_str(&format!(": {}", finding.detail));
    if finding.harmless && finding.weight == Severity::Damage {
        line.push_str(" (nothing is lost)");
    }
    line
}

fn summary(verified: &Verified) -> String {
    format!(
        "checked {} journal segments with {} records, {} entry logs with {} entries, {} bytes: {} damaged, \
         {} unverifiable, {} notes",
        verified.segments,
        verified.records,
        verified.logs,
        verified.entries,
        verified.bytes,
        verified.damages,
        verified.cannot_tell,
        verified.notes
    )
}
