//! Declares the flags and output of the `magnetar bookie` tools that work on a stopped bookie's directories.
//!
//! File formats are handled by `magnetar_bookie::offline`.

pub(super) mod inspect;
pub(super) mod repair;
mod table;
pub(super) mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use magnetar_bookie::offline::{self, Dirs, OfflineError};
use magnetar_common::storage::{RealStorage, Storage};
use serde::Serialize;

use crate::output;

/// Exit code of a tool that could not complete its work.
const FAILED: u8 = 2;

/// Flags shared by the offline tools: the bookie's directories and the output format.
#[derive(Debug, clap::Args)]
pub(super) struct Common {
    /// Journal directory of the bookie; with several, run the command once for each
    #[arg(long, value_name = "DIR", env = "MAGNETAR_BOOKIE_JOURNAL_DIR")]
    journal_dir: PathBuf,
    /// Ledger directories of the bookie, comma-separated, in the order in which the bookie is configured
    #[arg(
        long,
        value_name = "DIR",
        value_delimiter = ',',
        required = true,
        env = "MAGNETAR_BOOKIE_LEDGER_DIR"
    )]
    ledger_dir: Vec<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Output {
    Table,
    Json,
}

impl Common {
    fn storage(&self) -> Arc<dyn Storage> {
        Arc::new(RealStorage)
    }

    fn dirs(&self) -> Result<Dirs, OfflineError> {
        let dirs = Dirs { journal_dir: self.journal_dir.clone(), ledger_dirs: self.ledger_dir.clone() };
        let Some((dirs, shard)) = offline::shard_of_journal(&RealStorage, &dirs)? else { return Ok(dirs) };
        output::note(&format!(
            "This run covers only {shard}; run the command once for each journal directory."
        ));
        Ok(dirs)
    }

    fn json(&self) -> bool {
        self.output == Output::Json
    }
}

/// Prints a line. A write error, such as a closed pipe, is ignored so that the tool still returns its own
/// exit code.
fn print_line(line: &str) {
    let _ = output::print(line);
}

/// Prints a value as one line of JSON.
fn print_json(value: &impl Serialize) {
    match serde_json::to_string(value) {
        Ok(line) => print_line(&line),
        Err(error) => output::error(&format!("cannot serialize a result as JSON: {error}")),
    }
}

/// Prints the error that stopped a tool and returns exit code 2.
fn failed(error: &OfflineError) -> ExitCode {
    output::error(&error.to_string());
    ExitCode::from(FAILED)
}
