//! Runs the code blocks of a page as a reader would paste them into a shell. Each page gets its own temporary
//! folder and its own ports.
//!
//! The documentation tests call this module. It has no special cases for individual pages.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Result, ensure};
use magnetar_tests::etcd;
use magnetar_tests::process::{binary, free_block};
use magnetar_tests::role::Role;
use magnetar_tests::site::Site;
use regex::{Captures, Regex};
use tempfile::TempDir;

use super::page::{Block, root};

/// The port numbers that the pages use. A session replaces each with its first free port plus the index in
/// this array. The order starts with that in which `magnetar local` assigns ports from
/// `MAGNETAR_PORT_BASE`; 0 is a port that no page mentions.
const PORTS: [u16; 30] = [
    2379, 0, 3181, 3182, 3183, 3184, 8001, 8002, 8003, 8004, 6650, 8080, 6660, 8090, 3185, 8005, 9092, 6651,
    8443, 5672, 9876, 61616, 9192, 6670, 8100, 0, 0, 0, 9093, 5671,
];
/// Number of ports of a session. A local cluster uses those after the first 20 for other protocols and added processes.
const SESSION_PORTS: u16 = 54;
/// Timeout for the commands of one block, long enough for a busy machine.
const TIMEOUT_SECONDS: &str = "120";
/// The command with which the pages run the program from a checkout. A session runs the built binary instead.
const FROM_SOURCE: &str = "cargo run --release -p magnetar --";

/// The flag that opens all listeners, with the ports that it implies, so that a session can replace them.
const USUAL_PORTS: &str =
    "--all-protocols --kafka-port 9092 --amqp-port 5672 --rocketmq-port 9876 --openwire-port 61616";

/// The folder, ports and servers of one page. Dropping the session stops the servers that the page started.
pub(crate) struct Session {
    folder: TempDir,
    first_port: u16,
    servers: Vec<Role>,
}

