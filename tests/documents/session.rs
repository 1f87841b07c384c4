//! What a reader does who pastes the blocks of a page into a shell, from top to bottom: in a folder of its own, with servers
//! on ports of its own.
//!
//! Called by the tests of the documents. It must never know what a page is about.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use magnetar_tests::etcd;
use magnetar_tests::process::{binary, free_block};
use magnetar_tests::role::Role;
use magnetar_tests::site::Site;
use regex::{Captures, Regex};
use tempfile::TempDir;

use super::page::{Block, root};

/// Ports as the pages have them. Here they are neighbours, in the order that `deploy/local-cluster` gives them from
/// MAGNETAR_PORT_BASE on; 0 stands for what no page names.
const PORTS: [u16; 17] =
    [2379, 0, 3181, 3182, 3183, 3184, 8001, 8002, 8003, 8004, 6650, 8080, 6660, 8090, 3185, 8005, 9092];
/// For all commands of a block, on a busy machine.
const SECONDS_MAX: &str = "120";
/// How the pages call the program for who has a checkout only.
const FROM_SOURCE: &str = "cargo run --release -p magnetar --";

/// Ends what the page has started when dropped.
pub(crate) struct Session {
    folder: TempDir,
    first_port: u16,
    servers: Vec<Role>,
}

impl Session {
    /// In a folder that looks like a checkout, with the programs in PATH.
    pub(crate) fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join("bin"))?;
        std::os::unix::fs::symlink(root().join("deploy").canonicalize()?, folder.path().join("deploy"))?;
        std::os::unix::fs::symlink(binary(), folder.path().join("bin/magnetar"))?;
        if let Ok(etcd) = etcd::program() {
            std::os::unix::fs::symlink(etcd, folder.path().join("bin/etcd"))?;
        }
        Ok(Self { folder, first_port: free_block(u16::try_from(PORTS.len())?)?, servers: Vec::new() })
    }

    /// Runs a block; an error tells what failed, or what it should have printed.
    pub(crate) fn run(&mut self, block: &Block) -> Result<()> {
        let code = self.here(&block.code).replace(FROM_SOURCE, "magnetar");
        let printed = match block.language.as_str() {
            "python" => self.python(&code)?,
            _ => self.shell(&code)?,
        };
        let mut left = printed.lines();
        for wanted in &block.printed {
            let wanted = self.here(wanted);
            ensure!(
                left.any(|line| is_like(&wanted, line)),
                "'{wanted}' is not in what it prints:\n{printed}"
            );
        }
        Ok(())
    }

    /// With ports that are free here.
    fn here(&self, text: &str) -> String {
        let port = Regex::new("(:|port )([0-9]{4})\\b").expect("a pattern");
        let replace = |found: &Captures| {
            let place = PORTS.iter().position(|port| port.to_string() == found[2]);
            let port = place.map_or(found[2].to_owned(), |place| self.port(place).to_string());
            format!("{}{port}", &found[1])
        };
        port.replace_all(text, replace).into_owned()
    }

    fn port(&self, place: usize) -> u16 {
        self.first_port + u16::try_from(place).expect("few ports")
    }

    fn environment(&self) -> Vec<String> {
        let (broker, http) = (self.port(10), self.port(11));
        let path = std::env::var("PATH").unwrap_or_default();
        vec![
            format!("PATH={}:{path}", self.folder.path().join("bin").display()),
            format!("MAGNETAR_PORT_BASE={}", self.first_port),
            format!("MAGNETAR_STANDALONE_BROKER_PORT={broker}"),
            format!("MAGNETAR_STANDALONE_HTTP_PORT={http}"),
            format!("MAGNETAR_CLIENT_SERVICE_URL=pulsar://127.0.0.1:{broker}"),
            format!("MAGNETAR_ADMIN_URL=http://127.0.0.1:{http}"),
        ]
    }

    /// Commands up to a server, the server, and so on: a reader has a terminal for each.
    fn shell(&mut self, code: &str) -> Result<String> {
        let (mut printed, mut commands) = (String::new(), String::new());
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
            SECONDS_MAX,
            "sh",
            "-euc",
            &format!("exec 2>&1\n{commands}"),
        ]))
    }

    fn python(&self, code: &str) -> Result<String> {
        let python = std::env::var_os("MAGNETAR_PYTHON").unwrap_or_else(|| "python3".into());
        self.output(Command::new("timeout").arg(SECONDS_MAX).arg(python).args(["-c", code]))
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

    /// Gives its ready line.
    fn serve(&mut self, line: &str) -> Result<String> {
        let folder = self.folder.path().display().to_string();
        let environment = self.environment();
        let variables: Vec<_> =
            ["-C", &folder].into_iter().chain(environment.iter().map(String::as_str)).collect();
        let words: Vec<_> = line.split_whitespace().skip(1).collect();
        let role = Role::start_at(&Site::local_with(&variables), &words)?;
        let told = ["id", "broker", "bookie", "http"]
            .iter()
            .filter_map(|name| role.told(name).map(|value| format!(" {name}={value}")));
        let ready = format!("magnetar {} ready{}\n", words[0], told.collect::<String>());
        self.servers.push(role);
        Ok(ready)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // A page that failed half-way has not come to its last line.
        if self.folder.path().join("cluster").exists() {
            let _ = self.commands("deploy/local-cluster stop ./cluster");
        }
    }
}

/// Whether a line starts a role, which would keep the reader's terminal.
fn is_server(line: &str) -> bool {
    let words: Vec<_> = line.split_whitespace().take(3).collect();
    match words[..] {
        ["magnetar", "standalone" | "broker", ..] => true,
        ["magnetar", "bookie", flag] => flag.starts_with("--"),
        _ => false,
    }
}

/// Whether the words of `wanted` are in the line; `…` is anything.
fn is_like(wanted: &str, line: &str) -> bool {
    let spaced = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let line = spaced(line);
    let mut rest = line.as_str();
    wanted.split('…').map(spaced).all(|part| {
        let found = rest.split_once(&part);
        rest = found.map_or(rest, |(_, behind)| behind);
        found.is_some()
    })
}

/// What a page needs that this machine does not have.
pub(crate) fn missing(blocks: &[Block]) -> Option<&'static str> {
    let uses = |what: &str| blocks.iter().any(|block| block.is_run && block.code.contains(what));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has = |program: &str| std::env::split_paths(&path).any(|dir: PathBuf| dir.join(program).is_file());
    match () {
        () if uses("deploy/local-cluster") && etcd::program().is_err() => Some("etcd"),
        () if uses("curl ") && !has("curl") => Some("curl"),
        () => None,
    }
}
