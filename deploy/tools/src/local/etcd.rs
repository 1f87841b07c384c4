//! Finds the etcd program, and builds the command line of a local cluster's single etcd member.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::layout::Member;
use crate::credentials::Folder;

/// Parts of the log line with which the releases of etcd report that they serve clients.
const READY_TEXTS: [&str; 4] = [
    "ready to serve client requests",
    "serving client traffic",
    "serving client requests",
    "serving insecure client requests",
];

/// Returns the program that the user has named, or else that of the last start, or else the one in `PATH`.
pub(super) fn find(named: Option<&Path>, last_used: Option<&Path>) -> Result<PathBuf> {
    if let Some(named) = named {
        return resolve(named)
            .with_context(|| format!("--etcd {}: there is no such program", named.display()));
    }
    last_used.and_then(resolve).or_else(|| resolve(Path::new("etcd"))).context(
        "a cluster needs etcd, which is not in PATH; install it with `apt-get install etcd-server` or from \
         https://github.com/etcd-io/etcd/releases, or name the program with --etcd",
    )
}

/// Finds a program as a shell does: a name without a slash is searched in `PATH`.
fn resolve(program: &Path) -> Option<PathBuf> {
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let found = if program.components().count() > 1 {
        Some(program.to_owned()).filter(is_program)
    } else {
        std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(program)).find(is_program)
    };
    std::path::absolute(found?).ok()
}

pub(super) fn command(program: &Path, member: &Member, data: &Path, credentials: Option<&Folder>) -> Command {
    let scheme = if credentials.is_some() { "https" } else { "http" };
    let clients = format!("{scheme}://{}", member.address("client"));
    let peers = format!("{scheme}://{}", member.address("peer"));
    let mut command = Command::new(program);
    if let Some(folder) = credentials {
        for prefix in ["--", "--peer-"] {
            command.arg(format!("{prefix}cert-file")).arg(folder.identity().certificate);
            command.arg(format!("{prefix}key-file")).arg(folder.identity().key);
            command.arg(format!("{prefix}trusted-ca-file")).arg(folder.authority());
            command.arg(format!("{prefix}client-cert-auth"));
        }
    }
    command.args(["--name", "local", "--logger", "zap", "--log-outputs", "stderr", "--data-dir"]).arg(data);
    command.args(["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"]);
    command.args(["--quota-backend-bytes", "4294967296", "--snapshot-count", "10000"]);
    command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
    command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
    command.args(["--initial-cluster", &format!("local={peers}")]);
    // The variables of another etcd would conflict with these flags, or open further listeners.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("ETCD_") && name != "ETCD_UNSUPPORTED_ARCH" {
            command.env_remove(name);
        }
    }
    command
}

pub(super) fn is_ready(log: &str) -> bool {
    READY_TEXTS.iter().any(|text| log.contains(text))
}

/// Returns the message and the error of a line of etcd's log, without its stack trace.
pub(super) fn message_of(line: &str) -> Option<String> {
    let record: serde_json::Value = serde_json::from_str(line).ok()?;
    let message = record["msg"].as_str()?;
    Some(record["error"].as_str().map_or_else(|| message.to_owned(), |error| format!("{message}: {error}")))
}
