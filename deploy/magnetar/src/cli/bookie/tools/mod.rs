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
use magnetar_tools::output;
use serde::Serialize;

/// Exit code of a tool that could not complete its work.
const FAILED: u8 = 2;

/// Flags shared by the offline tools: the bookie's directories and the output format.
#[derive(Debug, clap::Args)]
pub(super) struct Common {
    /// Journal directory of the bookie
    #[arg(long, value_name = "DIR", env = "MAGNETAR_BOOKIE_JOURNAL_DIR")]
    journal_dir: PathBuf,
    /// Further journal directories of the bookie, comma-separated
    #[arg(long, value_name = "DIR", value_delimiter = ',', env = "MAGNETAR_BOOKIE_EXTRA_JOURNAL_DIR")]
    extra_journal_dir: Vec<PathBuf>,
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

    fn shards(&self) -> Result<Vec<Dirs>, OfflineError> {
        let dirs = Dirs { journal_dir: self.journal_dir.clone(), ledger_dirs: self.ledger_dir.clone() };
        offline::shards(&RealStorage, &dirs, &self.extra_journal_dir)
    }

    /// Runs a tool on each shard, and returns the highest exit code.
    fn for_each_shard(&self, mut tool: impl FnMut(&Dirs) -> ExitCode) -> ExitCode {
        let shards = match self.shards() {
            Ok(shards) => shards,
            Err(error) => return failed(&error),
        };
        let mut highest = ExitCode::SUCCESS;
        for dirs in &shards {
            if shards.len() > 1 && !self.json() {
                print_line(&format!("shard of the journal {}", dirs.journal_dir.display()));
            }
            let code = tool(dirs);
            if highest == ExitCode::SUCCESS || code == ExitCode::from(FAILED) {
                highest = code;
            }
        }
        highest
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
