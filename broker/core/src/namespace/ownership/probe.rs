//! Checks whether a broker still accepts connections. A killed broker's lease lasts for some more seconds,
//! during which no client should be sent there.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::net::Network;
use parking_lot::Mutex;

/// How long a probe's result is cached.
const RESULT_TTL: Duration = Duration::from_millis(500);
/// Timeout for a probe. A broker that does not respond in time counts as alive, because clients may reach it
/// over another network path.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of cached probe results.
const CACHED_MAX: usize = 1024;

/// A liveness check that connects to brokers' ports and caches the results.
pub(super) struct Probe {
    network: Arc<dyn Network>,
    clock: SharedClock,
    known: Mutex<HashMap<String, (Duration, bool)>>,
}

impl Probe {
    pub(super) fn new(network: Arc<dyn Network>, clock: SharedClock) -> Self {
        Self { network, clock, known: Mutex::default() }
    }

    /// Returns false only if the broker's host refuses the connection. A timeout does not prove that the
    /// broker is down.
    pub(super) async fn is_listening(&self, broker_url: &str) -> bool {
        let Some((_, address)) = broker_url.split_once("://") else { return true };
        let now = self.clock.now();
        if let Some((at, listening)) = self.known().get(address)
            && now.saturating_sub(*at) < RESULT_TTL
        {
            return *listening;
        }
        let listening = tokio::select! {
            connected = self.network.connect(address) => {
                !matches!(connected, Err(error) if error.kind() == io::ErrorKind::ConnectionRefused)
            }
            () = self.clock.sleep(PROBE_TIMEOUT) => true,
        };
        let mut known = self.known();
        if known.len() >= CACHED_MAX {
            known.clear();
        }
        known.insert(address.to_owned(), (self.clock.now(), listening));
        listening
    }

    fn known(&self) -> parking_lot::MutexGuard<'_, HashMap<String, (Duration, bool)>> {
        self.known.lock()
    }
}
