//! Defines a bookie's location: a rack, optionally within a region.

use std::fmt;
use std::sync::Arc;

/// A location in the cluster topology, written `/rack` or `/region/rack`. Bookies in the same location are
/// expected to fail together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Location {
    /// The full path including the region, because racks in different regions may have the same name.
    rack: Arc<str>,
    region_len: usize,
}

impl Location {
    /// Returns `/default-rack`, which all bookies without a configured rack share, as in BookKeeper.
    pub fn unknown() -> Self {
        Self::parse("/default-rack")
    }

    /// Parses `/region/rack`, `/rack` or `rack`. A deeper path is treated as one rack in the region named by
    /// its first component.
    pub fn parse(text: &str) -> Self {
        let path = text.trim().trim_matches('/');
        if path.is_empty() {
            return Self::unknown();
        }
        Self { rack: format!("/{path}").into(), region_len: path.find('/').map_or(0, |at| at + 1) }
    }

    /// Returns the full rack path, including the region.
    pub fn rack(&self) -> &str {
        &self.rack
    }

    /// Returns the region, or an empty string if the location has none.
    pub fn region(&self) -> &str {
        &self.rack[..self.region_len]
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.rack)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_a_rack_with_or_without_a_region() {
        for (text, region, rack) in [
            ("/r1", "", "/r1"),
            ("r1", "", "/r1"),
            ("/eu/r1", "/eu", "/eu/r1"),
            ("/eu/hall/r1/", "/eu", "/eu/hall/r1"),
            ("", "", "/default-rack"),
            ("/", "", "/default-rack"),
        ] {
            let location = Location::parse(text);
            assert_eq!((location.region(), location.rack()), (region, rack), "{text}");
        }
    }
}