impl Session {
    /// Creates a session in a temporary folder that has the checkout's `deploy/`, with `magnetar` and `etcd`
    /// in `PATH`.
    pub(crate) fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join("bin"))?;
        std::os::unix::fs::symlink(root().join("deploy").canonicalize()?, folder.path().join("deploy"))?;
        std::os::unix::fs::symlink(binary(), folder.path().join("bin/magnetar"))?;
        if let Ok(etcd) = etcd::program() {
            std::os::unix::fs::symlink(etcd, folder.path().join("bin/etcd"))?;
        }
        // Sessions that reserve at the same time would interrupt each other's blocks.
        static RESERVING: Mutex<()> = Mutex::new(());
        let _turn = RESERVING.lock();
        Ok(Self { folder, first_port: free_block(SESSION_PORTS)?, servers: Vec::new() })
    }

    /// Runs a block. Returns an error if a command fails or an expected line is missing from the output.
    pub(crate) fn run(&mut self, block: &Block) -> Result<()> {
        let code = block.code.replace(FROM_SOURCE, "magnetar").replace("--all-protocols", USUAL_PORTS);
        let code = self.with_session_ports(&code);
        let printed = match block.language.as_str() {
            "python" => self.python(&code)?,
            _ => self.shell(&code)?,
        };
        let mut left = printed.lines();
        for expected in &block.printed {
            let expected = self.with_session_ports(expected);
            ensure!(
                left.any(|line| line_matches(&expected, line)),
                "the expected line '{expected}' is missing from the output:\n{printed}"
            );
        }
        Ok(())
    }

    /// Returns `text` with each port in [`PORTS`] replaced by this session's port.
    fn with_session_ports(&self, text: &str) -> String {
        let port = Regex::new("(:|port )([0-9]{4,5})\\b").expect("the port pattern is valid");
        let replace = |found: &Captures| {
            let index = PORTS.iter().position(|port| port.to_string() == found[2]);
            let port = index.map_or(found[2].to_owned(), |index| self.port(index).to_string());
            format!("{}{port}", &found[1])
        };
        port.replace_all(text, replace).into_owned()
    }

    fn port(&self, index: usize) -> u16 {
        self.first_port + u16::try_from(index).expect("a port index fits in u16")
    }

    fn environment(&self) -> Vec<String> {
        let broker = self.port(10);
        let http = self.port(11);
        let path = std::env::var("PATH").unwrap_or_default();
        vec![
            format!("PATH={}:{path}", self.folder.path().join("bin").display()),
            format!("MAGNETAR_PORT_BASE={}", self.first_port),
            format!("MAGNETAR_STANDALONE_BROKER_PORT={broker}"),
            format!("MAGNETAR_STANDALONE_HTTP_PORT={http}"),
            format!("MAGNETAR_STANDALONE_BROKER_TLS_PORT={}", self.port(17)),
            format!("MAGNETAR_STANDALONE_HTTPS_PORT={}", self.port(18)),
            format!("MAGNETAR_CLIENT_SERVICE_URL=pulsar://127.0.0.1:{broker}"),
            format!("MAGNETAR_ADMIN_URL=http://127.0.0.1:{http}"),
        ]
    }

    /// Runs a shell block and returns its output. A line that starts a server runs in the background, as if
    /// in another terminal.
    fn shell(&mut self, code: &str) -> Result<String> {
        let mut printed = String::new();
        let mut commands = String::new();
        for line in code.lines() {
            if is_server(line) {
                printed += &self.commands(&std::mem::take(&mut commands))?;
                printed += &self.serve(line)?;
            } else {
                commands += line;
                commands += "\n";
            }
        }
        Ok(printed + &self.commands(&commands)?)
    }

    fn commands(&self, commands: &str) -> Result<String> {
        self.output(Command::new("timeout").args([
            TIMEOUT_SECONDS,
            "sh",
            "-euc",
            &format!("exec 2>&1\n{commands}"),
        ]))
    }

    fn python(&self, code: &str) -> Result<String> {
        let python = std::env::var_os("MAGNETAR_PYTHON").unwrap_or_else(|| "python3".into());
        self.output(Command::new("timeout").arg(TIMEOUT_SECONDS).arg(python).args(["-c", code]))
    }

    fn output(&self, command: &mut Command) -> Result<String> {
        let environment = self.environment();
        let variables = environment.iter().filter_map(|variable| variable.split_once('='));
        let output = command.current_dir(self.folder.path()).envs(variables).output()?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}:\n{printed}{errors}", output.status);
        Ok(printed)
    }

    /// Fails if a server would listen on a port that is not this session's, because pages run at the same time.
    fn check_ports(&self, line: &str) -> Result<()> {
        let flag = Regex::new("-port ([0-9]+)").expect("the port pattern is valid");
        for found in flag.captures_iter(line) {
            let port: u16 = found[1].parse()?;
            let is_own = (0..PORTS.len()).any(|index| self.port(index) == port);
            ensure!(
                port == 0 || is_own,
                "port {port} is missing from the list in tests/system/documents/session.rs"
            );
        }
        Ok(())
    }

    /// Starts the server of a command line and returns its ready line.
    fn serve(&mut self, line: &str) -> Result<String> {
        self.check_ports(line)?;
        let folder = self.folder.path().display().to_string();
        let environment = self.environment();
        let variables: Vec<_> =
            ["-C", &folder].into_iter().chain(environment.iter().map(String::as_str)).collect();
        let words: Vec<_> = line.split_whitespace().skip(1).map(|word| word.trim_matches('"')).collect();
        let role = Role::start_at(&Site::local_with(&variables), &words)?;
        let fields = ["id", "broker", "bookie", "http"]
            .iter()
            .filter_map(|name| role.ready_field(name).map(|value| format!(" {name}={value}")));
        let ready = format!("magnetar {} ready{}\n", words[0], fields.collect::<String>());
        self.servers.push(role);
        Ok(ready)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // A page that failed partway has not run its own command to stop the cluster.
        if self.folder.path().join("cluster").exists() {
            let _ = self.commands("magnetar local stop");
        }
    }
}

/// Returns whether a command line starts a server, which stays in the foreground.
fn is_server(line: &str) -> bool {
    let words: Vec<_> = line.split_whitespace().take(3).collect();
    match words[..] {
        ["magnetar", "standalone" | "broker", ..] => true,
        ["magnetar", "bookie", flag] => flag.starts_with("--"),
        _ => false,
    }
}

/// Returns whether `line` contains `expected`, ignoring the amount of whitespace. `…` matches any text.
fn line_matches(expected: &str, line: &str) -> bool {
    let spaced = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let line = spaced(line);
    let mut rest = line.as_str();
    expected.split('…').map(spaced).all(|part| {
        let found = rest.split_once(&part);
        rest = found.map_or(rest, |(_, behind)| behind);
        found.is_some()
    })
}

/// Returns a program that the blocks need and that is not installed, if there is one.
pub(crate) fn missing_program(blocks: &[Block]) -> Option<&'static str> {
    let uses = |what: &str| blocks.iter().any(|block| block.is_run && block.code.contains(what));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has = |program: &str| std::env::split_paths(&path).any(|dir: PathBuf| dir.join(program).is_file());
    match () {
        () if uses("magnetar local ") && etcd::program().is_err() => Some("etcd"),
        () if uses("curl ") && !has("curl") => Some("curl"),
        () if uses("openssl ") && !has("openssl") => Some("openssl"),
        () => None,
    }
}
