//! Records which objects of backups a store has, in a few bytes for each.

use std::collections::BTreeSet;

use super::object::{DAMAGE_SUFFIX, INDEX_SUFFIX, topic_hash};

/// Returns the number that an object shares with its index and its damage notice. Backups store it, so it must never change.
pub fn object_key(name: &str) -> u64 {
    let stem = name.strip_suffix(INDEX_SUFFIX).or(name.strip_suffix(DAMAGE_SUFFIX));
    topic_hash(stem.unwrap_or(name), &[])
}

/// The keys of listed objects; see [`object_key`].
#[derive(Default)]
pub struct Inventory {
    objects: BTreeSet<u64>,
    indexes: BTreeSet<u64>,
    damaged: BTreeSet<u64>,
}

impl Inventory {
    /// Returns whether the object exists, and has no damage notice.
    pub fn has(&self, key: u64) -> bool {
        self.objects.contains(&key) && !self.damaged.contains(&key)
    }

    /// Returns whether both objects of a ledger exist, and have no damage notice.
    pub fn has_ledger(&self, key: u64) -> bool {
        self.has(key) && self.indexes.contains(&key)
    }
}

impl Extend<(String, u64)> for Inventory {
    fn extend<T: IntoIterator<Item = (String, u64)>>(&mut self, listed: T) {
        for (name, _) in listed {
            let keys = if name.ends_with(INDEX_SUFFIX) {
                &mut self.indexes
            } else if name.ends_with(DAMAGE_SUFFIX) {
                &mut self.damaged
            } else {
                &mut self.objects
            };
            keys.insert(object_key(&name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_needs_its_data_and_its_index_and_no_damage_notice() {
        let names = ["whole", "whole-index", "data", "lost-index", "bad", "bad-index", "bad-damaged"];
        let mut inventory = Inventory::default();
        inventory.extend(names.map(|name| (name.to_owned(), 1)));
        let keys = ["whole", "data", "lost", "bad"].map(object_key);
        assert_eq!(keys.map(|key| inventory.has(key)), [true, true, false, false]);
        assert_eq!(keys.map(|key| inventory.has_ledger(key)), [true, false, false, false]);
    }

    #[test]
    fn the_key_of_a_name_never_changes() {
        assert_eq!(object_key("abc"), 0xa999_3e36_4706_816a);
    }
}
