//! Whether commands that no test runs could be run: their sub-commands, flags, test targets and files are there.
//!
//! Called by the tests of the documents.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use magnetar_tests::process::binary;

use super::page::{Block, root};

/// The commands of a block, each of which may go on over several lines.
pub(crate) fn check_block(block: &Block) -> Result<()> {
    block.code.replace("\\\n", " ").lines().try_for_each(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        check(&words).with_context(|| line.to_owned())
    })
}

/// A command, or whatever else stands between quotes in a sentence.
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

/// A filter for test names must begin with the name of a suite. A word in capitals is a placeholder.
fn check_filter(filter: &str) -> Result<()> {
    let suite = filter.split("::").next().unwrap_or(filter);
    let exists = |folder: &str| root().join(folder).join(suite).is_dir();
    let is_placeholder = filter.starts_with(char::is_uppercase);
    ensure!(is_placeholder || exists("tests") || exists("tests/interop"), "there is no suite {suite}");
    Ok(())
}

/// `--help` at the end is answered only if everything before it is known.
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
        ensure!(manifest.contains(&format!("name = \"{target}\"")), "no target {target}");
    }
    match program {
        ["--", part, flags @ ..] if target == "bench" => check_bench(part, flags),
        _ => Ok(()),
    }
}

/// Its parts tell their flags as an error.
fn check_bench(part: &str, flags: &[&str]) -> Result<()> {
    let output = Command::new(env!("CARGO_BIN_EXE_bench")).args([part, "--help"]).output()?;
    let usage = String::from_utf8_lossy(&output.stderr);
    ensure!(usage.contains(&format!("usage: bench {part}")), "bench has no part {part}");
    let mut names = flags.iter().filter(|flag| flag.parse::<u64>().is_err());
    ensure!(names.all(|flag| usage.contains(flag)), "bench {part} takes no such flags: {usage}");
    Ok(())
}

/// Whatever looks like a path into the checkout: it begins with one of its folders, but for that of what is built.
fn check_files(words: &[&str]) -> Result<()> {
    let is_folder =
        |name: &str| name != "target" && name.starts_with(char::is_alphabetic) && root().join(name).is_dir();
    let is_ours = |word: &&&str| word.split_once('/').is_some_and(|(first, _)| is_folder(first));
    for word in words.iter().filter(is_ours) {
        ensure!(root().join(word).exists(), "there is no {word}");
    }
    Ok(())
}
