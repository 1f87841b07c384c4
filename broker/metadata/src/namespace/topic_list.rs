//! Filters a namespace's topic list by a client's pattern, and computes the hash with which clients detect
//! changes.

use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32c;
use regex::{Regex, RegexBuilder};

use super::internal_topics::is_internal;

/// Maximum length of a pattern that the broker evaluates. The client must apply longer patterns itself.
const PATTERN_CHARS_MAX: usize = 50;

/// Maximum memory of a compiled pattern. Patterns are untrusted client input.
const PATTERN_BYTES_MAX: usize = 1024 * 1024;

/// Returns whether the topic is internal or one of Pulsar's system topics. Pattern subscriptions match neither.
pub fn is_system(topic: &TopicName) -> bool {
    if !topic.local().contains("__") {
        return false;
    }
    let base = topic.without_partition();
    let local = base.local();
    is_internal(topic)
        || local == "__change_events"
        || local.starts_with("__transaction_buffer_snapshot")
        || local.ends_with("__transaction_pending_ack")
        || local.starts_with("__transaction_log_")
}

/// Compiles a client's topic pattern. Returns `None` if the pattern is empty, too long or uses unsupported
/// syntax, in which case the client must filter the list itself.
pub fn compile(pattern: &str) -> Option<Regex> {
    if pattern.is_empty() || pattern.chars().count() > PATTERN_CHARS_MAX {
        return None;
    }
    let bare = without_scheme(pattern);
    RegexBuilder::new(&format!("^(?:{bare})$")).size_limit(PATTERN_BYTES_MAX).build().ok()
}

/// Returns whether the pattern matches the topic's whole name, without its scheme and partition suffix.
pub fn matches(pattern: &Regex, topic: &TopicName) -> bool {
    pattern.is_match(without_scheme(topic.without_partition().as_str()))
}

/// Returns the hash of a topic list: the CRC-32C of the sorted, comma-joined names, as the hex of its
/// little-endian bytes (the way Guava prints a hash).
pub fn hash<'a>(topics: impl IntoIterator<Item = &'a TopicName>) -> String {
    let mut names: Vec<&str> = topics.into_iter().map(TopicName::as_str).collect();
    names.sort_unstable();
    format!("{:08x}", crc32c(names.join(",").as_bytes()).swap_bytes())
}

fn without_scheme(text: &str) -> &str {
    text.split_once("://").map_or(text, |(_, rest)| rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str) -> TopicName {
        name.parse().expect("a topic name")
    }

    #[test]
    fn a_pattern_matches_whole_names_without_scheme_and_partition() {
        let pattern = compile("persistent://public/default/a.*").expect("a pattern");
        assert!(matches(&pattern, &topic("ab")));
        assert!(matches(&pattern, &topic("a-partition-3")));
        assert!(!matches(&pattern, &topic("ba")));
        assert!(!matches(&pattern, &topic("other/ns/a")));
    }

    #[test]
    fn an_unsupported_pattern_is_left_to_the_client() {
        assert!(compile("(").is_none());
        assert!(compile(&"a".repeat(51)).is_none());
    }

    #[test]
    fn the_hash_does_not_depend_on_the_order() {
        let a = topic("a");
        let b = topic("b");
        assert_eq!(hash(&[a.clone(), b.clone()]), hash(&[b, a]));
        // The CRC-32C of empty input is 0.
        assert_eq!(hash(&[]), "00000000");
    }

    #[test]
    fn system_topics_are_not_listed() {
        assert!(is_system(&topic("__change_events")));
        assert!(!is_system(&topic("events")));
    }
}
