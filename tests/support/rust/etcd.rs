//! Runs a private etcd cluster for a test, on free ports and with its data in temporary directories.
//!
//! The etcd binary is taken from MAGNETAR_ETCD, which `tests/run` sets, or else from PATH.

use crate::process::free_ports;
use crate::site::Site;
use crate::{http, wait};
use anyhow::{Context, Result, ensure};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// Timeout for startup and election. They take about a second on an idle machine, but on a busy disk each of
/// their many fsyncs can take that long.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the path of the etcd binary, or the reason why it was not found.
pub fn program() -> Result<PathBuf, String> {
    if let Some(path) = std::env::var_os("MAGNETAR_ETCD").map(PathBuf::from) {
        return if path.is_file() { Ok(path) } else { Err(format!("{} is not a file", path.display())) };
    }
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&dirs).map(|dir| dir.join("etcd")).find(|path| path.is_file());
    found.ok_or_else(|| "etcd is not in PATH and MAGNETAR_ETCD is not set (run tests/run)".into())
}

/// Returns the path of the etcd binary. Prints that `test` is skipped and returns `None` if it was not found.
pub fn program_or_skip(test: &str) -> Option<PathBuf> {
    program().inspect_err(|reason| println!("SKIPPED {test}: {reason}")).ok()
}

/// Copies the data directory of an etcd, to back it up or to restore it.
pub fn copy_data(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").args([from, to]).status().context("run cp")?;
    ensure!(status.success(), "cp: {status}");
    Ok(())
}

/// A running etcd cluster. Dropping it kills all members.
pub struct Etcd {
    members: Vec<Member>,
    scheme: &'static str,
}

struct Member {
    program: PathBuf,
    args: Vec<String>,
    dir: TempDir,
    site: Site,
    /// The `host:port` that clients connect to.
    address: String,
    child: Child,
}

impl Etcd {
    /// Starts an empty cluster of one member and waits until it serves.
    pub fn start(program: PathBuf) -> Result<Self> {
        Self::start_with(program, "http", &[])
    }

    /// Like [`start`](Self::start), but serves clients on `scheme` and passes additional flags.
    pub fn start_with(program: PathBuf, scheme: &'static str, flags: &[String]) -> Result<Self> {
        Self::start_at(program, &[Site::local()], scheme, flags)
    }

    /// Like [`start_with`](Self::start_with), but starts one member on each site.
    pub fn start_at(
        program: PathBuf,
        sites: &[Site],
        scheme: &'static str,
        flags: &[String],
    ) -> Result<Self> {
        let ports = sites.iter().map(|_| free_ports()).collect::<Result<Vec<_>>>()?;
        let at: Vec<_> = sites.iter().zip(ports).enumerate().collect();
        let peer_url = |(number, (site, (_, peer))): &(usize, (&Site, (u16, u16)))| {
            format!("test{number}=http://{}:{peer}", site.address)
        };
        let all = at.iter().map(peer_url).collect::<Vec<_>>().join(",");
        let start = |(number, (site, (client, peer))): (usize, (&Site, (u16, u16)))| {
            let address = format!("{}:{client}", site.address);
            let client = format!("{scheme}://{address}");
            let peer = format!("http://{}:{peer}", site.address);
            let args = format!(
                "--name test{number} --listen-client-urls {client} --advertise-client-urls {client} \
                 --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster {all} \
                 --logger zap --log-outputs stderr"
            );
            let args = args.split(' ').map(str::to_owned).chain(flags.iter().cloned()).collect();
            Member::start(program.clone(), args, site.clone(), address)
        };
        let members = at.into_iter().map(start).collect::<Result<_>>()?;
        let mut etcd = Self { members, scheme };
        for member in &mut etcd.members {
            member.wait_until_it_serves(scheme);
        }
        Ok(etcd)
    }

    /// Returns the client `host:port` of the first member.
    pub fn address(&self) -> String {
        self.members[0].address.clone()
    }

    /// Returns the process id and the directory of the first member.
    pub fn process(&self) -> (u32, &Path) {
        (self.members[0].child.id(), self.members[0].dir.path())
    }

    /// Returns the cluster's URL in the format of `--metadata`.
    pub fn url(&self) -> String {
        let urls = self.members.iter().map(|member| format!("{}://{}", self.scheme, member.address));
        format!("etcd:{}", urls.collect::<Vec<_>>().join(","))
    }

    /// Kills all members with SIGKILL and waits for them to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.members.iter_mut().try_for_each(Member::kill)
    }

    /// Restarts all members with the same data and ports.
    pub fn restart(&mut self) -> Result<()> {
        self.kill()?;
        self.members.iter_mut().try_for_each(Member::spawn_again)?;
        for member in &mut self.members {
            member.wait_until_it_serves(self.scheme);
        }
        Ok(())
    }

    /// Kills one member with SIGKILL.
    pub fn kill_member(&mut self, number: usize) -> Result<()> {
        self.members[number].kill()
    }

    /// Restarts a killed member.
    pub fn restart_member(&mut self, number: usize) -> Result<()> {
        self.members[number].spawn_again()?;
        self.members[number].wait_until_it_serves(self.scheme);
        Ok(())
    }

    /// Returns the index of the leader, if there is one.
    pub fn leader(&self) -> Option<usize> {
        self.members
            .iter()
            .position(|member| member.metric("etcd_server_is_leader").is_ok_and(|value| value == 1.0))
    }

    /// Returns the sum of a metric over all its labels and all reachable members.
    pub fn metric(&self, name: &str) -> f64 {
        self.members.iter().filter_map(|member| member.metric(name).ok()).sum()
    }
}

impl Member {
    fn start(program: PathBuf, args: Vec<String>, site: Site, address: String) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let child = spawn(&program, &args, &dir, &site)?;
        Ok(Self { program, args, dir, site, address, child })
    }

    fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    fn spawn_again(&mut self) -> Result<()> {
        self.child = spawn(&self.program, &self.args, &self.dir, &self.site)?;
        Ok(())
    }

    /// Waits until the member responds to a request. The port accepts connections before the member has
    /// joined its cluster, so an open port is not enough. With TLS, only the port is checked.
    fn wait_until_it_serves(&mut self, scheme: &str) {
        wait::until("a response from etcd", READY_TIMEOUT, || {
            if let Ok(Some(status)) = self.child.try_wait() {
                let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
                panic!("etcd ended ({status}); its log:\n{log}");
            }
            match scheme {
                "http" => http::get(&format!("http://{}/version", self.address)).map(drop).ok(),
                _ => TcpStream::connect(&self.address).map(drop).ok(),
            }
        });
    }

    fn metric(&self, name: &str) -> Result<f64> {
        let response = http::get(&format!("http://{}/metrics", self.address))?;
        let value = |line: &str| {
            let rest = line.strip_prefix(name)?;
            let value = rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next())??;
            value.parse::<f64>().ok()
        };
        Ok(response.body.lines().filter_map(value).sum())
    }
}

fn spawn(program: &PathBuf, args: &[String], dir: &TempDir, site: &Site) -> Result<Child> {
    let log = std::fs::OpenOptions::new().create(true).append(true).open(dir.path().join("log"))?;
    site.command(program)
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .args(args)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .with_context(|| format!("start {}", program.display()))
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}
