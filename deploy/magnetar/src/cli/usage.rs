//! Formats a command-line error as one line that names the argument, the problem and the likely intended
//! spelling.

use std::error::Error as _;
use std::ffi::OsString;
use std::net::AddrParseError;
use std::num::{ParseFloatError, ParseIntError};

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command};
use magnetar_common::text::{did_you_mean, similar};

/// Magnetar's commands and flags, each with the names that other programs use for the same thing.
const SYNONYMS: [(&str, &[&str]); 16] = [
    ("standalone", &["start", "run", "serve", "server", "up", "dev"]),
    ("produce", &["publish", "pub"]),
    ("consume", &["subscribe", "sub", "receive"]),
    ("browse", &["read", "tail", "search", "peek", "cat"]),
    ("doctor", &["status", "health", "check"]),
    ("list", &["ls"]),
    ("create", &["add", "new"]),
    ("delete", &["rm", "remove", "drop"]),
    ("stats", &["describe", "info", "show"]),
    ("clear-backlog", &["purge"]),
    ("--version", &["version", "-v"]),
    ("--bind", &["--host", "--listen"]),
    ("--metadata", &["--etcd", "--zookeeper"]),
    ("--service-url", &["--bootstrap-server", "--broker"]),
    ("--position", &["--from-beginning"]),
    ("--num", &["--limit", "--count", "--max-messages"]),
];

pub(super) fn explain(error: &clap::Error, mut root: Command, arguments: &[OsString]) -> String {
    root.build();
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let word = context(ContextKind::InvalidSubcommand);
    let flag = context(ContextKind::InvalidArg);
    let typed = arguments.iter().skip(1).take_while(|typed| **typed != *word && **typed != *flag);
    let command = typed.fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    let arg = command.get_arguments().find(|arg| arg.to_string() == flag);
    let mut message = first_paragraph(&error.to_string());
    let hint = match error.kind() {
        ErrorKind::InvalidSubcommand => subcommand(&word, command, &root),
        ErrorKind::UnknownArgument => argument(&flag, command),
        ErrorKind::ValueValidation => {
            if let Some(expected) = expected(error) {
                message = format!(
                    "invalid value '{}' for '{flag}': {expected} is expected",
                    context(ContextKind::InvalidValue)
                );
            }
            arg.and_then(|arg| {
                Some(format!("the default is {}", arg.get_default_values().first()?.to_str()?))
            })
        }
        _ => None,
    };
    match hint {
        Some(hint) => format!("{message}; {hint} (see `{} --help`)", name(command)),
        None => format!("{message}: see `{} --help`", name(command)),
    }
}

/// Returns the first paragraph of a clap error as one line. The remaining paragraphs only repeat the usage.
fn first_paragraph(message: &str) -> String {
    let block = message.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    block.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Describes the expected value if a standard library parser failed, because those parsers' own errors do
/// not.
fn expected(error: &clap::Error) -> Option<&'static str> {
    match error.source()? {
        cause if cause.is::<ParseIntError>() => Some("a whole number without a unit"),
        cause if cause.is::<ParseFloatError>() => Some("a number"),
        cause if cause.is::<AddrParseError>() => Some("an IP address without a port"),
        _ => None,
    }
}

fn canonical_name(typed: &str) -> &str {
    SYNONYMS.iter().find(|(_, others)| others.contains(&typed)).map_or(typed, |(word, _)| word)
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

fn subcommand(typed: &str, command: &Command, root: &Command) -> Option<String> {
    if canonical_name(typed) == "--version" {
        return Some("try `magnetar --version`".into());
    }
    let near = similar(typed, command.get_subcommands().map(Command::get_name));
    let near = || near.first().and_then(|word| command.find_subcommand(word));
    let found = find_nested(command, canonical_name(typed))
        .or_else(near)
        .or_else(|| find_nested(root, canonical_name(typed)))?;
    Some(format!("try `{}`", name(found)))
}

/// Searches the subcommands of `command` breadth-first for one named `word`. Returns the first match of the
/// shallowest level, or `None` if that level has more than two matches.
fn find_nested<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    let mut level = vec![command];
    while !level.is_empty() {
        level = level
            .into_iter()
            .flat_map(Command::get_subcommands)
            .filter(|command| command.get_name() != "help")
            .collect();
        match level.iter().filter(|command| command.get_name() == word).collect::<Vec<_>>()[..] {
            [] => {}
            [found] | [found, _] => return Some(found),
            _ => return None,
        }
    }
    None
}

fn argument(typed: &str, command: &Command) -> Option<String> {
    let flags: Vec<_> = command.get_arguments().filter_map(Arg::get_long).collect();
    let bare = canonical_name(typed).trim_start_matches('-');
    let is_meant =
        |arg: &&Arg| arg.get_id() == bare || (bare.len() == 1 && arg.get_id().as_str().starts_with(bare));
    if !typed.starts_with('-') || command.get_positionals().any(|arg| is_meant(&arg)) {
        let usage = command.clone().render_usage().to_string();
        let near = did_you_mean(typed, command.get_subcommands().map(Command::get_name));
        return near
            .or_else(|| Some(format!("write `{}`", usage.lines().next()?.trim_start_matches("Usage: "))));
    }
    let near = if flags.contains(&bare) { vec![bare] } else { similar(bare, flags) };
    (!near.is_empty()).then(|| format!("did you mean --{}?", near.join(" or --")))
}
