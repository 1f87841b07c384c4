//! Tests that this build reads the data that earlier releases stored. Every archive in `released/` is
//! unpacked and opened, and `released/user.py` verifies its messages, cursors with gaps, partitions, schema,
//! policies, delayed messages and compaction.
//!
//! An archive is the data directory of a standalone after SIGKILL. To create one from the binary of a new
//! release, run
//!
//! ```text
//! MAGNETAR_KEEP=NAME MAGNETAR_BIN=BINARY cargo test -p magnetar-tests --test faults limits::released
//! ```
//!
//! and commit the resulting `released/NAME.tar.xz`.

use anyhow::{Context, Result, ensure};
use magnetar_tests::process::{Standalone, binary};
use magnetar_tests::{driver, wait};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/limits/released");
const HELPERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/python");

/// Returns the Python interpreter that has the official client. Without it the tests are skipped, like those
/// of `interop/python`.
fn python() -> Option<PathBuf> {
    let python = std::env::var_os("MAGNETAR_PYTHON").map(PathBuf::from);
    if python.is_none() {
        println!("SKIPPED limits released: MAGNETAR_PYTHON is not set (run tests/run)");
    }
    python
}

/// Runs Python with `words` in the `released/` folder, against a running standalone.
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

/// Packs or unpacks an archive with Python's `tarfile` module, so that no other program is needed.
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

/// Runs `magnetar admin upgrade VERB`, and returns the format version in its output.
fn format_version_after(process: &Standalone, verb: &str) -> Result<u32> {
    let words = ["admin", "--admin-url", &process.http_url(), "upgrade", verb];
    let output = Command::new(binary()).args(words).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout)?;
    let version =
        printed.lines().find_map(|line| line.strip_prefix("The format version is ")?.split('.').next());
    Ok(version.with_context(|| printed.clone())?.parse()?)
}

#[test]
fn released_data_keeps_its_format_version_until_the_upgrade_is_finalised() -> Result<()> {
    let Some(python) = python() else { return Ok(()) };
    let dir = tempfile::tempdir()?;
    let newest = format_version_after(&Standalone::start(&dir.path().join("new"))?, "status")?;
    assert!(newest > 1, "a new installation starts at the newest version");

    tar(&python, dir.path(), &["-e", &format!("{ARCHIVES}/ec3e3f6.tar.xz")])?;
    let mut process = Standalone::start(&dir.path().join("data"))?;
    process.kill()?;
    process.restart()?;
    assert_eq!(format_version_after(&process, "status")?, 1);
    // Every earlier release refuses a directory whose VERSION file is newer than the release.
    let recorded = |name: &str| {
        std::fs::read_to_string(dir.path().join(name).join("VERSION")).ok()?.trim().parse::<u32>().ok()
    };
    assert_eq!([recorded("data"), recorded("new")], [Some(1), Some(newest)]);
    assert_eq!(format_version_after(&process, "finalize")?, newest);
    wait::until("the version is recorded", STEP_TIMEOUT, || (recorded("data") == Some(newest)).then_some(()));
    process.kill()?;
    process.restart()?;
    assert_eq!(format_version_after(&process, "status")?, newest);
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
