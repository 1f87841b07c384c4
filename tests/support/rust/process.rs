//! Runs `magnetar standalone` for a test, and reserves free ports for test processes.

use crate::role::Role;
use anyhow::{Result, bail};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::OsString;
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Mutex;
use std::time::Duration;

/// Returns the path of the `magnetar` binary: MAGNETAR_BIN, or else the one that cargo built next to the
/// running executable.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("MAGNETAR_BIN") {
        return PathBuf::from(path);
    }
    let running = std::env::current_exe().expect("a running program has a path");
    // A test runs from target/<profile>/deps.
    let is_profile = |dir: &&Path| !dir.ends_with("deps");
    let profile = running.ancestors().skip(1).find(is_profile).expect("a program is in a directory");
    let binary = profile.join("magnetar");
    assert!(binary.exists(), "{} is missing: run `cargo build -p magnetar` first", binary.display());
    binary
}

/// First port that tests use. The range lies below the kernel's ephemeral ports, because an outgoing
/// connection could otherwise take a port while its server restarts.
const FIRST_PORT: u16 = 10_000;
const PORTS: u16 = 20_000;

/// Test processes that run at the same time reserve ports in ranges of this size.
const RANGE: u16 = 100;

/// The port reservations of this process.
struct Ports {
    /// Number of ports that this process has tried.
    tried: u16,
    /// A locked file for each reserved range. The lock ends with the process.
    ranges: BTreeMap<u16, File>,
}

impl Ports {
    /// Reserves the range that contains `port`. Returns false if another process holds it.
    fn reserve(&mut self, port: u16) -> bool {
        let first = port - port % RANGE;
        if let Entry::Vacant(range) = self.ranges.entry(first) {
            let path = std::env::temp_dir().join(format!("magnetar-test-ports-{first}.lock"));
            // Another user's file can be locked, but not opened for writing.
            match File::open(&path).or_else(|_| File::create(&path)) {
                Ok(file) if file.try_lock().is_ok() => range.insert(file),
                _ => return false,
            };
        }
        true
    }
}

/// Returns two neighbouring free ports that no other test gets, in this process or in another one. They stay reserved
/// while a server is down between two starts.
pub fn free_ports() -> Result<(u16, u16)> {
    static OWN: Mutex<Ports> = Mutex::new(Ports { tried: 0, ranges: BTreeMap::new() });
    let mut own = OWN.lock().expect("no thread panics while it reserves ports");
    let start = u16::try_from(std::process::id() % u32::from(PORTS / RANGE))? * RANGE;
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    for _ in 0..PORTS / 2 {
        let port = FIRST_PORT + (start + own.tried) % PORTS;
        own.tried = (own.tried + 2) % PORTS;
        if own.reserve(port) && is_free(port) && is_free(port + 1) {
            return Ok((port, port + 1));
        }
    }
    bail!("no free ports from {FIRST_PORT} on")
}

/// Reserves `count` consecutive free ports that no other test gets, and returns the first.
pub fn free_block(count: u16) -> Result<u16> {
    let (mut first, mut last) = free_ports()?;
    while last - first + 1 < count {
        let (next, end) = free_ports()?;
        if next != last + 1 {
            first = next;
        }
        last = end;
    }
    Ok(first)
}

/// A running `magnetar standalone`. Dropping it kills the process.
pub struct Standalone {
    role: Role,
    ports: (u16, u16),
}

impl Standalone {
    /// Starts a standalone on free ports with its data in `data_dir`, and waits for the ready line.
    pub fn start(data_dir: &Path) -> Result<Self> {
        let ports = free_ports()?;
        let broker = ports.0.to_string();
        let http = ports.1.to_string();
        let words = ["standalone", "--broker-port", &broker, "--http-port", &http, "--data-dir"];
        let words = words.into_iter().map(OsString::from).chain([data_dir.as_os_str().to_owned()]);
        Ok(Self { role: Role::start(words)?, ports })
    }

    /// Like [`start`](Self::start), but first initialises the directory with three bookies.
    pub fn start_replicated(data_dir: &Path) -> Result<Self> {
        let words = ["standalone", "--bookies", "3", "--broker-port", "0", "--http-port", "0", "--data-dir"];
        Role::start(words.into_iter().map(OsString::from).chain([data_dir.into()]))?.kill()?;
        Self::start(data_dir)
    }

    /// Restarts the process on the same ports and data directory after it has exited.
    pub fn restart(&mut self) -> Result<()> {
        self.role.restart()
    }

    /// Returns the service URL, `pulsar://host:port`.
    pub fn service_url(&self) -> String {
        format!("pulsar://{}", self.broker_address())
    }

    /// Returns the `host:port` of the binary protocol.
    pub fn broker_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.0)
    }

    /// Returns the URL of the admin REST API, `http://host:port`.
    pub fn http_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.1)
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.role.pid()
    }

    /// Returns the lines that the process has logged so far.
    pub fn log(&self) -> Vec<String> {
        self.role.log()
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.role.kill()
    }

    /// Sends SIGTERM and waits up to `limit` for the process to exit.
    pub fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.role.terminate(limit)
    }
}
