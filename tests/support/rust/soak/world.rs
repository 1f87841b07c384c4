//! Holds the state that all clients of a soak share: broker addresses, problems, counters and admin REST
//! access.
//!
//! The clients and the report use this module. It must not depend on which topics exist.

use crate::http::{self, HttpResponse};
use crate::publisher::Connection;
use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::random::{OsRandom, SharedRandom};
use magnetar_common::shutdown::Signal;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Maximum number of problems that are reported, because one cause can produce thousands.
const PROBLEMS_MAX: usize = 20;
/// Timeout for an admin request including its retries, long enough for a broker to restart.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const REDIRECTS_MAX: usize = 20;
/// Time without any success after which a client reports a problem and gives up. Restarts take much less.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The state that all clients of a soak share.
pub(super) struct World {
    pub(super) clock: Arc<SystemClock>,
    pub(super) random: SharedRandom,
    /// The signal that ends the load. After it no new work starts, and running workloads finish and are
    /// checked.
    pub(super) stop: Signal,
    /// The `host:port` of every broker, including a stopped one.
    addresses: Vec<String>,
    /// The `http://host:port` of every broker.
    https: Vec<String>,
    problems: Mutex<Vec<String>>,
    /// Publish latencies in µs since the last report, by broker address.
    latencies: Mutex<HashMap<String, Histogram<u64>>>,
    pub(super) counts: Counts,
}

/// Event counters since the start of the run.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) acknowledged: AtomicU64,
    pub(super) delivered: AtomicU64,
    pub(super) repeated: AtomicU64,
    pub(super) sessions: AtomicU64,
    pub(super) topics_deleted: AtomicU64,
    pub(super) namespaces_deleted: AtomicU64,
}

/// Increments `counter`.
pub(super) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl World {
    pub(super) fn new(addresses: Vec<String>, https: Vec<String>) -> Self {
        Self {
            clock: Arc::default(),
            random: Arc::new(OsRandom),
            stop: Signal::new(),
            addresses,
            https,
            problems: Mutex::default(),
            latencies: Mutex::default(),
            counts: Counts::default(),
        }
    }

    /// Records a failed check. The soak continues in order to find further problems, and fails at its end.
    pub(super) fn problem(&self, what: String) {
        let mut problems = self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        if problems.len() < PROBLEMS_MAX {
            println!("PROBLEM at {} s: {what}", self.clock.now().as_secs());
            problems.push(what);
        }
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn record_latency(&self, broker: &str, latency: Duration) {
        let mut latencies = self.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        if !latencies.contains_key(broker) {
            let histogram = Histogram::new(2).expect("two digits are allowed");
            latencies.insert(broker.to_owned(), histogram);
        }
        if let Some(histogram) = latencies.get_mut(broker) {
            // The histogram resizes itself, so recording does not fail.
            let _ = histogram.record(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
        }
    }

    /// Returns each broker's p99 publish latency in ms since the last call.
    pub(super) fn take_p99s(&self) -> HashMap<String, f64> {
        let latencies = std::mem::take(&mut *self.latencies.lock().unwrap_or_else(PoisonError::into_inner));
        let p99 = |histogram: Histogram<u64>| histogram.value_at_quantile(0.99) as f64 / 1e3;
        latencies.into_iter().map(|(broker, histogram)| (broker, p99(histogram))).collect()
    }

    /// Returns a random duration between `min` and twice `min`.
    pub(super) fn about(&self, min: Duration) -> Duration {
        min + Duration::from_millis(self.random.below(u64::try_from(min.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Looks up the topic's owner, and returns a connection to it and its address.
    pub(super) async fn connect_to_owner(&self, topic: &str) -> Result<(Connection, String)> {
        let any = self.random.below(self.addresses.len() as u64) as usize;
        Connection::connect_to_owner(&self.addresses[any], topic).await
    }

    /// Sends an admin request, retrying on each broker in turn, until the status is a success or one of the
    /// codes in `fine`.
    pub(super) async fn admin(&self, verb: Verb, path: &str, fine: &[u16]) -> Result<HttpResponse> {
        let end = self.clock.now() + ADMIN_TIMEOUT;
        let mut number = 0;
        loop {
            let url = format!("{}/admin/v2/{path}", self.https[number % self.https.len()]);
            number += 1;
            let verb = verb.clone();
            let response = tokio::task::spawn_blocking(move || verb.call(url)).await?;
            match response {
                Ok(response) if response.status < 300 || fine.contains(&response.status) => {
                    return Ok(response);
                }
                other if self.clock.now() > end => {
                    let response = other.context(path.to_owned())?;
                    bail!("{path}: {} {}", response.status, response.body);
                }
                _ => self.clock.sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// The method and body of an admin request.
#[derive(Clone)]
pub(super) enum Verb {
    Get,
    Put(Option<Value>),
    Post(Value),
    Delete,
}

impl Verb {
    fn call(self, mut url: String) -> Result<HttpResponse> {
        for _ in 0..REDIRECTS_MAX {
            let response = match &self {
                Self::Get => http::get(&url),
                Self::Put(body) => http::put(&url, body.as_ref()),
                Self::Post(body) => http::post(&url, Some(body)),
                Self::Delete => http::delete(&url),
            }?;
            match response.location {
                Some(location) if (300..400).contains(&response.status) => url = location,
                _ => return Ok(response),
            }
        }
        bail!("too many HTTP redirects")
    }
}
