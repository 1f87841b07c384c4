//! Implements isolation groups, which restrict a namespace's ledgers to certain bookies, like Pulsar's bookie
//! affinity groups.
//!
//! The groups are stored in the ledger's metadata under Pulsar's key, so ensemble changes and re-replication
//! respect them without knowing the namespace.

use super::topology::Topology;
use bytes::Bytes;
use magnetar_proto_bookkeeper::BookieId;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The key in a ledger's custom metadata that holds its placement policy.
const KEY: &str = "EnsemblePlacementPolicyConfig";
/// The Java class name of Pulsar's isolation policy, the only policy that Pulsar stores in ledger metadata.
const POLICY: &str = "org.apache.pulsar.bookie.rackawareness.IsolatedBookieEnsemblePlacementPolicy";
const PRIMARY: &str = "isolationBookieGroups";
const SECONDARY: &str = "secondaryIsolationBookieGroups";
/// The primary group name that allows any bookie. Pulsar's system topics use it.
const ANY: &str = "*";

/// The bookie groups that a ledger may be placed on, named as in the `/bookies` metadata record. If there is
/// no primary group, any bookie may be used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Isolation {
    /// The bookie groups that ledgers are placed on by preference.
    pub primary: BTreeSet<String>,
    /// The bookie groups that are used when the primary groups have too few bookies.
    pub secondary: BTreeSet<String>,
}

impl Isolation {
    /// Parses two comma-separated lists of group names, as Pulsar's tools write them.
    pub fn named(primary: &str, secondary: &str) -> Self {
        Self { primary: split(primary), secondary: split(secondary) }
    }

    /// Reads the isolation groups from a ledger's custom metadata. A missing or malformed policy means no
    /// isolation.
    pub fn of(custom: &BTreeMap<String, Bytes>) -> Self {
        let Some(bytes) = custom.get(KEY) else { return Self::default() };
        let policy: Value = match serde_json::from_slice(bytes) {
            Ok(policy) => policy,
            Err(error) => {
                tracing::warn!(%error, "could not parse a ledger's placement policy; placing the ledger without isolation \
                     groups");
                return Self::default();
            }
        };
        let groups = |name: &str| names(&policy["properties"][name]);
        Self { primary: groups(PRIMARY), secondary: groups(SECONDARY) }
    }

    /// Encodes the groups as a key and value for a ledger's custom metadata. Returns `None` if there is no
    /// primary group.
    pub fn to_custom(&self) -> Option<(String, Bytes)> {
        if self.primary.is_empty() {
            return None;
        }
        let joined = |names: &BTreeSet<String>| names.iter().cloned().collect::<Vec<_>>().join(",");
        let policy = json!({
            "policyClass": POLICY,
            "properties": { PRIMARY: joined(&self.primary), SECONDARY: joined(&self.secondary) },
        });
        Some((KEY.to_owned(), policy.to_string().into()))
    }

    /// Returns the bookie's preference tier: 0 for a primary group, 1 for a secondary group and 2 for no
    /// group. Returns `None` if the bookie belongs only to other groups and must not be used.
    pub(crate) fn tier(&self, topology: &Topology, bookie: &BookieId) -> Option<u8> {
        if self.primary.is_empty() || self.primary.contains(ANY) || topology.is_empty() {
            return Some(0);
        }
        let in_any = |groups: &BTreeSet<String>| groups.iter().any(|group| topology.is_member(group, bookie));
        if in_any(&self.primary) {
            Some(0)
        } else if in_any(&self.secondary) {
            Some(1)
        } else if !topology.is_grouped(bookie) {
            Some(2)
        } else {
            None
        }
    }
}

/// Parses group names from a JSON array or a comma-separated string. Pulsar has written both forms.
fn names(value: &Value) -> BTreeSet<String> {
    match value {
        Value::Array(items) => items.iter().filter_map(Value::as_str).flat_map(split).collect(),
        Value::String(text) => split(text),
        _ => BTreeSet::new(),
    }
}

fn split(names: &str) -> BTreeSet<String> {
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn groups_round_trip_through_ledger_metadata() {
        let isolation = Isolation { primary: set(&["a", "b"]), secondary: set(&["c"]) };
        let custom = isolation.to_custom().into_iter().collect();
        assert_eq!(Isolation::of(&custom), isolation);
        assert_eq!(Isolation::named("b, a,", "c"), isolation);
        assert_eq!(Isolation::default().to_custom(), None);
    }

    #[test]
    fn both_pulsar_formats_are_read_and_a_malformed_policy_is_ignored() {
        let read = |text: &str| {
            Isolation::of(&BTreeMap::from([(KEY.to_owned(), Bytes::copy_from_slice(text.as_bytes()))]))
        };
        let list = r#"{"policyClass":"x","properties":{"isolationBookieGroups":["a","b"]}}"#;
        assert_eq!(read(list), Isolation { primary: set(&["a", "b"]), secondary: set(&[]) });
        assert_eq!(read("no json"), Isolation::default());
        assert_eq!(read("[]"), Isolation::default());
    }

    #[test]
    fn a_bookie_of_other_groups_only_is_never_used() {
        let record = br#"{"a":{"b1":{"rack":"/r"}},"c":{"b2":{"rack":"/r"}},"d":{"b1":{"rack":"/r"},"b3":{"rack":"/r"}}}"#;
        let topology = Topology::decode(record).expect("a record");
        let isolation = Isolation { primary: set(&["a"]), secondary: set(&["c"]) };
        let tier = |id: &str| isolation.tier(&topology, &BookieId::new(id).expect("an id"));
        assert_eq!([tier("b1"), tier("b2"), tier("b3"), tier("b4")], [Some(0), Some(1), None, Some(2)]);
        let any = Isolation { primary: set(&["*"]), secondary: set(&[]) };
        assert_eq!(any.tier(&topology, &BookieId::new("b3").expect("an id")), Some(0));
    }
}
