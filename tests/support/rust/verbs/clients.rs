//! Drives the Python program that checks, as an application would, whether admin commands took effect.
//! Several checks run at a time.

use super::Brokers;
use anyhow::{Context, Result, ensure};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// The running Python program. Dropping it kills the process.
pub(super) struct Clients {
    child: Child,
    questions: ChildStdin,
    answers: BufReader<ChildStdout>,
    asked: usize,
    /// Results that arrived while the caller was waiting for another one.
    answered: HashMap<usize, String>,
}

/// The id of an effect check in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckId(usize);

impl Clients {
    pub(super) fn start(python: &OsStr, brokers: &Brokers) -> Result<Self> {
        let mut command = Command::new(python);
        command
            .args(["-u", "effects.py"])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/interop/python"))
            .env("MAGNETAR_SERVICE_URL", &brokers.service_url)
            .env("MAGNETAR_HTTP_URL", &brokers.http_url)
            .env("PYTHONDONTWRITEBYTECODE", "1");
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start Python")?;
        let questions = child.stdin.take().context("piped stdin")?;
        let answers = BufReader::new(child.stdout.take().context("piped stdout")?);
        Ok(Self { child, questions, answers, asked: 0, answered: HashMap::new() })
    }

    /// Starts checking for `effect` on `topic`.
    pub(super) fn ask(&mut self, topic: &str, effect: &str) -> Result<CheckId> {
        self.asked += 1;
        writeln!(self.questions, "{} {topic} {effect}", self.asked)?;
        Ok(CheckId(self.asked))
    }

    /// Waits for the result of a check. Returns the reason if the effect was not observed.
    pub(super) fn answer(&mut self, question: CheckId) -> Result<Option<String>> {
        loop {
            if let Some(problem) = self.answered.remove(&question.0) {
                return Ok(Some(problem).filter(|problem| !problem.is_empty()));
            }
            let mut line = String::new();
            ensure!(self.answers.read_line(&mut line)? > 0, "the Python client ended");
            if let Some((number, problem)) =
                line.trim_end_matches('\n').strip_prefix("EFFECT ").and_then(|rest| rest.split_once(' '))
            {
                self.answered.insert(number.parse()?, problem.to_owned());
            }
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
