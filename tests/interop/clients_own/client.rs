//! Copies a client's source to a folder where it can be built, because package managers keep their copy
//! read-only or share it between projects.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

/// Returns the working folder for the client of `language`, below cargo's target directory.
pub(crate) fn folder(language: &str) -> Result<PathBuf> {
    let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    let target = target.unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../target"));
    let folder = target.join("clients_own").join(language);
    fs::create_dir_all(&folder)?;
    Ok(folder.canonicalize()?)
}

/// Copies `source` into `folder` unless the copy exists, and returns its path.
pub(crate) fn copy(source: &Path, folder: &Path) -> Result<PathBuf> {
    let copy = folder.join(source.file_name().context("a package's folder has a name")?);
    if !copy.exists() {
        let unfinished = folder.join("unfinished");
        if unfinished.exists() {
            fs::remove_dir_all(&unfinished)?;
        }
        copy_tree(source, &unfinished).with_context(|| format!("copy {}", source.display()))?;
        fs::rename(&unfinished, &copy)?;
    }
    Ok(copy)
}

/// Copies a directory tree without its permissions, so that the copy is writable.
fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &to)?
        } else {
            fs::write(to, fs::read(entry.path())?)?
        }
    }
    Ok(())
}

/// Runs a command and returns its stdout. Its stderr is passed through.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.stderr(std::process::Stdio::inherit()).output();
    let output = output.with_context(|| format!("run {}", command.get_program().display()))?;
    if !output.status.success() {
        bail!("{command:?}: {}", output.status);
    }
    Ok(String::from_utf8(output.stdout)?)
}
