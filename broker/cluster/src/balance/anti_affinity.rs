//! Spreads the namespaces of an anti-affinity group across brokers and failure domains.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use magnetar_broker_metadata::isolation::FailureDomain;

/// Returns the `candidates` that best separate a namespace from the rest of its anti-affinity group.
///
/// Candidates are ranked by the number of the group's other namespaces in their failure domain, and then on
/// the broker itself. Among the best, brokers that already serve this namespace are preferred, because
/// otherwise it would spread to every broker. `served` holds a (broker, namespace) pair for each other
/// namespace of the group. `same` holds the brokers that serve this namespace.
pub fn apart(
    candidates: &[String],
    same: &HashSet<String>,
    served: &BTreeSet<(String, String)>,
    domains: &BTreeMap<String, FailureDomain>,
) -> HashSet<String> {
    // A broker outside all failure domains counts as a domain of its own.
    let domain_of = |broker: &str| {
        let named = domains.iter().find(|(_, domain)| domain.brokers.contains(broker));
        named.map_or_else(|| format!("/{broker}"), |(name, _)| name.clone())
    };
    let mut by_broker: HashMap<&str, usize> = HashMap::new();
    let mut by_domain: HashMap<String, HashSet<&str>> = HashMap::new();
    for (broker, namespace) in served {
        *by_broker.entry(broker).or_default() += 1;
        by_domain.entry(domain_of(broker)).or_default().insert(namespace);
    }
    let of = |broker: &String| {
        let in_domain = by_domain.get(&domain_of(broker)).map_or(0, HashSet::len);
        (in_domain, by_broker.get(broker.as_str()).copied().unwrap_or_default())
    };
    let least = candidates.iter().map(of).min();
    let fewest: HashSet<String> =
        candidates.iter().filter(|broker| Some(of(broker)) == least).cloned().collect();
    let together: HashSet<String> = fewest.intersection(same).cloned().collect();
    if together.is_empty() { fewest } else { together }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apart_of(served: &[(&str, &str)], domains: &[(&str, &[&str])]) -> Vec<String> {
        apart_beside(&[], served, domains)
    }

    fn apart_beside(same: &[&str], served: &[(&str, &str)], domains: &[(&str, &[&str])]) -> Vec<String> {
        let candidates = ["a", "b", "c", "d"].map(str::to_owned);
        let same = same.iter().map(|broker| (*broker).to_owned()).collect();
        let served = served.iter().map(|(broker, name)| ((*broker).to_owned(), (*name).to_owned())).collect();
        let domain = |(name, brokers): &(&str, &[&str])| {
            let brokers = brokers.iter().map(|broker| (*broker).to_owned()).collect();
            ((*name).to_owned(), FailureDomain { brokers })
        };
        let mut left: Vec<_> =
            apart(&candidates, &same, &served, &domains.iter().map(domain).collect()).into_iter().collect();
        left.sort();
        left
    }

    #[test]
    fn a_namespace_avoids_brokers_that_serve_its_group() {
        assert_eq!(apart_of(&[], &[]), ["a", "b", "c", "d"]);
        assert_eq!(apart_of(&[("a", "x"), ("b", "y")], &[]), ["c", "d"]);
        assert_eq!(
            apart_of(&[("a", "x"), ("b", "y"), ("c", "y"), ("d", "x"), ("d", "y")], &[]),
            ["a", "b", "c"]
        );
    }

    #[test]
    fn a_namespace_stays_together_as_long_as_it_is_apart_from_others() {
        assert_eq!(apart_beside(&["c"], &[("a", "x")], &[]), ["c"]);
        assert_eq!(apart_beside(&["a"], &[("a", "x")], &[]), ["b", "c", "d"]);
    }

    #[test]
    fn a_namespace_avoids_failure_domains_that_serve_its_group() {
        let domains: &[(&str, &[&str])] = &[("left", &["a", "b"]), ("right", &["c", "d"])];
        assert_eq!(apart_of(&[("a", "x")], domains), ["c", "d"]);
        assert_eq!(apart_of(&[("a", "x"), ("c", "y")], domains), ["b", "d"]);
    }
}
