//! Runs the table's rows.

use super::clients::Clients;
use super::names::Names;
use super::tool::Tool;
use super::{Brokers, Expected, Group, Row, Selection, Table};
use crate::wait;
use anyhow::{Context, Result, bail};
use regex::Regex;
use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/pulsar_admin/files");

/// Timeout for a policy change to reach every broker.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of one row.
#[derive(Debug)]
pub struct Outcome {
    /// The group's name.
    pub group: String,
    /// The row's text in the table.
    pub row: String,
    /// A description of the failure, or `None` if the row passed.
    pub problem: Option<String>,
}

/// The state of a run: pulsar-admin, the Python client and the variables that rows have captured so far.
pub struct Run {
    tool: Tool,
    pub(super) clients: Clients,
    pub(super) names: Names,
    are_ours: bool,
    /// Number of namespaces created for effect checks.
    pub(super) namespaces: usize,
    _scratch: TempDir,
}

/// A description of a failure, or `None` on success.
pub(super) type Problem = Option<String>;

/// Returns the path of a jar so large that the broker rejects its upload before the upload is complete.
fn some_jar(java: &Path) -> Result<String> {
    let is_broker = |name: &str| name.starts_with("pulsar-broker-4") && name.ends_with(".jar");
    let files = std::fs::read_dir(java.join("lib"))?.filter_map(Result::ok);
    let jar = files
        .map(|file| file.path())
        .find(|path| path.file_name().and_then(OsStr::to_str).is_some_and(is_broker));
    Ok(jar.context("the broker's jar")?.display().to_string())
}

impl Run {
    /// Starts pulsar-admin from the build directory `java`, and the client with the interpreter `python`.
    pub fn start(java: &Path, python: &OsStr, brokers: &Brokers) -> Result<Self> {
        let scratch = tempfile::tempdir()?;
        let tenant = format!("verbs-{}", std::process::id());
        let mut names = Names::default();
        names.set("namespace", format!("{tenant}/n"));
        names.set("topic", format!("persistent://{tenant}/n/t"));
        names.set("partitioned", format!("persistent://{tenant}/n/p"));
        names.set("tenant", tenant);
        names.set("files", FILES);
        names.set("scratch", scratch.path().display().to_string());
        names.set("jar", some_jar(java)?);
        Ok(Self {
            tool: Tool::start(java, &brokers.service_url, &brokers.http_url)?,
            clients: Clients::start(python, brokers)?,
            names,
            are_ours: brokers.are_ours,
            namespaces: 0,
            _scratch: scratch,
        })
    }

    /// Returns the pulsar-admin commands that no row covers.
    pub fn missing(&mut self, table: &Table) -> Result<Vec<String>> {
        let named = table.commands()?;
        Ok(self.tool.commands()?.into_iter().filter(|command| !named.contains(command)).collect())
    }

    /// Runs the selected rows in order, and passes the outcomes of each group to `report` when the group is
    /// complete.
    pub fn table(
        &mut self,
        table: &Table,
        selection: &Selection,
        mut report: impl FnMut(&[Outcome]),
    ) -> Result<()> {
        for group in &table.groups {
            let always = match group.name.as_str() {
                "set-up" | "clean-up" => true,
                "shutdown" if !self.are_ours => continue,
                _ => false,
            };
            let rows: Vec<_> = group.rows.iter().filter(|row| always || selection.has(group, row)).collect();
            let outcomes = self.group(group, &rows)?;
            report(&outcomes);
            if group.name == "set-up" && outcomes.iter().any(|outcome| outcome.problem.is_some()) {
                bail!("the set-up rows failed, so no other row can run");
            }
        }
        Ok(())
    }

    fn group(&mut self, group: &Group, rows: &[&Row]) -> Result<Vec<Outcome>> {
        let problems = if group.name == "effects" {
            self.effects(rows)?
        } else {
            let run = |row: &&Row| if group.is_policy_group() { self.policy(row) } else { self.row(row) };
            rows.iter().map(run).collect::<Result<_>>()?
        };
        let outcome = |(row, problem): (&&Row, Problem)| Outcome {
            group: group.name.clone(),
            row: row.text.clone(),
            problem,
        };
        Ok(rows.iter().zip(problems).map(outcome).collect())
    }

    fn row(&mut self, row: &Row) -> Result<Problem> {
        if let Some(problem) = self.prepare(row)? {
            return Ok(Some(problem));
        }
        let Expected::Seen(effect) = &row.expected else {
            return self.check(&row.commands[row.commands.len() - 1], &row.expected);
        };
        let topic = self.names.get("topic").to_owned();
        let question = self.clients.ask(&topic, effect)?;
        self.clients.answer(question)
    }

    /// Runs the commands of a row that must succeed: all but the last, and also the last if the row expects a
    /// client to observe an effect.
    pub(super) fn prepare(&mut self, row: &Row) -> Result<Problem> {
        let count = row.commands.len() - usize::from(!matches!(row.expected, Expected::Seen(_)));
        for command in &row.commands[..count] {
            if let Some(problem) = self.check(command, &Expected::Printed(String::new()))? {
                return Ok(Some(format!("{command}: {problem}")));
            }
        }
        Ok(None)
    }

    /// Retries `command` until its result is as expected or the timeout expires.
    pub(super) fn check_with_retries(&mut self, command: &str, expected: &Expected) -> Result<Problem> {
        let mut last = Ok(None);
        wait::holds_within(PROPAGATION_TIMEOUT, || {
            last = self.check(command, expected);
            matches!(last, Ok(None) | Err(_))
        });
        last
    }

    pub(super) fn check(&mut self, command: &str, expected: &Expected) -> Result<Problem> {
        let answer = self.tool.call(&self.names.fill(command))?;
        let output: String = answer.output.split_whitespace().collect();
        let full_output = || format!("{}\n{}", answer.output, answer.errors).trim().to_owned();
        let (wanted, text) = match expected {
            Expected::Refused(_) if answer.succeeded => {
                return Ok(Some(format!("not refused: {}", full_output())));
            }
            Expected::Refused(wanted) => (wanted, full_output()),
            _ if !answer.succeeded => return Ok(Some(full_output())),
            Expected::Printed(wanted) | Expected::NotPrinted(wanted) | Expected::Seen(wanted) => {
                (wanted, output)
            }
        };
        let expression = Regex::new(&format!("(?s){}", self.names.fill(wanted)))?;
        let found = expression.captures(&text);
        if let Some(found) = &found {
            self.names.learn(&expression, found);
        }
        let is_wanted = !matches!(expected, Expected::NotPrinted(_));
        Ok((found.is_some() != is_wanted).then(|| format!("unexpected output: {}", full_output())))
    }
}
