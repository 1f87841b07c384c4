//! Checks the commands that the tests do not run: their subcommands, flags, test targets and files must
//! exist.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use magnetar_tests::process::binary;

use super::page::{Block, root};

/// Checks each command of a block. A backslash continues a command on the next line.
pub(crate) fn check_block(block: &Block) -> Result<()> {
    block.code.replace("\\\n", " ").lines().try_for_each(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        check(&words).with_context(|| line.to_owned())
    })
}

/// Checks the words of one command or inline code span. If they are not a known command, only their paths are
/// checked.
pub(crate) fn check(words: &[&str]) -> Result<()> {
    check_files(words)?;
    match words {
        ["./tests/run", "only", filters @ ..] => filters.iter().try_for_each(|filter| check_filter(filter)),
        ["./tests/run", rest @ ..] => check(rest),
        [variable, rest @ ..] if variable.contains('=') => check(rest),
        ["magnetar", rest @ ..] => check_magnetar(rest),
        ["cargo", rest @ ..] => check_cargo(rest),
        _ => Ok(()),
    }
}

/// Checks that a test name filter begins with the name of a suite. A word in capitals is a placeholder.
fn check_filter(filter: &str) -> Result<()> {
    let suite = filter.split("::").next().unwrap_or(filter);
    let exists = |folder: &str| root().join(folder).join(suite).is_dir();
    let is_placeholder = filter.starts_with(char::is_uppercase);
    ensure!(
        is_placeholder || ["tests/system", "tests/faults", "tests/interop"].into_iter().any(exists),
        "there is no suite {suite}"
    );
    Ok(())
}

/// Checks a `magnetar` command by appending `--help`, which succeeds only if all preceding arguments are
/// valid.
fn check_magnetar(words: &[&str]) -> Result<()> {
    let output = Command::new(binary()).args(words).arg("--help").output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn check_cargo(words: &[&str]) -> Result<()> {
    let (own, program) = words.split_at(words.iter().position(|word| *word == "--").unwrap_or(words.len()));
    let manifest = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml"))?;
    let mut target = "";
    for pair in own.windows(2).filter(|pair| ["--test", "--bin"].contains(&pair[0])) {
        target = pair[1];
        ensure!(
            manifest.contains(&format!("name = \"{target}\"")),
            "tests/Cargo.toml has no target {target}"
        );
    }
    match program {
        ["--", part, flags @ ..] if target == "bench" => check_bench(part, flags),
        _ => Ok(()),
    }
}

/// Checks a `bench` subcommand and its flags against the usage text that it prints to standard error.
fn check_bench(part: &str, flags: &[&str]) -> Result<()> {
    let output = Command::new(env!("CARGO_BIN_EXE_bench")).args([part, "--help"]).output()?;
    let usage = String::from_utf8_lossy(&output.stderr);
    ensure!(usage.contains(&format!("usage: bench {part}")), "bench has no subcommand {part}");
    let mut names = flags.iter().filter(|flag| flag.parse::<u64>().is_err());
    ensure!(names.all(|flag| usage.contains(flag)), "bench {part} does not accept one of the flags: {usage}");
    Ok(())
}

/// Checks that each path into the checkout exists. A word is such a path if it begins with a top-level folder
/// other than `target`.
fn check_files(words: &[&str]) -> Result<()> {
    let is_folder =
        |name: &str| name != "target" && name.starts_with(char::is_alphabetic) && root().join(name).is_dir();
    let is_ours = |word: &&&str| word.split_once('/').is_some_and(|(first, _)| is_folder(first));
    for word in words.iter().filter(is_ours) {
        ensure!(root().join(word).exists(), "the path {word} does not exist");
    }
    Ok(())
}
