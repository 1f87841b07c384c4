//! Checks whether a broker still accepts connections. A killed broker's lease lasts for some more seconds,
//! during which no client should be sent there.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::cancellation::within;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Network;
use parking_lot::Mutex;

use super::shared_calls::SharedCalls;

/// How long a probe's result is cached.
const RESULT_TTL: Duration = Duration::from_millis(500);
/// Timeout for a probe during a lookup.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of cached probe results.
const CACHED_MAX: usize = 1024;

/// The response of a broker's machine to a connection attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Response {
    Accepted,
    /// No process listens at the address.
    Refused,
    /// This does not prove that the broker is down, because clients may reach it over another network path.
    None,
}

/// A liveness check that connects to brokers' ports and caches the results.
pub(super) struct Probe {
    network: Arc<dyn Network>,
    clock: SharedClock,
    known: Mutex<HashMap<String, (Duration, Response)>>,
    attempts: SharedCalls<String, Response>,
}

impl Probe {
    pub(super) fn new(network: Arc<dyn Network>, clock: SharedClock) -> Self {
        let attempts = SharedCalls::new(Arc::clone(&clock), PROBE_TIMEOUT * 2);
        Self { network, clock, known: Mutex::default(), attempts }
    }

    /// Returns the response to a recent or a new attempt.
    pub(super) async fn response_of(&self, broker_url: &str) -> Response {
        if let Some((at, response)) = self.known.lock().get(broker_url)
            && self.clock.now().saturating_sub(*at) < RESULT_TTL
        {
            return *response;
        }
        let url = broker_url.to_owned();
        self.attempts.run(&url, self.refresh(broker_url)).await
    }

    async fn refresh(&self, broker_url: &str) -> Response {
        let response = self.connect(broker_url, PROBE_TIMEOUT).await;
        let mut known = self.known.lock();
        if known.len() >= CACHED_MAX {
            known.clear();
        }
        known.insert(broker_url.to_owned(), (self.clock.now(), response));
        response
    }

    pub(super) async fn connect(&self, broker_url: &str, timeout: Duration) -> Response {
        let Some((_, address)) = broker_url.split_once("://") else { return Response::Accepted };
        match within(&self.clock, timeout, self.network.connect(address)).await {
            Some(Ok(_)) => Response::Accepted,
            Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Response::Refused,
            Some(Err(_)) | None => Response::None,
        }
    }
}
