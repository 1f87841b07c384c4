//! Bundles a role's access to the network, files, time and randomness in one value.

use crate::clock::{SharedClock, SystemClock};
use crate::net::{Network, TcpNetwork};
use crate::random::{OsRandom, SharedRandom};
use crate::storage::{RealStorage, Storage};
use std::sync::Arc;

/// The network, file system, clock and random source that a role uses. It is cheap to clone, and tests
/// replace individual parts.
#[derive(Clone)]
pub struct Environment {
    /// The network for listening and connecting.
    pub network: Arc<dyn Network>,
    /// The file system for data files.
    pub storage: Arc<dyn Storage>,
    /// The clock for timeouts and timestamps.
    pub clock: SharedClock,
    /// The source of random numbers.
    pub random: SharedRandom,
}

impl Environment {
    /// Returns the production environment: TCP, the real file system, and the system's clock and random
    /// source.
    pub fn system() -> Self {
        Self {
            network: Arc::new(TcpNetwork),
            storage: Arc::new(RealStorage),
            clock: Arc::new(SystemClock::default()),
            random: Arc::new(OsRandom),
        }
    }
}
