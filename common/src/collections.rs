//! Fast hash maps whose random seed comes from the same source as that of the standard library's maps.
//!
//! `hashbrown`'s default hasher derives its seed from memory addresses, so its iteration order would differ between
//! two runs of the same simulation.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use foldhash::SharedSeed;
use foldhash::fast::{FoldHasher, SeedableRandomState};
pub use hashbrown::hash_map;

/// A hash map with a fast, randomly seeded hasher.
pub type HashMap<K, V> = hashbrown::HashMap<K, V, FastState>;
/// A hash set with a fast, randomly seeded hasher.
pub type HashSet<T> = hashbrown::HashSet<T, FastState>;

/// The seed of one map.
#[derive(Clone, Debug)]
pub struct FastState(SeedableRandomState);

impl Default for FastState {
    fn default() -> Self {
        static SHARED: LazyLock<SharedSeed> = LazyLock::new(|| SharedSeed::from_u64(random_seed()));
        Self(SeedableRandomState::with_seed(random_seed(), &SHARED))
    }
}

impl BuildHasher for FastState {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

fn random_seed() -> u64 {
    RandomState::new().hash_one(0_u8)
}
