//! Starts members of a local cluster. Either all of them become ready, or those that were started are stopped again.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use magnetar_common::clock::{Clock, SystemClock};

use super::directory::{Directory, Lock};
use super::etcd;
use super::layout::{Layout, Member, Name, PROTOCOL_PORTS, Role};
use super::process::{self, POLL_INTERVAL};
use crate::signals::StopSignals;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Size above which a log is set aside at the next start, replacing the one before it.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// Maximum amount of a starting process's output that is searched.
const READ_BYTES_MAX: u64 = 1 << 20;
const CAUSE_CHARS_MAX: usize = 600;
/// A drain waits this long for the writer of an open ledger, and the topics of a trial are often idle.
const GRACE_SECONDS: &str = "2";
const GRACE_VARIABLE: &str = "MAGNETAR_BOOKIE_OPEN_LEDGER_GRACE";
const SETTING_PREFIXES: [&str; 5] =
    ["MAGNETAR_BROKER_", "MAGNETAR_BOOKIE_", "MAGNETAR_STANDALONE_", "MAGNETAR_TLS_", "MAGNETAR_CREDENTIALS"];

/// A process that this command has started.
struct Started {
    name: Name,
    child: Child,
    /// The length of the log before this start.
    log_offset: u64,
}

/// Fails if another program listens on a port of the members. `is_new` means that the user can still choose other ports.
pub(super) fn check_ports(members: &[Member], is_new: bool) -> Result<()> {
    for member in members {
        for (purpose, port) in &member.ports {
            let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, *port)) else { continue };
            let what = format!("the {purpose} port of {}", member.name);
            if error.kind() != ErrorKind::AddrInUse {
                bail!("cannot listen on port {port}, {what}: {error}");
            }
            let is_optional = PROTOCOL_PORTS.iter().any(|(protocol, _)| protocol == purpose);
            let alternative = match (is_new, is_optional) {
                (false, _) => "",
                (true, false) => ", or choose other ports with --port-base",
                (true, true) => ", choose other ports with --port-base, or pass --pulsar-only",
            };
            bail!("port {port}, {what}, is in use; stop the program that uses it{alternative}");
        }
    }
    Ok(())
}

/// Starts the members, which must be sorted and not running. A stop signal cancels the start.
pub(super) async fn start(
    directory: &Directory,
    layout: &Layout,
    members: &[Member],
    lock: &Lock,
) -> Result<()> {
    let mut signals = StopSignals::install()?;
    let mut started = Vec::new();
    let outcome = tokio::select! {
        outcome = start_in_order(directory, layout, members, &mut started) => outcome,
        () = signals.received() => Err(anyhow!("the start was interrupted")),
    };
    if outcome.is_err() {
        let names: Vec<_> = started.iter().map(|process| process.name).collect();
        let stopped = process::stop(directory, &names, lock).await;
        // This also ends a process whose pid file could not be written.
        for Started { child, .. } in &mut started {
            if child.kill().is_ok() && stopped.is_ok() {
                let _ = child.wait();
            }
        }
    }
    // The controller outlives the servers that it starts, which would otherwise remain as zombies.
    for Started { mut child, .. } in started {
        std::thread::spawn(move || child.wait());
    }
    outcome
}

