//! Tracks the topics that one namespace watcher knows, and computes the next change to send to it (PIP-145).
//! This module does no IO.

use std::sync::Arc;

use magnetar_common::topic_name::TopicName;
use regex::Regex;

use super::topic_list::{hash, is_system, matches};

/// The state of one topic list watcher: its pattern and the last list that was processed for it.
#[derive(Clone)]
pub struct TopicWatch {
    pattern: Regex,
    /// The namespace's topics, sorted, without duplicates, and shared with other watchers. The matching
    /// topics have been sent to the client.
    listed: Arc<Vec<TopicName>>,
}

/// The matching topics that were added or deleted since the last update. A change is never empty.
#[derive(Debug, PartialEq, Eq)]
pub struct TopicChange {
    pub new: Vec<TopicName>,
    pub deleted: Vec<TopicName>,
    /// The [`hash`] of all topics that match after this change.
    pub hash: String,
}

impl TopicWatch {
    /// Creates a watcher. `listed` is the namespace's sorted topic list, and the client is assumed to know
    /// the matching topics.
    pub fn new(pattern: Regex, listed: &Arc<Vec<TopicName>>) -> Self {
        TopicWatch { pattern, listed: Arc::clone(listed) }
    }

    /// Returns the sorted topics that match the pattern.
    pub fn known(&self) -> Vec<TopicName> {
        self.matching(self.listed.iter())
    }

    /// Processes a newer sorted list, and returns the change to send. Returns `None` if no matching topic was
    /// added or deleted.
    pub fn on_listed(&mut self, listed: &Arc<Vec<TopicName>>) -> Option<TopicChange> {
        let before = std::mem::replace(&mut self.listed, Arc::clone(listed));
        let new = self.matching(without(listed, &before));
        let deleted = self.matching(without(&before, listed));
        if new.is_empty() && deleted.is_empty() {
            return None;
        }
        Some(TopicChange { new, deleted, hash: hash(&self.known()) })
    }

    fn matching<'a>(&self, topics: impl Iterator<Item = &'a TopicName>) -> Vec<TopicName> {
        topics.filter(|topic| !is_system(topic) && matches(&self.pattern, topic)).cloned().collect()
    }
}

/// Returns the topics in `all` that are not in `others`. Both slices must be sorted.
fn without<'a>(all: &'a [TopicName], others: &'a [TopicName]) -> impl Iterator<Item = &'a TopicName> {
    let mut others = others.iter().peekable();
    all.iter().filter(move |topic| {
        while others.next_if(|other| other < topic).is_some() {}
        others.peek() != Some(topic)
    })
}

#[cfg(test)]
mod tests {
    use super::super::topic_list::compile;
    use super::*;

    fn topics(names: &[&str]) -> Vec<TopicName> {
        names.iter().map(|name| name.parse().expect("a topic name")).collect()
    }

    fn watch(listed: &[&str]) -> TopicWatch {
        TopicWatch::new(compile("public/default/a.*").expect("a pattern"), &topics(listed).into())
    }

    #[test]
    fn a_watcher_is_notified_only_of_matching_topics() {
        let mut watch = watch(&["a", "b"]);
        assert_eq!(watch.known(), topics(&["a"]));
        assert_eq!(watch.on_listed(&topics(&["__change_events", "a", "b", "c"]).into()), None);
        let change =
            watch.on_listed(&topics(&["a-partition-0", "a-partition-1", "b"]).into()).expect("a change");
        assert_eq!(change.new, topics(&["a-partition-0", "a-partition-1"]));
        assert_eq!(change.deleted, topics(&["a"]));
        assert_eq!(change.hash, hash(&watch.known()));
    }

    #[test]
    fn no_change_is_reported_twice() {
        let mut watch = watch(&[]);
        assert!(watch.on_listed(&topics(&["a"]).into()).is_some());
        assert_eq!(watch.on_listed(&topics(&["a"]).into()), None);
    }
}
