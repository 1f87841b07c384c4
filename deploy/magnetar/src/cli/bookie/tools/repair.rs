//! Implements `magnetar bookie repair`, which repairs damaged files of a stopped bookie.

use std::process::ExitCode;

use magnetar_bookie::offline::{self, Repair, Repaired, Step};
use serde_json::json;

use super::verify::text as finding_text;
use super::{Common, failed, print_json, print_line};

/// Flags of `magnetar bookie repair`.
#[derive(Debug, clap::Args)]
pub(in crate::cli::bookie) struct Args {
    #[command(flatten)]
    common: Common,
    /// Apply the repairs; without this flag, the steps are only printed
    #[arg(long)]
    write: bool,
    /// Accept the loss of entries whose ids cannot be determined; the bookie will report them as never stored
    #[arg(long)]
    accept_loss: bool,
}

pub(in crate::cli::bookie) fn run(args: &Args) -> ExitCode {
    let json = args.common.json();
    let how = Repair { write: args.write, accept_loss: args.accept_loss };
    let mut report = |step: Step| if json { print_json(&step) } else { print_line(&text(&step, args.write)) };
    args.common.for_each_shard(|dirs| match offline::repair(&args.common.storage(), dirs, how, &mut report) {
        Ok(repaired) => {
            if json {
                print_json(&json!({ "repaired": repaired }));
            } else {
                print_line(&summary(&repaired));
            }
            code(&repaired)
        }
        Err(error) => failed(&error),
    })
}

fn code(repaired: &Repaired) -> ExitCode {
    let remains = repaired.refused > 0 || repaired.unsaved > 0 || (repaired.files > 0 && !repaired.written);
    if remains { ExitCode::from(1) } else { ExitCode::SUCCESS }
}

fn text(step: &Step, write: bool) -> String {
    let doing = if write { "write" } else { "would write" };
    match step {
        Step::RewriteLog { file, damaged_kept_as, entries, unreadable } => format!(
            "{doing}: {}, rebuilt from {entries} intact entries ({unreadable} remain unreadable); the \
             damaged file is kept as {}",
            file.display(),
            damaged_kept_as.display()
        ),
        Step::RewriteSegmentHeader { file, first_sequence } => {
            format!(
                "{doing}: the header of {}, whose first record has sequence number {first_sequence}",
                file.display()
            )
        }
        Step::RewriteStamp { file } => format!("{doing}: the identity stamp {}", file.display()),
        Step::RewriteCheckpoint { file } => {
            format!("{doing}: the checkpoint copy {}, restored from an intact copy", file.display())
        }
        Step::DropLog { file } => {
            format!("{doing}: a checkpoint without the missing entry log {}", file.display())
        }
        Step::AcceptLoss { file } => {
            format!("{doing}: {} without the flag that marks acknowledged records as missing", file.display())
        }
        Step::Unsaved(finding) => format!("unrecoverable on this bookie: {}", finding_text(finding)),
        Step::Refused { file, reason } => format!("skipped: {}: {reason}", file.display()),
    }
}

fn summary(repaired: &Repaired) -> String {
    let done = if repaired.written { "rewritten" } else { "to be rewritten (use --write)" };
    format!(
        "{} files {done}, {} unrecoverable locations, {} files skipped",
        repaired.files, repaired.unsaved, repaired.refused
    )
}
