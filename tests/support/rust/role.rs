//! Runs a `magnetar` process of any role, and captures its ready line and its log.

use crate::process::binary;
use crate::site::Site;
use crate::wait;
use anyhow::{Context, Result, bail, ensure};
use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// Timeout for the ready line. Long enough for a debug build on a busy two-core machine; the benchmarks
/// measure the startup time itself.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for an expected log line of a running process.
const LOG_LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the end of a killed process's log. A child of that process can keep the pipe open for ever.
const LOG_END_TIMEOUT: Duration = Duration::from_secs(5);

/// A running process that has printed its ready line. Dropping it kills the process.
pub struct Role {
    child: Child,
    program: PathBuf,
    args: Vec<OsString>,
    site: Site,
    ready_line: String,
    log: Arc<Mutex<Vec<String>>>,
    /// The thread that copies stderr into `log`. It ends when every writer has closed the pipe.
    logging: JoinHandle<()>,
}

impl Role {
    /// Starts `magnetar` with `args` and waits for the ready line.
    pub fn start(args: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self> {
        Self::start_at(&Site::local(), args)
    }

    /// Like [`start`](Self::start), but on the given site.
    pub fn start_at(site: &Site, args: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self> {
        Self::spawn(site, binary(), args)
    }

    /// Like [`start`](Self::start), but runs `program` instead of the binary that cargo built.
    pub fn start_program(
        program: &Path,
        args: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self> {
        Self::spawn(&Site::local(), program.into(), args)
    }

    /// Starts `program` on `site` and waits for the ready line.
    pub fn spawn(
        site: &Site,
        program: PathBuf,
        args: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self> {
        let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        let mut child = site
            .command(&program)
            .args(&args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("start magnetar {args:?}"))?;
        let log = Arc::new(Mutex::new(Vec::new()));
        let (ready_to, ready) = std::sync::mpsc::channel();
        let stdout = child.stdout.take().context("piped stdout")?;
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = ready_to.send(line);
            }
        });
        let stderr = child.stderr.take().context("piped stderr")?;
        let lines = log.clone();
        let logging = std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                lines.lock().expect("log").push(line);
            }
        });
        let mut process =
            Self { child, program, args, site: site.clone(), ready_line: String::new(), log, logging };
        match ready.recv_timeout(READY_TIMEOUT) {
            Ok(line) if line.contains(" ready ") => {
                process.ready_line = line;
                Ok(process)
            }
            other => {
                let _ = process.child.kill();
                let status = process.child.wait()?;
                process.log_ends_within(LOG_END_TIMEOUT);
                bail!("no ready line ({other:?}), {status}; log:\n{}", process.log().join("\n"))
            }
        }
    }

    /// Returns the value of the `name=` field of the ready line.
    pub fn ready_field(&self, name: &str) -> Option<&str> {
        let words = self.ready_line.split(' ');
        words.filter_map(|word| word.split_once('=')).find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Restarts the process with the same arguments after it has exited.
    pub fn restart(&mut self) -> Result<()> {
        let again = Self::spawn(&self.site, self.program.clone(), self.args.clone())?;
        *self = again;
        Ok(())
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the lines that have been collected so far. The latest lines of a running process may be
    /// missing, so stop it first or use [`wait_for_log`](Self::wait_for_log).
    pub fn log(&self) -> Vec<String> {
        self.log.lock().expect("log").clone()
    }

    /// Waits for a log line that contains all `parts`. Panics if none arrives.
    pub fn wait_for_log(&self, parts: &[&str]) {
        wait::until(&format!("a log line with {parts:?}"), LOG_LINE_TIMEOUT, || {
            self.log().into_iter().find(|line| parts.iter().all(|part| line.contains(*part)))
        });
    }

    /// Waits up to `limit` for the end of stderr, and returns whether the log is complete.
    fn log_ends_within(&self, limit: Duration) -> bool {
        wait::holds_within(limit, || self.logging.is_finished())
    }

    /// Kills the process with SIGKILL, and waits for its exit and the rest of its log.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        self.log_ends_within(LOG_END_TIMEOUT);
        Ok(())
    }

    /// Sends SIGTERM and waits up to `limit` for the process to exit, and again for the rest of its log.
    pub fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let child = &mut self.child;
        let status = wait::until("exit after SIGTERM", limit, || child.try_wait().ok().flatten());
        ensure!(self.log_ends_within(limit), "stderr is still open {limit:?} after the process exited");
        Ok(status)
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            self.log_ends_within(LOG_END_TIMEOUT);
            let words: Vec<_> = self.args.iter().map(|word| word.to_string_lossy()).collect();
            eprintln!("--- log of magnetar {}\n{}\n---", words.join(" "), self.log().join("\n"));
        }
    }
}

/// Runs `magnetar` with arguments that must make it fail. Returns its error line and its exit code.
pub fn failed_start(args: impl IntoIterator<Item = impl Into<OsString>>) -> Result<(String, Option<i32>)> {
    let output =
        Command::new(binary()).args(args.into_iter().map(Into::into)).stdin(Stdio::null()).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines = stderr.lines().filter(|line| line.starts_with("magnetar: "));
    Ok((lines.collect::<Vec<_>>().join("\n"), output.status.code()))
}
