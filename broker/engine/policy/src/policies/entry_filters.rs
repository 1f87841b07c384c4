//! Parses Pulsar's entry filter policy. The only supported filter is the built-in `properties` filter.

use serde_json::Value;

/// Name of the entry filter policy in a policy record.
pub(crate) const ENTRY_FILTERS: &str = "entryFilters";

/// Name of the built-in filter, which takes its arguments from each subscription's properties; see the
/// `subscription::filter` module.
const BY_PROPERTIES: &str = "properties";

/// Returns the filter names in the policy, or `None` if the value is not an entry filter policy.
fn names(value: &Value) -> Option<Vec<&str>> {
    let names = value.as_object()?.get("entryFilterNames")?.as_str()?;
    Some(names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect())
}

/// Returns whether the value is a valid entry filter policy that lists only supported filters.
pub(crate) fn are_entry_filters(value: &Value) -> bool {
    names(value).is_some_and(|names| names.iter().all(|name| *name == BY_PROPERTIES))
}

/// Returns whether the policy enables the `properties` filter. Other filters, which an Apache Pulsar broker
/// may have stored, are ignored.
pub(super) fn by_properties(value: &Value) -> bool {
    names(value).is_some_and(|names| names.contains(&BY_PROPERTIES))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn filters_are_named_as_in_pulsars_record() {
        let named = |names: &str| json!({ "entryFilterNames": names });
        assert!(are_entry_filters(&named("properties")) && by_properties(&named("properties")));
        assert!(are_entry_filters(&named("")) && !by_properties(&named("")));
        assert!(!are_entry_filters(&named("properties,jms")) && by_properties(&named("jms, properties")));
        assert!(!are_entry_filters(&json!({ "names": "properties" })));
    }
}
