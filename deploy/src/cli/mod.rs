//! The command line: one file a subcommand, each declaring its flags once.
//!
//! Called by: `main`.
//! Must never know: what lies behind a role; a subcommand turns flags into that role's config and awaits it.

mod admin;
mod bookie;
mod broker;
mod browse;
mod bundle;
mod client;
mod context;
mod doctor;
mod kafka;
mod memory;
mod metadata;
mod perf;
mod runtime;
mod security;
mod send;
mod standalone;
mod token;
pub(crate) mod units;
mod usage;

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::process::ExitCode;

use clap::builder::Resettable;
use clap::error::{ContextKind, ErrorKind};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::{contexts, output, settings};

/// The whole command line.
#[derive(Debug, Parser)]
#[command(name = "magnetar", version, about = "A messaging system that speaks Apache Pulsar's protocols")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// What to do, with its flags already merged with environment and config file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// The whole system in one process: metadata, bookies and a broker
    Standalone(standalone::Args),
    /// A broker: serves clients and keeps its topics in ledgers on bookies
    Broker(broker::Args),
    /// A bookie: makes ledger entries durable and serves them
    Bookie(bookie::Args),
    /// Administer a cluster: the nouns and verbs of pulsar-admin
    Admin(admin::Args),
    /// Publish, receive, search and edit messages by hand
    Client(client::Args),
    /// Measure throughput and latency
    Perf(perf::Args),
    /// Check this machine and a cluster, and tell the cure for what is wrong
    Doctor(doctor::Args),
    /// Write one archive for a bug report, without messages and secrets
    Bundle(bundle::Args),
    /// Save addresses and credentials of clusters under names
    #[command(subcommand)]
    Context(context::Verb),
    /// Make keys and tokens for authentication
    #[command(subcommand)]
    Token(token::Verb),
    /// Print what makes a shell complete these commands
    Completions {
        /// Which shell
        shell: Shell,
    },
}

impl Command {
    /// The threads that it runs on.
    pub(crate) fn runtime(&self) -> magnetar_common::runtime::Settings {
        match self {
            Command::Standalone(args) => args.runtime.settings(),
            Command::Broker(args) => args.runtime.settings(),
            Command::Bookie(args) => args.runtime().settings(),
            _ => Default::default(),
        }
    }
}

/// A command line that cannot be run (or only asked for help).
#[derive(Debug)]
pub(crate) enum Refused {
    /// Clap's own answer: help or version.
    Help(clap::Error),
    /// What is wrong with a word, or with the variable or setting that stands for one, and what to do.
    Usage(String),
    /// The config file or the context cannot be used.
    Settings(anyhow::Error),
}

impl Refused {
    /// Prints the reason (help as it is, an error as one line on stderr) and tells the exit code:
    /// 0 for help that was asked for, 2 for a usage error as is custom, 1 for the rest.
    pub(crate) fn report(&self) -> ExitCode {
        match self {
            Refused::Help(help) => {
                let _ = help.print();
                ExitCode::from(if help.use_stderr() { 2 } else { 0 })
            }
            Refused::Usage(line) => {
                output::error(line);
                ExitCode::from(2)
            }
            Refused::Settings(error) => fail(error),
        }
    }
}

/// Prints a failure as the one line the contract promises and gives its exit code.
pub(crate) fn fail(error: &anyhow::Error) -> ExitCode {
    let line = failure_in_one_line(error);
    match crate::login::certificate_advice(&line) {
        Some(advice) => output::error(&format!("{line}; {advice}")),
        None => output::error(&line),
    }
    ExitCode::FAILURE
}

/// The chain of causes, without those that the text before already tells: library errors often name their cause.
fn failure_in_one_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let text = cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        if line.is_empty() {
            line = text;
        } else if !line.contains(&text) {
            line = format!("{line}: {text}");
        }
    }
    line
}

