//! Runs the policy rows. Each row checks that a policy is unset, sets it, and removes it again.

use super::run::Problem;
use super::{Expected, Row, Run};
use anyhow::{Context, Result};

/// The get, set and remove commands that a policy row expands to.
pub(super) struct Calls {
    get: String,
    set: String,
    /// The remove command, or `None` for a policy that can only be replaced.
    remove: Option<String>,
}

impl Calls {
    pub(super) fn of(row: &Row) -> Result<Self> {
        let set = row.commands.last().context("the row has no command")?.clone();
        let words: Vec<_> = set.splitn(4, ' ').collect();
        let [group, verb, target] = words[..3] else { unreachable!("a slice of three") };
        let call = |verb: &str| match verb.split_once(' ') {
            Some((verb, rest)) => format!("{group} {verb} {target} {rest}"),
            None => format!("{group} {verb} {target}"),
        };
        let name = verb.trim_start_matches("set-");
        let (gets, removes): (Vec<_>, Vec<_>) =
            row.others.iter().partition(|other| other.starts_with("get-"));
        let get = gets.first().map_or_else(|| call(&format!("get-{name}")), |verb| call(verb));
        let remove = match removes.first().map(|verb| verb.as_str()) {
            None => Some(call(&format!("remove-{name}"))),
            Some("-") => None,
            Some(verb) => Some(call(verb)),
        };
        Ok(Self { get, set, remove })
    }

    pub(super) fn into_all(self) -> impl Iterator<Item = String> {
        [self.get, self.set].into_iter().chain(self.remove)
    }
}

impl Run {
    /// Runs a policy row and stops at the first step that fails.
    pub(super) fn policy(&mut self, row: &Row) -> Result<Problem> {
        let Calls { get, set, remove } = Calls::of(row)?;
        let succeeds = Expected::Printed(String::new());
        let is_refused = matches!(row.expected, Expected::Refused(_));
        let (setting, shown) =
            if is_refused { (&row.expected, &succeeds) } else { (&succeeds, &row.expected) };
        let unset = match &row.expected {
            Expected::Printed(shown) if remove.is_some() => Expected::NotPrinted(shown.clone()),
            _ => succeeds.clone(),
        };
        let mut steps = vec![(&set, setting), (&get, shown)];
        if let Some(remove) = &remove {
            steps.extend([(remove, &succeeds), (&get, &unset)]);
        }
        let mut problem = self.check(&get, &unset)?.map(|problem| (&get, problem));
        for (command, expected) in steps {
            if problem.is_none() {
                let found = if command == &get {
                    self.check_with_retries(command, expected)
                } else {
                    self.check(command, expected)
                };
                problem = found?.map(|problem| (command, problem));
            }
        }
        Ok(problem.map(|(command, problem)| format!("{command}: {problem}")))
    }
}
