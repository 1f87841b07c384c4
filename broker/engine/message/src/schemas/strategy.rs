//! Defines a namespace's schema compatibility strategies and schema policies.

/// A schema compatibility strategy, as set by the policy `schemaCompatibilityStrategy`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// No new schema is accepted after the first one.
    AlwaysIncompatible,
    /// Every new schema is accepted.
    AlwaysCompatible,
    /// The new schema must be able to read data written with the latest schema.
    Backward,
    /// The latest schema must be able to read data written with the new schema.
    Forward,
    /// The new schema must be both backward and forward compatible with the latest schema.
    #[default]
    Full,
    /// The new schema must be able to read data written with any earlier schema.
    BackwardTransitive,
    /// Every earlier schema must be able to read data written with the new schema.
    ForwardTransitive,
    /// The new schema must be both backward and forward compatible with every earlier schema.
    FullTransitive,
}

impl Strategy {
    /// Parses Pulsar's name of a strategy, or its name in the older auto-update policy. Returns the default
    /// strategy for `UNDEFINED` and for unknown names.
    pub fn parse(name: &str) -> Strategy {
        match name {
            "ALWAYS_INCOMPATIBLE" | "AutoUpdateDisabled" => Strategy::AlwaysIncompatible,
            "ALWAYS_COMPATIBLE" | "AlwaysCompatible" => Strategy::AlwaysCompatible,
            "BACKWARD" | "Backward" => Strategy::Backward,
            "FORWARD" | "Forward" => Strategy::Forward,
            "BACKWARD_TRANSITIVE" | "BackwardTransitive" => Strategy::BackwardTransitive,
            "FORWARD_TRANSITIVE" | "ForwardTransitive" => Strategy::ForwardTransitive,
            "FULL_TRANSITIVE" | "FullTransitive" => Strategy::FullTransitive,
            _ => Strategy::Full,
        }
    }

    /// Returns Pulsar's name for this strategy.
    pub fn name(self) -> &'static str {
        match self {
            Strategy::AlwaysIncompatible => "ALWAYS_INCOMPATIBLE",
            Strategy::AlwaysCompatible => "ALWAYS_COMPATIBLE",
            Strategy::Backward => "BACKWARD",
            Strategy::Forward => "FORWARD",
            Strategy::Full => "FULL",
            Strategy::BackwardTransitive => "BACKWARD_TRANSITIVE",
            Strategy::ForwardTransitive => "FORWARD_TRANSITIVE",
            Strategy::FullTransitive => "FULL_TRANSITIVE",
        }
    }

    /// Returns whether a new schema is compared with every earlier version.
    pub fn is_transitive(self) -> bool {
        matches!(self, Strategy::BackwardTransitive | Strategy::ForwardTransitive | Strategy::FullTransitive)
    }

    pub(super) fn reads_backward(self) -> bool {
        matches!(
            self,
            Strategy::Backward | Strategy::BackwardTransitive | Strategy::Full | Strategy::FullTransitive
        )
    }

    pub(super) fn reads_forward(self) -> bool {
        matches!(
            self,
            Strategy::Forward | Strategy::ForwardTransitive | Strategy::Full | Strategy::FullTransitive
        )
    }
}

/// The policies that decide whether a topic accepts a new schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    pub strategy: Strategy,
    /// Whether producers may register new schemas. If false, only operators may.
    pub auto_update: bool,
    /// Whether a producer without a schema is rejected on a topic that has a schema.
    pub enforced: bool,
}

impl Default for Rule {
    fn default() -> Self {
        Rule { strategy: Strategy::default(), auto_update: true, enforced: false }
    }
}