async fn start_in_order(
    directory: &Directory,
    layout: &Layout,
    members: &[Member],
    started: &mut Vec<Started>,
) -> Result<()> {
    for layer in members.chunk_by(|a, b| a.name.role == b.name.role) {
        let first = started.len();
        for member in layer {
            let name = member.name;
            let process = spawn(directory, name, command(directory, layout, member)?)
                .with_context(|| format!("cannot start {name}"))?;
            let pid = process.child.id();
            started.push(process);
            let path = directory.file(name, "pid");
            fs::write(&path, format!("{pid}\n"))
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        for process in &mut started[first..] {
            wait_until_ready(directory, process).await?;
        }
    }
    Ok(())
}

fn command(directory: &Directory, layout: &Layout, member: &Member) -> Result<Command> {
    let role = member.name.role;
    let data = directory.data(member.name);
    if role == Role::Etcd {
        let program = etcd::find(None, layout.etcd.as_deref())?;
        return Ok(etcd::command(&program, member, &data, super::folder(layout)?.as_ref()));
    }
    let mut command = Command::new(std::env::current_exe().context("cannot find this program's own file")?);
    // A server refuses to start with security settings that are meant for another role or for the command line, and the
    // controller would hand them on.
    for (name, _) in std::env::vars_os() {
        let is_setting = SETTING_PREFIXES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix));
        if is_setting && name != GRACE_VARIABLE {
            command.env_remove(name);
        }
    }
    if role == Role::Controller {
        command.args(["local", "control", "--dir"]).arg(directory.path()).env_remove(GRACE_VARIABLE);
        return Ok(command);
    }
    command.args([&role.to_string(), "--metadata", &layout.metadata_url(), "--bind", "127.0.0.1"]);
    for (purpose, port) in &member.ports {
        let flag = if purpose == "bookie" { "--port".to_owned() } else { format!("--{purpose}-port") };
        command.args([flag, port.to_string()]);
    }
    if let Some(pool) = &member.pool {
        command.args(["--pool", pool.as_str()]);
    }
    // The ports from a port base are consecutive, so RocketMQ's port minus 2 has another use.
    if layout.port_base.is_some() && member.ports.contains_key("rocketmq") {
        command.arg("--rocketmq-no-vip-ports");
    }
    if role == Role::Bookie {
        command.arg("--journal-dir").arg(data.join("journal")).arg("--ledger-dir").arg(data.join("ledgers"));
        command.env(GRACE_VARIABLE, GRACE_SECONDS);
    }
    let own = format!("MAGNETAR_{role}_").to_uppercase();
    command.envs(layout.settings.iter().filter(|(name, _)| name.starts_with(&own)));
    Ok(command)
}

fn spawn(directory: &Directory, name: Name, mut command: Command) -> std::io::Result<Started> {
    let path = directory.file(name, "log");
    if path.metadata().is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
        fs::rename(&path, directory.file(name, "log.old"))?;
    }
    let log = File::options().create(true).append(true).open(path)?;
    let log_offset = log.metadata()?.len();
    command.stdin(Stdio::null()).stdout(File::create(directory.file(name, "out"))?).stderr(log);
    // In a group of its own, the process receives no signal that is meant for the terminal's commands.
    let child = command.process_group(0).spawn()?;
    Ok(Started { name, child, log_offset })
}

async fn wait_until_ready(directory: &Directory, process: &mut Started) -> Result<()> {
    let name = process.name;
    let log = directory.file(name, "log");
    let clock = SystemClock::default();
    let failure = loop {
        if let Some(status) = process.child.try_wait()? {
            break format!("{name} did not start ({status})");
        }
        let is_ready = match name.role {
            Role::Etcd => etcd::is_ready(&text_from(&log, process.log_offset)),
            Role::Bookie | Role::Broker | Role::Controller => {
                text_from(&directory.file(name, "out"), 0).contains(" ready ")
            }
        };
        if is_ready {
            return Ok(());
        }
        if clock.now() > START_TIMEOUT {
            break format!("{name} was not ready after {} s", START_TIMEOUT.as_secs());
        }
        clock.sleep(POLL_INTERVAL).await;
    };
    bail!("{failure}: {}; see {}", last_message(&text_from(&log, process.log_offset)), log.display())
}

/// Returns the text that a file has from an offset on, or as much of it as can be read.
fn text_from(path: &Path, offset: u64) -> String {
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(path)
        && file.seek(SeekFrom::Start(offset)).is_ok()
    {
        let _ = file.take(READ_BYTES_MAX).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the line of a log that most likely names the cause of a failure.
fn last_message(log: &str) -> String {
    let explicit =
        |line: &str| line.strip_prefix("magnetar: ").map(str::to_owned).or_else(|| etcd::message_of(line));
    let last = || log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("its log is empty").to_owned();
    log.lines().rev().find_map(explicit).unwrap_or_else(last).chars().take(CAUSE_CHARS_MAX).collect()
}
