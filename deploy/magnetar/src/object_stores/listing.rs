//! Decides when a listing that starts at a prefix has passed all names with that prefix. No IO.
//!
//! Most stores list in order and start at the given name, but none promises it through `object_store`. A bucket may have
//! millions of other objects, so the listing ends once a whole page beyond the prefix has been in order.

/// The size of a page in S3 and in Google's store.
const NAMES_BEYOND_MAX: usize = 1_000;

pub(super) struct Listing {
    prefix: String,
    previous: String,
    is_ordered: bool,
    /// Number of names so far that sort after all names with the prefix.
    beyond: usize,
}

impl Listing {
    pub(super) fn new(prefix: &str, may_be_ordered: bool) -> Listing {
        Listing { prefix: prefix.to_owned(), previous: String::new(), is_ordered: may_be_ordered, beyond: 0 }
    }

    /// Returns whether this name or a later one may have the prefix.
    pub(super) fn goes_on_at(&mut self, name: &str) -> bool {
        self.is_ordered &= *self.previous <= *name;
        name.clone_into(&mut self.previous);
        if *name > *self.prefix && !name.starts_with(&self.prefix) {
            self.beyond += 1;
        }
        !self.is_ordered || self.beyond < NAMES_BEYOND_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_found_in_any_order_and_an_ordered_listing_ends_early() {
        let ordered = Vec::from_iter((0..9_000).map(|number| format!("{number:04}")));
        let shuffled = Vec::from_iter((0..9_000).map(|number| ordered[number * 7_001 % 9_000].clone()));
        for (names, read_max) in [(&ordered[3_000..], 1_100), (&ordered[..], 4_100), (&shuffled[..], 9_000)] {
            let mut listing = Listing::new("30", true);
            let read = Vec::from_iter(names.iter().take_while(|name| listing.goes_on_at(name)));
            assert_eq!(read.iter().filter(|name| name.starts_with("30")).count(), 100);
            assert!(read.len() <= read_max, "{}", read.len());
        }
    }
}
