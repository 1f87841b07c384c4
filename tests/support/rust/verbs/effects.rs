//! Runs the rows of the `effects` group. Each policy is set in its own namespace, and clients then check all
//! effects concurrently.

use super::clients::CheckId;
use super::run::Problem;
use super::{Expected, Row, Run};
use anyhow::Result;

/// Prefix of an effect that names a test of the Python suite. Such an effect is covered there and not checked
/// here.
const TESTED: &str = "test_";

impl Run {
    /// Runs the rows of the `effects` group, and returns the result of each.
    pub(super) fn effects(&mut self, rows: &[&Row]) -> Result<Vec<Problem>> {
        let mut checks = Vec::new();
        for row in rows {
            checks.push(match &row.expected {
                Expected::Seen(effect) if !effect.starts_with(TESTED) => self.begin(row, effect)?,
                _ => Err(None),
            });
        }
        checks
            .into_iter()
            .map(|begun| begun.map_or_else(Ok, |question| self.clients.answer(question)))
            .collect()
    }

    fn begin(&mut self, row: &Row, effect: &str) -> Result<Result<CheckId, Problem>> {
        let names = self.names.clone();
        self.namespaces += 1;
        let namespace = format!("{}/e{}", names.get("tenant"), self.namespaces);
        self.names.set("topic", format!("persistent://{namespace}/t"));
        self.names.set("namespace", namespace);
        let made = self.check("namespaces create $namespace", &Expected::Printed(String::new()))?;
        let problem = if made.is_some() { made } else { self.prepare(row)? };
        let begun = match problem {
            Some(problem) => Err(Some(problem)),
            None => Ok(self.clients.ask(self.names.get("topic"), effect)?),
        };
        self.names = names;
        Ok(begun)
    }
}
