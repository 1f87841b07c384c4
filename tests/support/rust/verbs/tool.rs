//! Runs Apache's pulsar-admin in a long-lived JVM, so that a call takes milliseconds instead of a second.

use crate::java;
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

/// Arguments that make a hanging call fail after 30 seconds.
const TIMEOUT: [&str; 2] = ["--request-timeout", "30"];

/// The running pulsar-admin process. Dropping it kills the process.
pub(super) struct Tool {
    child: Child,
    calls: ChildStdin,
    answers: BufReader<ChildStdout>,
}

/// The result of one pulsar-admin call.
#[derive(Debug)]
pub(super) struct CallOutput {
    /// Whether the exit status would be 0.
    pub(super) succeeded: bool,
    /// Standard output.
    pub(super) output: String,
    /// Standard error.
    pub(super) errors: String,
}

impl Tool {
    /// Starts pulsar-admin from the build directory of the Java programs.
    pub(super) fn start(built: &Path, service_url: &str, http_url: &str) -> Result<Self> {
        let mut command = java::command(built, "-Xmx256m");
        command.args(["magnetar.pulsar.AdminTool", service_url, http_url]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start pulsar-admin")?;
        let calls = child.stdin.take().context("piped stdin")?;
        let answers = BufReader::new(child.stdout.take().context("piped stdout")?);
        Ok(Self { child, calls, answers })
    }

    /// Runs `command`, which is split at whitespace. `''` stands for an empty argument.
    pub(super) fn call(&mut self, command: &str) -> Result<CallOutput> {
        let words = command.split_whitespace().map(|word| if word == "''" { "" } else { word });
        let words: Vec<_> = TIMEOUT.into_iter().chain(words).collect();
        self.ask(&words.join("\u{1f}"))
    }

    /// Returns the names of all pulsar-admin commands, such as `topics stats`.
    pub(super) fn commands(&mut self) -> Result<Vec<String>> {
        Ok(self.ask("")?.output.lines().map(str::to_owned).collect())
    }

    fn ask(&mut self, line: &str) -> Result<CallOutput> {
        writeln!(self.calls, "{line}")?;
        let head = self.lines(1)?;
        let numbers: Vec<usize> = head.split(' ').map(str::parse).collect::<Result<_, _>>().context(head)?;
        ensure!(numbers.len() == 3, "{numbers:?}");
        let output = self.lines(numbers[1])?;
        let errors = self.lines(numbers[2])?;
        Ok(CallOutput { succeeded: numbers[0] == 0, output, errors })
    }

    fn lines(&mut self, count: usize) -> Result<String> {
        let mut text = String::new();
        for _ in 0..count {
            ensure!(self.answers.read_line(&mut text)? > 0, "pulsar-admin ended");
        }
        Ok(text.trim_end().to_owned())
    }
}

impl Drop for Tool {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
