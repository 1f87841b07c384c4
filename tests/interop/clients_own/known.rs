//! Parses the list of a client's known test failures and compares it with the actual results.
//!
//! An unindented line starts with a [`Kind`] and a colon, followed by the reason for the tests that are named
//! on the indented lines below it.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Context, Result, bail};

use super::suite::{Outcome, Outcomes};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The test always fails.
    Fails,
    /// The test is flaky regardless of the server.
    Flaky,
    /// The test must pass, but runs alone because it would disturb concurrent tests.
    Alone,
}

/// The kind and reason of each listed test, by test name.
#[derive(Debug, Default)]
pub(crate) struct KnownFailures(BTreeMap<String, (Kind, String)>);

impl FromStr for KnownFailures {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut known = KnownFailures::default();
        let mut heading = None;
        for line in text.lines().filter(|line| !line.is_empty()) {
            if let Some(names) = line.strip_prefix(' ') {
                let heading: &(Kind, String) =
                    heading.as_ref().context("test names appear before the first reason")?;
                for name in names.split_whitespace() {
                    known.0.insert(name.to_owned(), heading.clone());
                }
                continue;
            }
            heading = Some(match line.split_once(": ") {
                Some(("fails", reason)) => (Kind::Fails, reason.to_owned()),
                Some(("luck", reason)) => (Kind::Flaky, reason.to_owned()),
                Some(("alone", reason)) => (Kind::Alone, reason.to_owned()),
                _ => bail!("{line:?} must start with `fails: `, `luck: ` or `alone: `"),
            });
        }
        Ok(known)
    }
}

impl KnownFailures {
    pub(crate) fn kind(&self, test: &str) -> Option<Kind> {
        self.0.get(test).map(|(kind, _)| *kind)
    }

    /// Prints the results and returns the number of unexpected failures.
    pub(crate) fn report(&self, outcomes: &Outcomes) -> usize {
        let mut unknown = Vec::new();
        let mut by_reason = BTreeMap::<&str, usize>::new();
        println!();
        for (test, outcome) in outcomes {
            match (outcome, self.0.get(test)) {
                (Outcome::Failed, Some((Kind::Fails | Kind::Flaky, reason))) => {
                    *by_reason.entry(reason).or_default() += 1;
                }
                (Outcome::Failed, _) => unknown.push(test),
                (_, Some((Kind::Fails, reason))) => {
                    println!("listed as failing but passed; remove it from the list: {test} ({reason})")
                }
                _ => {}
            }
        }
        let count = |wanted| outcomes.values().filter(|outcome| **outcome == wanted).count();
        println!(
            "{} tests: {} passed, {} skipped themselves, {} failed as expected, {} FAILED",
            outcomes.len(),
            count(Outcome::Passed),
            count(Outcome::Skipped),
            count(Outcome::Failed) - unknown.len(),
            unknown.len(),
        );
        for (reason, tests) in &by_reason {
            println!("{tests:4} {reason}");
        }
        for test in &unknown {
            println!("FAILED {test}");
        }
        unknown.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failures_without_a_reason_count() {
        let known: KnownFailures =
            "fails: no TLS\n  a b\nluck: by chance\n  c\nalone: disturbs\n  d\n".parse().expect("a list");
        assert_eq!(
            (known.kind("b"), known.kind("d"), known.kind("e")),
            (Some(Kind::Fails), Some(Kind::Alone), None)
        );
        let failed = |tests: &str| tests.chars().map(|test| (test.to_string(), Outcome::Failed)).collect();
        assert_eq!(known.report(&failed("abc")), 0);
        assert_eq!(known.report(&failed("abcde")), 2);
    }

    #[test]
    fn the_lists_can_be_read() {
        for (language, list) in crate::LISTS {
            assert!(list.parse::<KnownFailures>().is_ok(), "{language}");
        }
        assert!("broken: reason".parse::<KnownFailures>().is_err());
    }
}
