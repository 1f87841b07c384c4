//! The `magnetar` binary: every role of the system, its client and its load generator.
//!
//! Called by: operators, service managers and the tests, through the command line and signals only.
//! Must never know: how a role does its work; it wires roles to their environment and reports on them.
//!
//! The allocator is the system's: measured against mimalloc it gave the same throughput and CPU time within noise, at
//! 11 MB instead of 25 MB of idle resident memory and two thirds of the peak.

mod admin;
mod allocator;
mod bookie;
mod broker;
mod cli;
mod client;
mod contexts;
mod doctor;
mod login;
mod metadata;
mod output;
mod perf;
mod security;
mod settings;
mod standalone;
mod surroundings;

use std::process::ExitCode;

use magnetar_common::{open_files, telemetry};

/// Below so many open files a service says at its start what its limit means: a few hundred clients are soon there.
const FEW_OPEN_FILES: usize = 4096;

fn main() -> ExitCode {
    let open_files_max = open_files::raise_limit();
    warn_of_few_open_files(open_files_max);
    let arguments = std::env::args_os().collect::<Vec<_>>();
    let word = arguments.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    cli::misspelt_variables(word).iter().for_each(|line| output::error(line));
    let command = match cli::parse(&arguments, surroundings::variable) {
        Ok(command) => command,
        Err(refused) => return refused.report(),
    };
    let runtime = match command.runtime().build() {
        Ok(runtime) => runtime,
        Err(error) => return cli::fail(&anyhow::anyhow!("start of the async runtime: {error}")),
    };
    let outcome = runtime.block_on(cli::run(command));
    // Whatever still runs now (a name lookup, an idle connection) must not hold up the exit.
    runtime.shutdown_background();
    let code = match outcome {
        Ok(code) => code,
        Err(error) if error.is::<output::Closed>() => ExitCode::SUCCESS,
        Err(error) => cli::fail(&error),
    };
    telemetry::flush();
    code
}

/// For the log of a service, at its start.
fn warn_of_few_open_files(open_files_max: usize) {
    if open_files_max < FEW_OPEN_FILES {
        let clients = open_files::Peers::Clients.most(open_files_max);
        telemetry::warn_early(format!(
            "only {open_files_max} files may be open, so at most {clients} clients are served; {}",
            open_files::ADVICE
        ));
    }
}
