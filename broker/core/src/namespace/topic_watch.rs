//! The topics that one watcher of a namespace knows, and the next change to send it (PIP-145). A plain state machine.

use std::sync::Arc;

use magnetar_common::topic_name::TopicName;
use regex::Regex;

use super::topic_list::{hash, is_system, matches};

/// One watcher: a pattern, and the topics that it was told of.
#[derive(Clone)]
pub struct TopicWatch {
    pattern: Regex,
    /// Sorted, each once, and shared with the other watchers. Those that match were told.
    listed: Arc<Vec<TopicName>>,
}

/// How what matches differs from what was told before; never empty.
#[derive(Debug, PartialEq, Eq)]
pub struct TopicChange {
    pub new: Vec<TopicName>,
    pub deleted: Vec<TopicName>,
    /// Of everything that matches now, as [`hash`] gives it.
    pub hash: String,
}

impl TopicWatch {
    /// `listed` are the namespace's topics, sorted; those that match count as told.
    pub fn new(pattern: Regex, listed: &Arc<Vec<TopicName>>) -> Self {
        TopicWatch { pattern, listed: Arc::clone(listed) }
    }

    /// What matches, sorted.
    pub fn known(&self) -> Vec<TopicName> {
        self.matching(self.listed.iter())
    }

    /// Takes a newer list, sorted. `None`: nothing of it concerns this watcher.
    pub fn on_listed(&mut self, listed: &Arc<Vec<TopicName>>) -> Option<TopicChange> {
        let before = std::mem::replace(&mut self.listed, Arc::clone(listed));
        let (new, deleted) =
            (self.matching(without(listed, &before)), self.matching(without(&before, listed)));
        if new.is_empty() && deleted.is_empty() {
            return None;
        }
        Some(TopicChange { new, deleted, hash: hash(&self.known()) })
    }

    fn matching<'a>(&self, topics: impl Iterator<Item = &'a TopicName>) -> Vec<TopicName> {
        topics.filter(|topic| !is_system(topic) && matches(&self.pattern, topic)).cloned().collect()
    }
}

/// Both are sorted.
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
    fn a_watcher_is_told_of_what_matches_and_of_nothing_else() {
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
    fn nothing_is_told_twice() {
        let mut watch = watch(&[]);
        assert!(watch.on_listed(&topics(&["a"]).into()).is_some());
        assert_eq!(watch.on_listed(&topics(&["a"]).into()), None);
    }
}
