//! Finds the binding keys of a topic exchange that match a routing key. No IO.
//!
//! The keys form a tree of words, which is searched breadth-first. The time thus grows with the number of words times
//! the number of nodes that match. A run of `#` is one node, so each match reaches at most one more node without a word.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Patterns {
    children: BTreeMap<String, Patterns>,
    /// The binding keys that end at this node. They differ only in the lengths of their runs of `#`.
    keys: BTreeSet<String>,
    /// Whether the word of this node is `#`, which matches any number of words.
    repeats: bool,
}

/// Returns the words of a key. The empty key has none.
fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').filter(move |_| !key.is_empty())
}

/// Returns the words that lead to the node of a binding key.
fn path(key: &str) -> Vec<&str> {
    let mut path = Vec::from_iter(words(key));
    path.dedup_by(|word, previous| *word == "#" && *previous == "#");
    path
}

impl Patterns {
    pub(super) fn insert(&mut self, key: &str) {
        let mut node = self;
        for word in path(key) {
            node = node.children.entry(word.to_owned()).or_default();
            node.repeats = word == "#";
        }
        node.keys.insert(key.to_owned());
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.remove_below(&path(key), key);
    }

    fn remove_below(&mut self, path: &[&str], key: &str) {
        let Some((word, rest)) = path.split_first() else {
            self.keys.remove(key);
            return;
        };
        let Some(child) = self.children.get_mut(*word) else { return };
        child.remove_below(rest, key);
        if child.keys.is_empty() && child.children.is_empty() {
            self.children.remove(*word);
        }
    }

    pub(super) fn matching<'a>(&'a self, routing_key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let mut nodes = Vec::new();
        self.enter(&mut nodes);
        for word in words(routing_key) {
            for node in std::mem::take(&mut nodes) {
                let children = [word, "*"].into_iter().filter_map(|word| node.children.get(word));
                children.chain(node.repeats.then_some(node)).for_each(|next| next.enter(&mut nodes));
            }
            nodes.sort_unstable_by_key(|node| std::ptr::from_ref(*node));
            nodes.dedup_by_key(|node| std::ptr::from_ref(*node));
        }
        nodes.into_iter().flat_map(|node| node.keys.iter().map(String::as_str))
    }

    /// Adds this node, and the one that a `#` reaches from it without a word.
    fn enter<'a>(&'a self, nodes: &mut Vec<&'a Patterns>) {
        nodes.push(self);
        nodes.extend(self.children.get("#"));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches_by_definition(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern, key) {
            ([], _) => key.is_empty(),
            (["#", rest @ ..], _) => {
                (0..=key.len()).any(|skipped| matches_by_definition(rest, &key[skipped..]))
            }
            ([word, rest @ ..], [first, others @ ..]) => {
                (*word == "*" || word == first) && matches_by_definition(rest, others)
            }
            _ => false,
        }
    }

    fn key() -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(vec!["a", "b", "", "*", "#"]), 0..5)
            .prop_map(|words| words.join("."))
    }

    proptest! {
        #[test]
        fn the_tree_finds_exactly_the_keys_that_match(
            keys in prop::collection::btree_set(key(), 0..20),
            removed in prop::collection::btree_set(key(), 0..20),
            routing_key in key(),
        ) {
            let mut patterns = Patterns::default();
            keys.iter().for_each(|key| patterns.insert(key));
            removed.iter().for_each(|key| patterns.remove(key));
            let is_match = |key: &&str| matches_by_definition(&Vec::from_iter(words(key)), &Vec::from_iter(words(&routing_key)));
            let expected = BTreeSet::from_iter(keys.difference(&removed).map(String::as_str).filter(is_match));
            prop_assert_eq!(BTreeSet::from_iter(patterns.matching(&routing_key)), expected);
        }
    }
}
