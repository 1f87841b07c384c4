//! Defines the failure domains and evaluates the isolation policies, which restrict the brokers that may serve a namespace.

use std::collections::{BTreeMap, BTreeSet};

use regex::{Regex, RegexBuilder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum memory of a compiled pattern. Patterns are operator input from the REST API.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// A set of brokers that are likely to fail together. Brokers are identified by `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct FailureDomain {
    pub brokers: BTreeSet<String>,
}

/// A namespace isolation policy in Pulsar's JSON format. Each pattern must match a whole namespace name or a
/// whole broker host name. A pattern with a colon can also match a broker's `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IsolationPolicy {
    pub namespaces: Vec<String>,
    pub primary: Vec<String>,
    /// Patterns for the brokers that also serve the namespaces while too few primary brokers are available.
    pub secondary: Vec<String>,
    pub auto_failover_policy: AutoFailover,
    #[serde(flatten)]
    pub others: BTreeMap<String, Value>,
}

/// The rule for failing over to the secondary brokers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AutoFailover {
    /// The failover policy's type. The only type is `min_available`.
    pub policy_type: String,
    /// The failover parameters. Secondary brokers are used while fewer than `min_limit` primary brokers are
    /// available. The default is 1.
    pub parameters: BTreeMap<String, String>,
}

/// The isolation policies of a cluster, by name.
pub type IsolationPolicies = BTreeMap<String, IsolationPolicy>;

/// A cluster's isolation policies with their patterns compiled.
#[derive(Debug, Default)]
pub struct Isolation {
    policies: Vec<Compiled>,
}

#[derive(Debug)]
struct Compiled {
    namespaces: Vec<Regex>,
    primary: Vec<BrokerPattern>,
    secondary: Vec<BrokerPattern>,
    min_limit: usize,
}

#[derive(Debug)]
struct BrokerPattern {
    text: String,
    regex: Regex,
    /// Whether the pattern is also compared with `host:port`. A pattern for hosts, such as `.*0`, must not match a port.
    has_port: bool,
}

impl BrokerPattern {
    fn matches(&self, broker: &str) -> bool {
        // An IPv6 address in brackets does not match itself as a regular expression.
        self.text == broker
            || self.regex.is_match(host(broker))
            || (self.has_port && self.regex.is_match(broker))
    }
}

/// The error for a pattern that is not a valid regular expression or is too large.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a valid regular expression, or is too large")]
pub struct InvalidPattern(String);

impl Compiled {
    fn new(policy: &IsolationPolicy) -> Result<Self, InvalidPattern> {
        let limit = policy.auto_failover_policy.parameters.get("min_limit");
        Ok(Compiled {
            namespaces: policy.namespaces.iter().map(|pattern| compile(pattern)).collect::<Result<_, _>>()?,
            primary: compile_brokers(&policy.primary)?,
            secondary: compile_brokers(&policy.secondary)?,
            min_limit: limit.and_then(|text| text.parse().ok()).unwrap_or(1),
        })
    }
}

impl Isolation {
    pub fn compile(policies: &IsolationPolicies) -> Result<Self, InvalidPattern> {
        Ok(Self { policies: policies.values().map(Compiled::new).collect::<Result<_, _>>()? })
    }

    /// Compiles stored policies, and returns the invalid ones by name. Apache Pulsar accepts further patterns, such as
    /// look-ahead, and one of those must not disable the other policies.
    pub fn compile_valid(policies: &IsolationPolicies) -> (Self, BTreeMap<String, InvalidPattern>) {
        let mut isolation = Self::default();
        let mut invalid = BTreeMap::new();
        for (name, policy) in policies {
            match Compiled::new(policy) {
                Ok(compiled) => isolation.policies.push(compiled),
                Err(error) => {
                    invalid.insert(name.clone(), error);
                }
            }
        }
        (isolation, invalid)
    }

    pub fn is_empty(&self) -> bool {
        self.policies.is_empty()
    }

    /// Returns whether any of the patterns matches `broker`, which is given as `host:port`.
    pub fn names(patterns: &[String], broker: &str) -> Result<bool, InvalidPattern> {
        Ok(is_named(&compile_brokers(patterns)?, broker))
    }

    /// Returns the positions of the policies that have `broker` as a primary one.
    pub fn reserving(&self, broker: &str) -> BTreeSet<usize> {
        (0..self.policies.len()).filter(|index| is_named(&self.policies[*index].primary, broker)).collect()
    }