/// Parses `arguments` (program name first); `environment` looks up one variable. Flags win over environment
/// variables, those over the config file, that over the defaults.
pub(crate) fn parse(
    arguments: &[OsString],
    environment: impl Fn(&str) -> Option<OsString>,
) -> Result<Command, Refused> {
    let command = without_empty_variables(Cli::command(), &environment);
    // Help needs no context.
    let unless_help = |error| match Cli::command().try_get_matches_from(arguments) {
        Err(help) if !help.use_stderr() => Refused::Help(help),
        _ => Refused::Settings(error),
    };
    let command = contexts::layered(command, arguments, &environment).map_err(unless_help)?;
    let mut layered = settings::layered(command, arguments, environment).map_err(Refused::Settings)?;
    let command = std::mem::take(&mut layered.command);
    let refuse = |error: clap::Error| {
        if !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
            return Refused::Help(error);
        }
        let line = usage::explain(&error, Cli::command(), arguments);
        let origin =
            error.get(ContextKind::InvalidArg).and_then(|flag| layered.origin(&flag.to_string(), arguments));
        Refused::Usage(origin.map(|origin| format!("{origin}: {line}")).unwrap_or(line))
    };
    let matches = command.try_get_matches_from(arguments).map_err(refuse)?;
    match empty_flag(&matches) {
        Some(flag) => {
            Err(Refused::Usage(format!("--{flag} has an empty value: give one, or leave the flag out")))
        }
        None => Cli::from_arg_matches(&matches).map(|cli| cli.command).map_err(refuse),
    }
}

/// A line for each variable of this process that looks like a setting of the command and is none.
pub(crate) fn misspelt_variables(command: &str) -> Vec<String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let names: Vec<_> = names.filter(|name| name.starts_with("MAGNETAR_")).collect();
    if names.is_empty() { Vec::new() } else { settings::misspelt(&Cli::command(), command, &names) }
}

/// Variables that clap reads itself would count with nothing in them too.
fn without_empty_variables(
    command: clap::Command,
    environment: &impl Fn(&str) -> Option<OsString>,
) -> clap::Command {
    let is_set = |name: &OsStr| environment(&name.to_string_lossy()).is_some_and(|value| !value.is_empty());
    command
        .mut_args(|arg| match arg.get_env() {
            Some(name) if !is_set(name) => arg.env(Resettable::Reset),
            _ => arg,
        })
        .mut_subcommands(|command| without_empty_variables(command, environment))
}

/// A role's flag that was typed with nothing behind it. Commands may have a use for that: an empty message is one.
fn empty_flag(matches: &clap::ArgMatches) -> Option<String> {
    let (role, matches) = matches.subcommand()?;
    let is_empty = |id: &str| {
        let typed = matches.value_source(id) == Some(ValueSource::CommandLine);
        let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        typed && values.any(OsStr::is_empty)
    };
    let mut ids = matches.ids().map(clap::Id::as_str).filter(|_| settings::ROLES.contains(&role));
    ids.find(|id| is_empty(id)).map(|id| id.replace('_', "-"))
}

/// Runs a command until it ends by itself or by a signal, and gives the process its exit code.
pub(crate) async fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Bookie(args) => return bookie::run(args).await,
        Command::Standalone(args) => standalone::run(args).await,
        Command::Broker(args) => broker::run(args).await,
        Command::Admin(args) => admin::run(args).await,
        Command::Client(args) => client::run(args).await,
        Command::Perf(args) => perf::run(args).await,
        Command::Doctor(args) => return doctor::run(args).await,
        Command::Bundle(args) => bundle::run(args).await,
        Command::Context(verb) => context::run(verb),
        Command::Token(verb) => token::run(verb),
        Command::Completions { shell } => completions(shell),
    }?;
    Ok(ExitCode::SUCCESS)
}

