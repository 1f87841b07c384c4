//! Builds the packaged binary, runs it as a standalone and reads its resource usage.
//!
//! The benchmark's main function and its loads use this module. It must not depend on which load is running.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use magnetar_tests::usage;

/// Builds `magnetar` with the packaging profile and returns its path. `MAGNETAR_BIN` overrides the binary.
pub(crate) fn build() -> Result<PathBuf> {
    packaged("magnetar", "magnetar", "MAGNETAR_BIN")
}

/// Builds `binary` of `package` with the packaging profile and returns its path. If the environment variable
/// `instead` is set, returns its value without building.
pub(crate) fn packaged(package: &str, binary: &str, instead: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(instead) {
        return Ok(path.into());
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build.args(["build", "--profile", "dist", "-p", package, "--bin", binary]);
    if !build.status().context("run cargo")?.success() {
        bail!("the build failed");
    }
    let here = std::env::current_exe()?;
    let target = here.ancestors().nth(2).context("the bench executable must be in target/<profile>")?;
    Ok(target.join("dist").join(binary))
}

/// A child process that is killed when dropped.
pub(crate) struct Running(pub(crate) Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running `magnetar standalone` on free ports.
pub(crate) struct Server {
    child: Child,
    service_url: String,
}

impl Server {
    /// Starts a standalone with three bookies, like [`Self::start_with`].
    pub(crate) fn start(binary: &Path, data_dir: &Path) -> Result<(Self, Duration)> {
        Self::start_with(binary, data_dir, 3)
    }

    /// Starts a standalone in `data_dir`. Also returns the time from the spawn to the ready line.
    #[expect(clippy::disallowed_methods, reason = "a bench measures the real time")]
    pub(crate) fn start_with(binary: &Path, data_dir: &Path, bookies: u32) -> Result<(Self, Duration)> {
        fs::create_dir_all(data_dir)?;
        let log = File::create(data_dir.with_extension("log"))?;
        let started = Instant::now();
        let mut child = Command::new(binary)
            .args([
                "standalone",
                "--bookies",
                &bookies.to_string(),
                "--broker-port",
                "0",
                "--http-port",
                "0",
                "--data-dir",
            ])
            .arg(data_dir)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .context("start magnetar standalone")?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("piped stdout")?).read_line(&mut line)?;
        let ready = started.elapsed();
        let url = line.split_whitespace().find_map(|word| word.strip_prefix("broker="));
        let Some(service_url) = url.map(str::to_owned) else {
            let log = fs::read_to_string(data_dir.with_extension("log"))?;
            bail!("no ready line; {}; log:\n{log}", child.wait()?);
        };
        Ok((Self { child, service_url }, ready))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn service_url(&self) -> &str {
        &self.service_url
    }

    /// Measures the idle process for `span`. Returns its CPU usage in percent of a core and its resident
    /// memory in MB.
    #[expect(clippy::disallowed_methods, reason = "a bench measures over real time")]
    pub(crate) fn idle(&self, span: Duration) -> Result<(f64, f64)> {
        let before = self.cpu_seconds()?;
        std::thread::sleep(span);
        let used = self.cpu_seconds()? - before;
        Ok((used / span.as_secs_f64() * 100.0, self.rss_mb()?))
    }

    /// Returns the CPU time of the process so far, in user and system mode.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        usage::cpu_seconds(self.child.id())
    }

    /// Returns the CPU time with nanosecond resolution, excluding the bookie's journal and flush threads,
    /// which keep working after publishing ends.
    pub(crate) fn cpu_seconds_without_bookie(&self) -> Result<f64> {
        usage::cpu_seconds_of_threads(self.child.id(), "bookie-")
    }

    /// Returns the resident memory in MB (10^6 bytes).
    pub(crate) fn rss_mb(&self) -> Result<f64> {
        usage::rss_mb(self.child.id())
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn stop(&mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        if !status.success() {
            bail!("magnetar standalone ended with {status}");
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
