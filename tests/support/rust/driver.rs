//! Runs a client's test program against a standalone, and executes the restarts and checks that the program
//! requests.

use crate::counters::{self, ExpectedSubscription};
use crate::process::Standalone;
use anyhow::{Context, Result, anyhow, bail};
use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Timeout for a shutdown during a suite. Generous because of slow disks; the chaos suite tests the shutdown
/// time itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of final stderr lines of a failed program that the error includes. Fits most of a stack trace.
const LAST_LINES: usize = 12;

/// Runs `program` and fails unless it exits successfully.
///
/// The program prints requests on stdout and receives `done` on stdin when each is complete:
/// - `RESTART-TERM` and `RESTART-KILL` restart the standalone.
/// - `DONE topic subscription` checks that the topic's statistics match its log, and that its only
///   subscription has acknowledged everything.
///
/// All other lines are printed.
pub fn run(program: &mut Command, standalone: &mut Standalone) -> Result<()> {
    let done = run_with(program, |line| handle_request(line, standalone));
    done.map_err(|error| anyhow!("{error:#}\nlog of the process:\n{}", standalone.log().join("\n")))
}

/// Like [`run`], but for any server. `handle_request` receives each output line and returns whether it was a request
/// that `handle_request` has executed.
pub fn run_with(program: &mut Command, handle_request: impl FnMut(&str) -> Result<bool>) -> Result<()> {
    let mut child = program
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {}", program.get_program().display()))?;
    let errors = child.stderr.take().context("piped stderr")?;
    let errors = std::thread::spawn(move || print_and_keep_last(errors));
    let done = serve(&mut child, handle_request);
    if done.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    let errors =
        errors.join().ok().context("the thread that reads stderr panicked")?.make_contiguous().join("\n");
    done.with_context(|| format!("last lines of the program's stderr:\n{errors}"))?;
    if !status.success() {
        bail!("{status}\n{errors}");
    }
    Ok(())
}

fn print_and_keep_last(errors: impl Read) -> VecDeque<String> {
    let mut last = VecDeque::new();
    for line in BufReader::new(errors).split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line).into_owned();
        eprintln!("{line}");
        if last.len() == LAST_LINES {
            last.pop_front();
        }
        last.push_back(line);
    }
    last
}

fn serve(child: &mut Child, mut handle_request: impl FnMut(&str) -> Result<bool>) -> Result<()> {
    let mut answers = child.stdin.take().context("piped stdin")?;
    for line in BufReader::new(child.stdout.take().context("piped stdout")?).lines() {
        let line = line?;
        if handle_request(&line)? { writeln!(answers, "done")? } else { println!("{line}") }
    }
    Ok(())
}

fn handle_request(line: &str, standalone: &mut Standalone) -> Result<bool> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["RESTART-TERM"] => {
            standalone.terminate(STOP_TIMEOUT)?;
            standalone.restart()?;
        }
        ["RESTART-KILL"] => {
            standalone.kill()?;
            standalone.restart()?;
        }
        ["DONE", topic, subscription] => {
            let address = standalone.broker_address();
            let http_url = standalone.http_url();
            counters::check_blocking(
                &address,
                &http_url,
                topic,
                &[ExpectedSubscription::done(subscription)],
            )?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}
