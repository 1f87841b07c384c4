//! Describes the policies that are one number or one switch, so that the tools can derive everything else.
//!
//! The commands, the key of `apply` and the console's form of such a policy follow from its row in the table.

use super::table::{POLICIES, Policy};

/// The names and the unit of a policy that is one value.
#[derive(Clone, Copy)]
pub struct Scalar {
    /// The key in a file for `apply`. The commands are `set-NAME`, `get-NAME` and `remove-NAME`.
    pub name: &'static str,
    /// The heading of the console's form.
    pub title: &'static str,
    /// The words that follow "set" or "show" in the commands' help.
    pub about: &'static str,
    pub unit: Unit,
    pub input: Input,
    /// Whether a change can delete messages.
    pub can_delete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// A maximum number, or 0 for none. The brokers have a default for it, which is named like its path below a namespace.
    Limit,
    Bytes,
    Seconds,
    Switch,
}

/// The option of `set-NAME` and the field of the form that take the value.
#[derive(Clone, Copy)]
pub struct Input {
    pub option: &'static str,
    pub short: Option<char>,
    pub help: &'static str,
    pub label: &'static str,
    /// The meaning of 0.
    pub zero: &'static str,
}

impl Scalar {
    pub(super) const fn limit(name: &'static str, title: &'static str, about: &'static str) -> Scalar {
        let help = "Maximum number; 0 means no limit";
        let input = Input { option: "max", short: Some('c'), help, label: "Maximum", zero: "unlimited" };
        Scalar { name, title, about, unit: Unit::Limit, input, can_delete: false }
    }
}

/// Returns the policies that are one value, in the order of the table.
pub fn scalars() -> impl Iterator<Item = (&'static Policy, &'static Scalar)> + Clone {
    POLICIES.iter().filter_map(|policy| Some((policy, policy.scalar.as_ref()?)))
}

/// Returns the policies that are a maximum number.
pub fn limits() -> impl Iterator<Item = &'static Policy> {
    scalars().filter(|(_, scalar)| scalar.unit == Unit::Limit).map(|(policy, _)| policy)
}
