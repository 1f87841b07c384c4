//! Tests that the commands and flags which the product's messages and comments quote exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Command, CommandFactory};

use super::Cli;

const FOLDERS: [&str; 7] =
    ["bookie", "broker", "common", "deploy/magnetar", "deploy/tools", "deploy/clients", "deploy/monitoring"];
/// The texts before and after a quoted command. The last two pairs are for the console and the alerts.
const QUOTES: [(&str, char); 4] =
    [("`magnetar ", '`'), ("'magnetar ", '\''), ("code { \"magnetar ", '"'), (": magnetar ", '"')];
/// The flags of other programs that messages name.
const FOREIGN_FLAGS: [&str; 3] = ["ulimit", "auto-compaction-retention", "quota-backend-bytes"];

/// Adds the product's source files in a folder, without their tests and with each string on one line.
fn add_sources(folder: &Path, sources: &mut Vec<(PathBuf, String)>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        if name.ends_with("tests")
            || ["target", "benches", "conformance", "crate_order", "quoted"].contains(&&*name)
        {
            continue;
        }
        if path.is_dir() {
            add_sources(&path, sources);
        } else if path.extension().is_some_and(|kind| kind == "rs" || kind == "yaml") {
            let text = fs::read_to_string(&path).unwrap();
            let product = text.split("\nmod tests {").next().unwrap_or_default();
            let joined = product.split("\\\n").map(str::trim_start).collect();
            sources.push((path, joined));
        }
    }
}

fn sources() -> Vec<(PathBuf, String)> {
    let mut sources = Vec::new();
    for folder in FOLDERS {
        add_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(folder), &mut sources);
    }
    sources
}

fn program() -> Command {
    let mut program = Cli::command();
    program.build();
    program
}

/// Returns the first word that the program would refuse. Required arguments may be missing.
fn unknown_word<'a>(program: &Command, line: &'a str) -> Option<&'a str> {
    let mut command = program;
    let mut words = line.split_whitespace().filter(|word| !word.starts_with("//"));
    while let Some(word) = words.next() {
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else if let Some(name) = word.strip_prefix('-') {
            let is_named = |arg: &&clap::Arg| match name.strip_prefix('-') {
                Some(long) => {
                    arg.get_long() == Some(long)
                        || arg.get_all_aliases().is_some_and(|all| all.contains(&long))
                }
                None => arg.get_short().is_some_and(|short| name == short.to_string()),
            };
            let Some(arg) = command.get_arguments().find(is_named) else { return Some(word) };
            if arg.get_action().takes_values() {
                words.next();
            }
        } else if word.starts_with(|c: char| !c.is_ascii_lowercase()) && command.has_subcommands() {
            // A placeholder stands for a subcommand.
            return None;
        } else {
            let accepts = |arg: &clap::Arg| {
                let values = arg.get_possible_values();
                values.is_empty() || values.iter().any(|value| value.matches(word, false))
            };
            if !command.get_positionals().any(accepts) {
                return Some(word);
            }
        }
    }
    None
}

fn add_flags(command: &Command, flags: &mut BTreeSet<String>) {
    flags.extend(command.get_arguments().filter_map(clap::Arg::get_long).map(str::to_owned));
    for subcommand in command.get_subcommands() {
        add_flags(subcommand, flags);
    }
}

#[test]
fn a_wrong_subcommand_flag_or_action_is_found() {
    let program = program();
    for (line, expected) in [
        ("admin topics why TOPIC --output json", None),
        ("admin {list}", None),
        ("admin topics explain TOPIC", Some("explain")),
        ("bookie drain ID --undo", Some("--undo")),
        ("bookie restore-mode start", Some("start")),
    ] {
        assert_eq!(unknown_word(&program, line), expected, "{line}");
    }
}

#[test]
fn every_quoted_command_exists() {
    let program = program();
    let mut checked = 0;
    let mut wrong = Vec::new();
    for (path, text) in sources() {
        for (opening, closing) in QUOTES {
            for rest in text.split(opening).skip(1) {
                let line = rest.split(closing).next().unwrap_or_default();
                checked += 1;
                if let Some(word) = unknown_word(&program, line) {
                    wrong.push(format!("{}: {word} in `magnetar {line}`", path.display()));
                }
            }
        }
    }
    assert!(checked > 100, "only {checked} commands were found");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The command line's own crate is left out, because it also starts other programs.
#[test]
fn every_flag_that_a_server_names_exists() {
    let mut flags = BTreeSet::from(FOREIGN_FLAGS.map(str::to_owned));
    add_flags(&program(), &mut flags);
    let mut wrong = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| !path.to_string_lossy().contains("../deploy/")) {
        for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            for word in line.split(|c: char| c != '-' && !c.is_ascii_alphanumeric()) {
                let name = word.strip_prefix("--").filter(|name| name.starts_with(char::is_lowercase));
                if name.is_some_and(|name| !flags.contains(name)) {
                    wrong.push(format!("{}: {word}", path.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