fn completions(shell: Shell) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "magnetar", &mut script);
    output::written(std::io::stdout().write_all(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split_whitespace().map(OsString::from).collect()
    }

    fn standalone(line: &str, environment: &[(&str, &str)]) -> standalone::Args {
        let lookup = |name: &str| {
            environment.iter().find(|(key, _)| *key == name).map(|(_, value)| OsString::from(value))
        };
        match parse(&words(line), lookup) {
            Ok(Command::Standalone(args)) => args,
            other => panic!("not a standalone command: {other:?}"),
        }
    }

    #[test]
    fn the_definition_of_the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_win_over_environment_over_file_over_defaults() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("magnetar.toml");
        std::fs::write(&file, "[standalone]\nbroker-port = 1\nhttp_port = 1\nbookies = 5\n").unwrap();
        let line = format!("magnetar standalone --config {} --broker-port 3", file.display());
        let environment = [("MAGNETAR_STANDALONE_BROKER_PORT", "2"), ("MAGNETAR_STANDALONE_HTTP_PORT", "2")];
        let args = standalone(&line, &environment);
        assert_eq!((args.broker_port, args.http_port, args.bookies), (3, 2, Some(5)));
        assert_eq!(args.cluster, "standalone");
    }

    #[test]
    fn the_config_file_itself_can_come_from_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("magnetar.toml");
        std::fs::write(&file, "[standalone]\ncluster = \"green\"\n[bookie]\nport = 1\n").unwrap();
        let args =
            standalone("magnetar standalone", &[("MAGNETAR_STANDALONE_CONFIG", file.to_str().unwrap())]);
        assert_eq!(args.cluster, "green");
    }

    #[test]
    fn a_bad_value_from_any_layer_is_one_clear_line() {
        let environment = |name: &str| (name == "MAGNETAR_STANDALONE_BROKER_PORT").then(|| "many".into());
        let Err(Refused::Usage(line)) = parse(&words("magnetar standalone"), environment) else {
            panic!("accepted a port that is no number");
        };
        assert!(line.starts_with("MAGNETAR_STANDALONE_BROKER_PORT: "), "{line}");
        assert!(line.contains("'many'") && line.contains("--broker-port"), "{line}");
        assert!(!line.contains('\n') && !line.starts_with("error"), "{line}");
    }

    #[test]
    fn what_is_empty_is_not_set() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("magnetar.toml");
        std::fs::write(&file, "[standalone]\nadvertise = \"\"\ncluster = \"blue\"\n").unwrap();
        let environment = [
            ("MAGNETAR_STANDALONE_CONFIG", file.to_str().unwrap()),
            ("MAGNETAR_STANDALONE_ADVERTISE", ""),
            ("MAGNETAR_STANDALONE_BROKER_PORT", ""),
            ("MAGNETAR_STANDALONE_CLUSTER", ""),
        ];
        let args = standalone("magnetar standalone", &environment);
        assert_eq!((args.advertise, args.broker_port, &args.cluster[..]), (None, 6650, "blue"));
        let typed = ["magnetar", "standalone", "--cluster", ""].map(OsString::from);
        assert!(
            matches!(parse(&typed, |_| None), Err(Refused::Usage(line)) if line.starts_with("--cluster has an empty"))
        );
        let message = ["magnetar", "client", "produce", "t", "-m", ""].map(OsString::from);
        assert!(parse(&message, |_| Some(OsString::new())).is_ok(), "a message may be empty");
    }

    #[test]
    fn a_failure_tells_each_cause_once() {
        let io = std::io::Error::other("disk\n  gone");
        let told = anyhow::Error::new(io).context("journal: disk gone: replace it").context("bookie 1");
        assert_eq!(failure_in_one_line(&told), "bookie 1: journal: disk gone: replace it");
    }

    #[test]
    fn help_names_defaults_and_environment_variables() {
        let Err(Refused::Help(help)) = parse(&words("magnetar standalone --help"), |_| None) else {
            panic!("--help was not answered");
        };
        let text = help.to_string();
        for expected in ["[default: 6650]", "MAGNETAR_STANDALONE_BROKER_PORT", "--data-dir"] {
            assert!(text.contains(expected), "{expected} is missing in:\n{text}");
        }
    }
}
