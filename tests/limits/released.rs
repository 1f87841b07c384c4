//! Data that a release stored: every archive in `released/` is unpacked and opened by this build, and all of it must be there
//! (`released/user.py` tells what: messages, cursors with holes, partitions, a schema, policies, delayed messages, compaction).
//!
//! An archive is what a SIGKILL left of a standalone. For the next release, from its binary:
//!
//!     MAGNETAR_KEEP=NAME MAGNETAR_BIN=BINARY cargo test -p magnetar-tests --test faults limits::released
//!
//! writes `released/NAME.tar.xz`, to be committed.

use anyhow::{Context, Result, ensure};
use magnetar_tests::driver;
use magnetar_tests::process::Standalone;
use std::path::{Path, PathBuf};
use std::process::Command;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/limits/released");
const HELPERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/python");

/// The official client's interpreter; without it the tests are skipped, as those of `interop/python`.
fn python() -> Option<PathBuf> {
    let python = std::env::var_os("MAGNETAR_PYTHON").map(PathBuf::from);
    if python.is_none() {
        println!("SKIPPED limits released: MAGNETAR_PYTHON names no interpreter (run tests/run)");
    }
    python
}

/// The user's program against a running standalone.
fn run_user(python: &Path, process: &mut Standalone, words: &[&str]) -> Result<()> {
    let mut program = Command::new(python);
    program
        .args(words)
        .current_dir(ARCHIVES)
        .env("PYTHONPATH", HELPERS)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("MAGNETAR_SERVICE_URL", process.service_url())
        .env("MAGNETAR_HTTP_URL", process.http_url());
    driver::run(&mut program, process)
}

/// Python's own module packs and unpacks: no other program is needed.
fn tar(python: &Path, dir: &Path, words: &[&str]) -> Result<()> {
    let status = Command::new(python).args(["-m", "tarfile"]).args(words).current_dir(dir).status()?;
    ensure!(status.success(), "tarfile {words:?}: {status}");
    Ok(())
}

fn find_all(python: &Path, data: &Path) -> Result<()> {
    let mut process = Standalone::start(data)?;
    run_user(python, &mut process, &["-u", "-m", "unittest", "-v", "user"])
}

#[test]
fn what_every_release_stored_is_there() -> Result<()> {
    let Some(python) = python() else { return Ok(()) };
    let files = std::fs::read_dir(ARCHIVES)?.collect::<std::io::Result<Vec<_>>>()?;
    let archives = files
        .iter()
        .map(std::fs::DirEntry::path)
        .filter(|path| path.extension().is_some_and(|end| end == "xz"));
    let mut opened = 0;
    for archive in archives {
        let dir = tempfile::tempdir()?;
        tar(&python, dir.path(), &["-e", &archive.to_string_lossy()])?;
        find_all(&python, &dir.path().join("data")).with_context(|| archive.display().to_string())?;
        opened += 1;
    }
    ensure!(opened > 0, "no archive in {ARCHIVES}");
    Ok(())
}

#[test]
fn what_this_build_stores_is_there_after_a_kill() -> Result<()> {
    let Some(python) = python() else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut process = Standalone::start(&data)?;
    let url = process.service_url();
    run_user(&python, &mut process, &["user.py", "store", &url])?;
    process.kill()?;
    if let Ok(name) = std::env::var("MAGNETAR_KEEP") {
        tar(&python, dir.path(), &["-c", &format!("{ARCHIVES}/{name}.tar.xz"), "data"])?;
    }
    find_all(&python, &data)
}
