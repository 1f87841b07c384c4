//! Parses `verbs.txt`. The header of that file documents its format.

use super::policies::Calls;
use anyhow::{Context, Result};
use std::collections::BTreeSet;

/// The parsed table of pulsar-admin commands.
#[derive(Debug)]
pub struct Table {
    /// The groups in file order. No group is empty.
    pub groups: Vec<Group>,
}

/// The rows below one `[name]` heading.
#[derive(Debug)]
pub struct Group {
    /// The name between the brackets.
    pub name: String,
    /// The rows in file order. A row may depend on earlier ones.
    pub rows: Vec<Row>,
}

/// One line of the table.
#[derive(Debug)]
pub struct Row {
    /// The text of the line, without the `*` that marks the sample.
    pub text: String,
    /// The commands to run. There is at least one.
    pub commands: Vec<String>,
    /// The expected result of the last command.
    pub expected: Expected,
    /// The parts after `|`, which override a policy's default get and remove commands.
    pub others: Vec<String>,
    /// Whether the row belongs to the sample.
    pub is_in_sample: bool,
}

/// The expected result of a command. Except in `Seen`, the string is a regular expression that may contain
/// `$name` variables.
#[derive(Clone, Debug, PartialEq)]
pub enum Expected {
    /// The command succeeds, and its stdout matches.
    Printed(String),
    /// The command succeeds, and its stdout does not match.
    NotPrinted(String),
    /// The command fails, and its output matches.
    Refused(String),
    /// The command succeeds, and a client observes this effect.
    Seen(String),
}

impl Expected {
    fn parse(text: &str) -> Self {
        let rest = text.get(1..).unwrap_or_default().trim_start().to_owned();
        match text.chars().next() {
            Some('!') => Self::Refused(rest),
            Some('-') => Self::NotPrinted(rest),
            Some('~') => Self::Seen(rest),
            _ => Self::Printed(text.to_owned()),
        }
    }
}

impl Table {
    /// Loads the project's `verbs.txt`.
    pub fn load() -> Result<Self> {
        Self::parse(include_str!("../../../interop/pulsar_admin/verbs.txt"))
    }

    /// Returns the names of all commands that the rows call, such as `topics stats`.
    pub fn commands(&self) -> Result<BTreeSet<String>> {
        let mut called = Vec::new();
        for group in &self.groups {
            for row in &group.rows {
                called.extend(row.commands.iter().cloned());
                if group.is_policy_group() {
                    called.extend(Calls::of(row)?.into_all());
                }
            }
        }
        let name = |command: String| command.split(' ').take(2).collect::<Vec<_>>().join(" ");
        Ok(called.into_iter().map(name).collect())
    }

    fn parse(text: &str) -> Result<Self> {
        let mut groups: Vec<Group> = Vec::new();
        let mut usual = Expected::Printed(String::new());
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(head) = line.strip_prefix('[') {
                let (name, rest) = head.split_once(']').with_context(|| format!("missing `]` in {line}"))?;
                usual = Expected::parse(rest.trim_start().trim_start_matches("=> "));
                groups.push(Group { name: name.to_owned(), rows: Vec::new() });
            } else {
                let group = groups.last_mut().with_context(|| format!("row outside any group: {line}"))?;
                group.rows.push(Row::parse(line, &usual));
            }
        }
        groups.retain(|group| !group.rows.is_empty());
        Ok(Self { groups })
    }
}

impl Group {
    pub(super) fn is_policy_group(&self) -> bool {
        self.name.starts_with("policies")
    }
}

impl Row {
    fn parse(line: &str, usual: &Expected) -> Self {
        let text = line.trim_start_matches("* ");
        let mut parts = text.split(" | ");
        let row = parts.next().unwrap_or_default();
        let (commands, expected) = match row.split_once(" =>") {
            Some((commands, expected)) => (commands, Expected::parse(expected.trim_start())),
            None => (row, usual.clone()),
        };
        Self {
            text: text.to_owned(),
            commands: commands.split(" ; ").map(str::to_owned).collect(),
            expected,
            others: parts.map(str::to_owned).collect(),
            is_in_sample: line.starts_with("* "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_parsed_as_the_table_header_documents() -> Result<()> {
        let table = Table::parse(
            "# words\n[a] => ! no\nx y\n* x ; z => - it\n[b]\np set-q => 5|6 | get-r | -\np => ~ it is so\n",
        )?;
        let rows: Vec<_> = table.groups.iter().flat_map(|group| &group.rows).collect();
        let expected: Vec<_> = rows.iter().map(|row| &row.expected).collect();
        assert_eq!(
            expected,
            [
                &Expected::Refused("no".into()),
                &Expected::NotPrinted("it".into()),
                &Expected::Printed("5|6".into()),
                &Expected::Seen("it is so".into())
            ]
        );
        assert_eq!(rows[1].commands, ["x", "z"]);
        assert_eq!(rows[2].others, ["get-r", "-"]);
        assert_eq!(rows.iter().map(|row| row.is_in_sample).collect::<Vec<_>>(), [false, true, false, false]);
        Ok(())
    }
}
