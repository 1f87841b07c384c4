//! Finds the binding keys of a topic exchange that match a routing key. No IO.
//!
//! The ordered keys form a tree of words, which is searched depth-first. Each node is visited once, together with all
//! numbers of the routing key's words that its own words can match. The time thus grows at most with the number of nodes
//! times the number of the routing key's words. The search holds no reference to the keys between its steps.

use crate::topology::END_OF_KEY;

pub(super) struct Search<'a> {
    words: Vec<&'a str>,
    /// The nodes that have not been visited.
    pending: Vec<Node>,
}

struct Node {
    /// The node's words, each followed by a dot.
    prefix: String,
    /// The numbers of the routing key's words that the prefix can match, in ascending order. There is at least one.
    matched: Vec<usize>,
}

/// Returns the words of a key. The empty key has none.
fn words(key: &str) -> impl Iterator<Item = &str> {
    key.split('.').filter(move |_| !key.is_empty())
}

impl<'a> Search<'a> {
    pub(super) fn new(routing_key: &'a str) -> Self {
        let root = Node { prefix: String::new(), matched: vec![0] };
        Search { words: words(routing_key).collect(), pending: vec![root] }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Visits one node, and returns the number of lookups. `has_prefix` tells whether a binding key starts with a text. Keys
    /// that would match are added to `found`, each followed by [`END_OF_KEY`], whether they exist or not.
    pub(super) fn step(&mut self, has_prefix: impl Fn(&str) -> bool, found: &mut Vec<String>) -> usize {
        let Some(Node { mut prefix, matched }) = self.pending.pop() else { return 0 };
        let length = prefix.len();
        let count = self.words.len();
        if length == 0 && count == 0 {
            found.push(END_OF_KEY.into());
        }
        let mut children = Vec::from_iter(matched.iter().filter_map(|at| self.words.get(*at).copied()));
        children.extend(["*", "#"]);
        children.sort_unstable();
        children.dedup();
        for word in &children {
            prefix.truncate(length);
            prefix.push_str(word);
            if !has_prefix(&prefix) {
                continue;
            }
            let matched = if *word == "#" {
                Vec::from_iter(matched[0]..=count)
            } else {
                let fits = |at: &&usize| self.words.get(**at).is_some_and(|own| *word == "*" || own == word);
                Vec::from_iter(matched.iter().filter(fits).map(|at| at + 1))
            };
            // The empty key has no words, so it is not the key with one empty word.
            if matched.last() == Some(&count) && !prefix.is_empty() {
                found.push(format!("{prefix}{END_OF_KEY}"));
            }
            prefix.push('.');
            if !matched.is_empty() && has_prefix(&prefix) {
                self.pending.push(Node { prefix: prefix.clone(), matched });
            }
        }
        2 * children.len() + matched.len() / 8
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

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

    /// Returns the keys that match, and the number of lookups.
    fn search(keys: &BTreeSet<String>, routing_key: &str) -> (BTreeSet<String>, usize) {
        let has_prefix =
            |prefix: &str| keys.range(prefix.to_owned()..).next().is_some_and(|key| key.starts_with(prefix));
        let mut search = Search::new(routing_key);
        let mut found = Vec::new();
        let mut lookups = 0;
        while !search.is_done() {
            lookups += search.step(has_prefix, &mut found);
        }
        let found = found.iter().map(|key| key.strip_suffix(END_OF_KEY).unwrap().to_owned());
        (found.filter(|key| keys.contains(key)).collect(), lookups)
    }

    #[test]
    fn the_work_for_many_wildcards_grows_with_the_length_of_the_keys() {
        let keys = BTreeSet::from_iter((0..200).map(|number| format!("{}{number}", "#.*.".repeat(60))));
        let (found, lookups) = search(&keys, &["a"; 127].join("."));
        assert_eq!(found.len(), 0);
        assert!(lookups < 120 * 30, "{lookups}");
    }

    proptest! {
        #[test]
        fn the_search_finds_exactly_the_keys_that_match(
            keys in prop::collection::btree_set(key(), 0..20),
            routing_key in key(),
        ) {
            let is_match = |key: &&String| matches_by_definition(&Vec::from_iter(words(key)), &Vec::from_iter(words(&routing_key)));
            prop_assert_eq!(search(&keys, &routing_key).0, BTreeSet::from_iter(keys.iter().filter(is_match).cloned()));
        }
    }
}
