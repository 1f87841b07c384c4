//! Builds the tests of the `pulsar` crate, in the version that this workspace uses.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::client::{copy, output};
use super::suite::Suite;

/// Timeout for one test. Most take a few seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Builds the tests in `folder`.
pub(crate) fn suite(folder: &Path) -> Result<Suite> {
    let cargo = || Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    let ours = env!("CARGO_MANIFEST_DIR");
    let printed = output(cargo().args(["metadata", "--format-version", "1", "--locked"]).current_dir(ours))?;
    let metadata: Value = serde_json::from_str(&printed)?;
    let packages = metadata["packages"].as_array().context("packages")?;
    let package = packages.iter().find(|package| package["name"] == "pulsar").context("the pulsar crate")?;
    let manifest = package["manifest_path"].as_str().context("its manifest")?;
    let source = copy(Path::new(manifest).parent().context("its folder")?, folder)?;
    detach_from_workspace(&source)?;
    let mut build = cargo();
    build.args(["test", "--no-run", "--lib", "--message-format", "json", "--target-dir"]);
    let built = output(build.arg(folder.join("target")).current_dir(&source))?;
    let program = built.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let program = program.filter_map(|message| Some(message["executable"].as_str()?.to_owned())).next_back();
    let program = program.context("cargo did not print the path of the test executable")?;
    let names = output(Command::new(&program).args(["--list", "--format", "terse"]))?;
    Ok(Suite {
        program: program.into(),
        folder: source,
        tests: names.lines().filter_map(|line| Some(line.strip_suffix(": test")?.to_owned())).collect(),
        arguments: Box::new(|test| vec!["--exact".into(), test.into(), "--nocapture".into()]),
        at_a_time: 4,
        limit: TEST_TIMEOUT,
    })
}

/// Makes the copy its own workspace, because it lies inside ours without being a member. Also removes its
/// toolchain file, so that our toolchain builds it.
fn detach_from_workspace(source: &Path) -> Result<()> {
    let manifest = source.join("Cargo.toml");
    let text = fs::read_to_string(&manifest)?;
    if !text.contains("[workspace]") {
        fs::write(manifest, text + "\n[workspace]\n")?;
    }
    match fs::remove_file(source.join("rust-toolchain.toml")) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