    /// Returns those of the available `brokers` of its pool that may serve the namespace. A namespace that matches no
    /// policy is served by brokers that are not primary in any policy. If there are no such brokers, any may serve it.
    pub fn allowed<'a>(&self, namespace: &str, brokers: &[&'a str]) -> Vec<&'a str> {
        let mut patterns = Vec::new();
        for policy in self.policies.iter().filter(|policy| any(&policy.namespaces, namespace)) {
            patterns.push(&policy.primary);
            if brokers.iter().filter(|broker| is_named(&policy.primary, broker)).count() < policy.min_limit {
                patterns.push(&policy.secondary);
            }
        }
        let mut allowed = brokers.to_vec();
        if !patterns.is_empty() {
            allowed.retain(|broker| patterns.iter().any(|named| is_named(named, broker)));
            return allowed;
        }
        allowed.retain(|broker| self.reserving(broker).is_empty());
        if allowed.is_empty() { brokers.to_vec() } else { allowed }
    }
}

fn compile_brokers(patterns: &[String]) -> Result<Vec<BrokerPattern>, InvalidPattern> {
    let mut compiled = Vec::new();
    for text in patterns {
        let has_port = text.replace("(?:", "").contains(':');
        compiled.push(BrokerPattern { text: text.clone(), regex: compile(text)?, has_port });
    }
    Ok(compiled)
}

fn is_named(patterns: &[BrokerPattern], broker: &str) -> bool {
    patterns.iter().any(|pattern| pattern.matches(broker))
}

fn compile(pattern: &str) -> Result<Regex, InvalidPattern> {
    let whole = RegexBuilder::new(&format!("^(?:{pattern})$")).size_limit(PATTERN_BYTES_MAX).build();
    whole.map_err(|_| InvalidPattern(pattern.to_owned()))
}

fn any(patterns: &[Regex], text: &str) -> bool {
    patterns.iter().any(|pattern| pattern.is_match(text))
}

fn host(broker: &str) -> &str {
    broker.rsplit_once(':').map_or(broker, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn isolation(json: &str) -> Isolation {
        let policies: IsolationPolicies = serde_json::from_str(json).expect("policies");
        Isolation::compile(&policies).expect("patterns")
    }

    const POLICIES: &str = r#"{"gold":{"namespaces":["gold/.*"],"primary":["g[12]"],"secondary":["s1"],
        "auto_failover_policy":{"policy_type":"min_available","parameters":{"min_limit":"2","usage_threshold":"80"}}}}"#;

    #[test]
    fn a_namespace_stays_with_its_primary_brokers_while_enough_are_there() {
        let isolation = isolation(POLICIES);
        let may = |namespace: &str, brokers: &[&str]| -> Vec<String> {
            isolation.allowed(namespace, brokers).into_iter().map(str::to_owned).collect()
        };
        assert_eq!(may("gold/a", &["g1:8080", "g2:8080", "s1:8080", "x:8080"]), ["g1:8080", "g2:8080"]);
        assert_eq!(may("gold/a", &["g1:8080", "s1:8080", "x:8080"]), ["g1:8080", "s1:8080"]);
        assert_eq!(may("gold/a", &["x:8080"]), [""; 0]);
        assert_eq!(may("other/a", &["g1:8080", "s1:8080", "x:8080"]), ["s1:8080", "x:8080"]);
        assert_eq!(
            may("other/a", &["g1:8080"]),
            ["g1:8080"],
            "a reserved broker is used when no other is available"
        );
    }

    #[test]
    fn a_broker_is_named_by_its_host_or_as_the_list_of_brokers_prints_it() {
        let names =
            |pattern: &str, broker: &str| Isolation::names(&[pattern.to_owned()], broker).expect("a pattern");
        for pattern in ["b1", "b1:8080", "b.:80.*"] {
            assert!(names(pattern, "b1:8080"), "{pattern}");
        }
        for pattern in ["b1:8081", "b.*0", "(?:b.*0)"] {
            assert!(!names(pattern, "b1:8080"), "{pattern}");
        }
        assert!(names("[::1]:8080", "[::1]:8080"));
    }

    #[test]
    fn a_stored_policy_with_an_unsupported_pattern_leaves_the_others_in_force() {
        let mut policies: IsolationPolicies = serde_json::from_str(POLICIES).expect("policies");
        let ahead = IsolationPolicy { namespaces: vec!["t/(?!sys).*".into()], ..IsolationPolicy::default() };
        policies.insert("ahead".into(), ahead);
        let (isolation, invalid) = Isolation::compile_valid(&policies);
        assert_eq!(Vec::from_iter(invalid.into_keys()), ["ahead"]);
        assert_eq!(isolation.allowed("gold/a", &["g1:8080", "x:8080"]), ["g1:8080"]);
    }

    #[test]
    fn an_invalid_pattern_is_rejected() {
        let policies = IsolationPolicies::from([(
            "p".into(),
            IsolationPolicy { primary: vec!["(".into()], ..IsolationPolicy::default() },
        )]);
        assert_eq!(Isolation::compile(&policies).err(), Some(InvalidPattern("(".into())));
    }
}
