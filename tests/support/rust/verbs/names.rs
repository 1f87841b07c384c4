//! Substitutes the `$name` variables in the table.

use regex::{Captures, Regex};
use std::collections::BTreeMap;
use std::sync::LazyLock;

static NAME: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\$([a-z]+)").expect("the regular expression is valid"));

/// The values of the table's variables, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Names(BTreeMap<String, String>);

impl Names {
    pub(super) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.0.insert(name.to_owned(), value.into());
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns `text` with its variables substituted. Unknown variables are left unchanged.
    pub(super) fn fill(&self, text: &str) -> String {
        let value = |found: &Captures<'_>| self.0.get(&found[1]).unwrap_or(&found[0].to_owned()).clone();
        NAME.replace_all(text, value).into_owned()
    }

    /// Stores each named capture group, `(?<name>…)`, as a variable.
    pub(super) fn learn(&mut self, expression: &Regex, found: &Captures<'_>) {
        for name in expression.capture_names().flatten() {
            if let Some(value) = found.name(name) {
                self.set(name, value.as_str());
            }
        }
    }
}
