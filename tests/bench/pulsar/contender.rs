//! One side's standalone. It is stopped while the other one is measured.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_tests::process::free_block;
use magnetar_tests::secured::Secrets;
use magnetar_tests::{http, usage, wait};
use rustix::process::{Pid, Signal, kill_process};

use super::apache::Apache;
use crate::server::Running;

const START_MAX: Duration = Duration::from_secs(120);

pub(super) enum Program {
    /// With more flags.
    Magnetar(PathBuf, String),
    Apache(Apache),
}

pub(super) struct Contender {
    process: Running,
    command: Command,
    /// The folder that it and its clients run in.
    pub(super) secrets: Secrets,
    /// The protocol, HTTP, TLS.
    ports: [u16; 3],
    pub(super) ready_in: Duration,
}

impl Contender {
    /// `client` is the binary of `magnetar perf`.
    pub(super) fn start(program: &Program, client: &Path, bookies: u32) -> Result<Self> {
        let (secrets, first) = (Secrets::for_program(client.into())?, free_block(3)?);
        let ports @ [broker, http, tls] = [first, first + 1, first + 2];
        let mut command = match program {
            Program::Apache(apache) => apache.standalone(&secrets.path(""), bookies, ports)?,
            Program::Magnetar(binary, flags) => {
                let line = format!(
                    "standalone --bookies {bookies} --broker-port {broker} --http-port {http} --broker-tls-port {tls} \
                     --https-port 0 --advertise localhost --tls-cert member.pem --tls-key member.key --tls-ca ca.pem {flags}"
                );
                let mut command = Command::new(binary.canonicalize()?);
                command.args(line.split_whitespace()).current_dir(secrets.path(""));
                command
            }
        };
        let log = File::create(secrets.path("log"))?;
        let process = Running(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        let mut started = Self { process, command, secrets, ports, ready_in: Duration::ZERO };
        started.ready_in = started.wait_until_ready()?;
        Ok(started)
    }

    /// Gives how long that took.
    fn wait_until_ready(&mut self) -> Result<Duration> {
        let (namespace, clock) =
            (format!("{}/admin/v2/namespaces/public/default", self.http_url()), SystemClock::default());
        while !http::get(&namespace).is_ok_and(|answer| answer.status == 200) {
            let is_starting = self.process.0.try_wait()?.is_none() && clock.now() < START_MAX;
            let log = self.secrets.path("log");
            ensure!(is_starting, "{:?} does not start:\n{}", self.command, fs::read_to_string(log)?);
            wait::pause(clock.now() / 50);
        }
        Ok(clock.now())
    }

    /// SIGKILL, and a start over the same data.
    pub(super) fn kill_and_restart(&mut self) -> Result<()> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        self.process = Running(self.command.spawn()?);
        self.wait_until_ready().map(drop)
    }

    pub(super) fn http_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[1])
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub(super) fn url(&self, tls: bool) -> String {
        match tls {
            true => format!("pulsar+ssl://localhost:{}", self.ports[2]),
            false => format!("pulsar://localhost:{}", self.ports[0]),
        }
    }

    /// Lets it run for the time of `work`.
    pub(super) fn awake<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        kill_process(Pid::from_child(&self.process.0), Signal::CONT)?;
        let done = work();
        kill_process(Pid::from_child(&self.process.0), Signal::STOP)?;
        // What it left in the page cache would be written during the other side's turn.
        rustix::fs::syncfs(File::open(self.secrets.path(""))?)?;
        done
    }

    /// Percent of a core, once the start has had as long to settle.
    pub(super) fn idle_percent(&self, span: Duration) -> Result<f64> {
        wait::pause(span);
        let before = usage::cpu_seconds(self.pid())?;
        wait::pause(span);
        Ok((usage::cpu_seconds(self.pid())? - before) * 100.0 / span.as_secs_f64())
    }

    /// Takes a topic out of the broker's cache, and all files out of the page cache. What bookies cache themselves stays.
    pub(super) fn cool(&self, topic: &str) -> Result<()> {
        let answer = http::put(
            &format!("http://localhost:{}/admin/v2/persistent/public/default/{topic}/unload", self.ports[1]),
            None,
        )?;
        ensure!(answer.status == 204, "unload {topic}: {answer:?}");
        uncache(&self.secrets.path("data"));
        Ok(())
    }
}

/// Files may go meanwhile.
fn uncache(path: &Path) {
    if let Ok(entries) = fs::read_dir(path) {
        entries.flatten().for_each(|entry| uncache(&entry.path()));
    } else if let Ok(file) = File::open(path) {
        let _ = file.sync_data();
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}
