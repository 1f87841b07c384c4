//! Tests the offline tools on a stopped bookie with one corrupted byte. `verify` identifies the damaged
//! entry, `repair` makes the rest usable, and the bookie then serves it.

use anyhow::{Context, Result, ensure};
use magnetar_proto_bookkeeper::code::Code;
use magnetar_proto_bookkeeper::v2::Response;
use magnetar_tests::bookkeeper::{Connection, add, body};
use magnetar_tests::lone::LoneBookie;
use magnetar_tests::process;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const LEDGERS: u64 = 3;
const ENTRIES: u64 = 50;
/// The ledger id and entry id of the entry that the test corrupts.
const CORRUPTED: (u64, u64) = (2, 17);

fn payload(ledger: u64, entry: u64) -> Vec<u8> {
    format!("entry {entry} of ledger {ledger} ").repeat(8).into_bytes()
}

/// Runs an offline tool on the bookie's directories. Returns its exit code and its JSON output lines.
fn tool(dir: &Path, words: &[&str]) -> Result<(Option<i32>, Vec<Value>)> {
    let output = Command::new(process::binary())
        .arg("bookie")
        .args(words)
        .arg("--journal-dir")
        .arg(dir.join("journal"))
        .arg("--ledger-dir")
        .arg(dir.join("ledgers"))
        .args(["--output", "json"])
        .output()?;
    let text = String::from_utf8(output.stdout)?;
    let printed = String::from_utf8_lossy(&output.stderr);
    let values = text.lines().map(serde_json::from_str).collect::<Result<Vec<_>, _>>();
    Ok((output.status.code(), values.with_context(|| format!("{words:?} wrote {text:?}, {printed}"))?))
}

/// Flips a bit in the middle of the chosen entry's payload, and returns the path of the entry log that
/// contains it.
fn flip(dir: &Path) -> Result<PathBuf> {
    let wanted = payload(CORRUPTED.0, CORRUPTED.1);
    for file in fs::read_dir(dir.join("ledgers"))? {
        let path = file?.path();
        let mut bytes = fs::read(&path)?;
        if let Some(at) = bytes.windows(wanted.len()).position(|window| window == wanted) {
            bytes[at + wanted.len() / 2] ^= 0x10;
            fs::write(&path, bytes)?;
            return Ok(path);
        }
    }
    anyhow::bail!("no entry log has the entry: was it not flushed?")
}

fn check(bookie: &LoneBookie, expected: impl Fn(u64, u64) -> Result<(), Code>) -> Result<()> {
    let mut connection = Connection::connect(bookie.address())?;
    for (ledger, entry) in (1..=LEDGERS).flat_map(|ledger| (0..ENTRIES).map(move |entry| (ledger, entry))) {
        let found = connection.read(ledger, entry)?;
        let right = match (&found, expected(ledger, entry)) {
            (Ok(found), Ok(())) => *found == body(ledger, entry, &payload(ledger, entry)),
            (Err(code), Err(expected)) => *code == expected,
            _ => false,
        };
        ensure!(right, "reading {ledger}:{entry} returned {found:?}");
    }
    Ok(())
}

#[test]
fn a_flipped_byte_is_named_by_verify_and_after_repair_the_rest_is_served() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut bookie = LoneBookie::start(env!("CARGO_BIN_EXE_lone_bookie"), dir.path(), &[])?;
    let mut connection = Connection::connect(bookie.address())?;
    for (ledger, entry) in (1..=LEDGERS).flat_map(|ledger| (0..ENTRIES).map(move |entry| (ledger, entry))) {
        let response = connection.ask(add(ledger, entry, &payload(ledger, entry)))?;
        ensure!(matches!(response, Response::Add { code: Code::Ok, .. }), "{response:?}");
    }
    let (code, _) = tool(dir.path(), &["verify"])?;
    ensure!(code == Some(2), "a running bookie cannot be verified: {code:?}");
    ensure!(bookie.terminate(Duration::from_secs(20))?.success());

    let (code, printed) = tool(dir.path(), &["verify"])?;
    ensure!(code == Some(0), "{printed:?}");
    let (code, printed) = tool(dir.path(), &["inspect", "--ledger", "2"])?;
    ensure!(code == Some(0) && printed.len() == 1, "{printed:?}");

    let log = flip(dir.path())?;
    let (code, printed) = tool(dir.path(), &["verify"])?;
    ensure!(code == Some(1), "{printed:?}");
    let named: Vec<_> = printed.iter().filter(|line| line["weight"] == "damage").collect();
    ensure!(named.len() == 1, "{named:?}");
    ensure!(named[0]["ledger"] == CORRUPTED.0 && named[0]["entry"] == CORRUPTED.1, "{named:?}");
    ensure!(named[0]["file"] == log.display().to_string(), "{named:?}");

    // Without --write, repair only reports what it would do.
    let before = fs::read(&log)?;
    let (code, _) = tool(dir.path(), &["repair", "--accept-loss"])?;
    ensure!(code == Some(1) && fs::read(&log)? == before, "repair must not write without --write");
    let (_, steps) = tool(dir.path(), &["repair", "--write", "--accept-loss"])?;
    let text = format!("{steps:?}");
    ensure!(text.contains("unsaved") || text.contains("rewrite-log"), "{text}");

    bookie.restart()?;
    let whole = |ledger, entry| if (ledger, entry) == CORRUPTED { Err(Code::Io) } else { Ok(()) };
    check(&bookie, whole)?;
    let mut connection = Connection::connect(bookie.address())?;
    let response = connection.ask(add(1, ENTRIES, b"goes on"))?;
    ensure!(matches!(response, Response::Add { code: Code::Ok, .. }), "{response:?}");
    Ok(())
}
