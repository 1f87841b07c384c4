//! The `magnetar` binary contains every server role, the command-line client and the load generator. A Rust test can
//! run the whole system in its own process with [`Standalone`].
//!
//! Operators, service managers and tests control it only through the command line and signals. This crate
//! connects each role to its environment and reports its result, without depending on the role's internals.
//!
//! The binary uses the system allocator. Measured against mimalloc, it had the same throughput and CPU time
//! within noise, 11 MB instead of 25 MB of idle resident memory, and two thirds of the peak.

mod allocator;
mod bookie;
mod broker;
mod cli;
mod embedded;
mod env_vars;
mod object_stores;
mod security;
mod standalone;
mod traces;

use std::process::ExitCode;

pub use embedded::Standalone;
use magnetar_common::{open_files, telemetry, version};
use magnetar_tools::{output, plan, settings};

/// Runs the command line of the process. `commit` is the commit from which the program was built, if it is known.
pub fn run_command_line(commit: Option<&'static str>) -> ExitCode {
    if let Some(commit) = commit {
        version::set_commit(commit);
    }
    let open_files_max = open_files::raise_limit();
    warn_of_few_open_files(open_files_max);
    let arguments = std::env::args_os().collect::<Vec<_>>();
    let word = arguments.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    let parsed = cli::parse(&arguments, env_vars::variable);
    for variable in cli::misspelt_variables(word) {
        // A variable that has stopped the start is named in the error.
        if parsed.is_ok() || variable.risk == settings::Risk::None {
            output::error(&variable.warning());
        }
    }
    let command = match parsed {
        Ok(command) => command,
        Err(error) => return error.report(),
    };
    let runtime = match command.runtime().build() {
        Ok(runtime) => runtime,
        Err(error) => return cli::fail(&anyhow::anyhow!("cannot start the async runtime: {error}")),
    };
    let outcome = runtime.block_on(cli::run(command));
    // Remaining tasks, such as a DNS lookup or an idle connection, must not delay the exit.
    runtime.shutdown_background();
    let code = match outcome {
        Ok(code) => code,
        Err(error) if error.is::<output::Closed>() => ExitCode::SUCCESS,
        Err(error) => match error.downcast_ref::<plan::Foreseen>() {
            Some(foreseen) => ExitCode::from(*foreseen as u8),
            None => cli::fail(&error),
        },
    };
    telemetry::flush();
    code
}

/// Queues a startup warning for a server's log if the open-file limit is low.
fn warn_of_few_open_files(open_files_max: usize) {
    if open_files_max < open_files::FEW {
        let clients = open_files::Peers::Clients.most(open_files_max);
        telemetry::warn_early(format!(
            "only {open_files_max} files may be open, so at most {clients} clients can connect; {}",
            open_files::ADVICE
        ));
    }
}
