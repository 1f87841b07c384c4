//! Passes the commit of the source to the binary, for `--version`. A build without the history, such as that of a
//! container image, can set `MAGNETAR_BUILD_COMMIT` itself.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "MAGNETAR_BUILD_COMMIT";

fn main() {
    println!("cargo:rerun-if-env-changed={VARIABLE}");
    // Without this check, a copy of the source inside another repository would get that repository's commit.
    if std::env::var_os(VARIABLE).is_some() || !Path::new("../../.git").exists() {
        return;
    }
    let Some(commit) = git(&["rev-parse", "--short=7", "HEAD"]) else { return };
    println!("cargo:rustc-env={VARIABLE}={commit}");
    // Git appends to the log of HEAD at each commit and checkout.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
}

/// Returns the output of a Git command, or `None` if Git is missing or fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
