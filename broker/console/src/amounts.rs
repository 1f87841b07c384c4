//! Renders the numbers of policies with units. The console's script converts them back to the unit of the REST API.

use magnetar_common::text::count;
use maud::{Markup, html};
use serde_json::Value;

/// The name of each unit and its size in the REST API's unit, smallest first.
type Units = &'static [(&'static str, i64)];

pub(super) const SECONDS: Units = &[("seconds", 1), ("minutes", 60), ("hours", 3_600), ("days", 86_400)];
pub(super) const MINUTES: Units = &[("minutes", 1), ("hours", 60), ("days", 1_440)];
pub(super) const BYTES: Units = &[("bytes", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];
pub(super) const MEBIBYTES: Units = &[("MiB", 1), ("GiB", 1 << 10)];

/// One number of a policy.
pub(super) struct Amount {
    label: &'static str,
    /// The field's name, as in [`super::action`].
    name: &'static str,
    units: Units,
    /// The number that an empty field stands for.
    empty: i64,
    /// The meaning of that number.
    empty_text: &'static str,
}

impl Amount {
    /// Returns an amount that is unlimited while its field is empty.
    pub(super) const fn new(label: &'static str, name: &'static str, units: Units) -> Amount {
        Amount { label, name, units, empty: -1, empty_text: "unlimited" }
    }

    pub(super) const fn or(self, empty: i64, empty_text: &'static str) -> Amount {
        Amount { empty, empty_text, ..self }
    }

    /// Returns the policy's number in the largest unit that divides it, or `None` if the field is empty.
    fn read(&self, policy: &Value) -> Option<(u64, &'static str)> {
        let value = if self.name == "." { policy } else { &policy[&self.name[1..]] };
        let number = value.as_i64().filter(|number| *number >= 0 && *number != self.empty)?;
        let (unit, size) = self.units.iter().rfind(|(_, size)| number % size == 0).unwrap_or(&("", 1));
        Some(((number / size).unsigned_abs(), unit))
    }

    pub(super) fn describe(&self, policy: &Value) -> String {
        let amount = match self.read(policy) {
            None => self.empty_text.to_owned(),
            Some((number, "")) => count(number),
            Some((1, unit)) => format!("1 {}", unit.trim_end_matches('s')),
            Some((number, unit)) => format!("{} {unit}", count(number)),
        };
        format!("{}: {amount}", self.label.to_lowercase())
    }

    /// Renders the field. A new one starts with the largest unit, in which a mistake deletes least.
    pub(super) fn field(&self, policy: &Value) -> Markup {
        let amount = self.read(policy);
        let chosen = amount.map(|(_, unit)| unit).or(self.units.last().map(|(unit, _)| *unit));
        html! {
            span.amount {
                label {
                    (self.label)
                    input name=(self.name) type="number" min="0" value=[amount.map(|(number, _)| number)]
                        placeholder=(self.empty_text) data-empty=(self.empty);
                }
                @if !self.units.is_empty() {
                    select aria-label={ "Unit of " (self.label) } {
                        @for (unit, size) in self.units { option value=(size) selected[chosen == Some(*unit)] { (unit) } }
                    }
                }
            }
        }
    }
}
