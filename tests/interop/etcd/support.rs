//! Provides helpers for the etcd tests: starting etcd, creating stores, and a raw client that bypasses the
//! store.

use anyhow::Result;
use bytes::Bytes;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::metadata::{EtcdConfig, EtcdStore, WatchEvent};
use magnetar_tests::etcd::{Etcd, program_or_skip};
use magnetar_tests::wait::within_timeout;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for steps that normally take milliseconds. Generous because the machine may be busy.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout of a store operation, long enough for thousands of concurrent operations on a busy machine.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a private etcd. Prints the reason and returns `None` if etcd is unavailable.
pub(crate) fn etcd() -> Result<Option<Etcd>> {
    let Some(program) = program_or_skip("interop/etcd") else {
        return Ok(None);
    };
    Etcd::start(program).map(Some)
}

/// Prints the marker that shows that a test ran and was not skipped.
pub(crate) fn ran(test: &str) {
    println!("RAN interop/etcd: {test}");
}

pub(crate) fn clock() -> Arc<SystemClock> {
    Arc::new(SystemClock::default())
}

/// Connects a store to the etcd at `host:port`.
pub(crate) async fn store(address: &str) -> EtcdStore {
    let config = EtcdConfig::parse(&format!("etcd://{address}")).expect("a URL");
    let config = EtcdConfig { limit: STORE_TIMEOUT, ..config };
    EtcdStore::connect(&config, clock()).await.expect("a store")
}

/// Connects a raw etcd client that bypasses the store.
pub(crate) async fn raw(etcd: &Etcd) -> etcd_client::Client {
    etcd_client::Client::connect([etcd.address()], None).await.expect("a client")
}

pub(crate) fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Polls `holds` until it returns true, and panics on timeout.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    within_timeout(what, async {
        while !holds().await {
            clock().sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

/// Formats a watch event as a short string for comparisons.
pub(crate) fn event_text(event: Option<WatchEvent>) -> String {
    match event {
        Some(WatchEvent::Changed { key, created, .. }) => format!("{}{key}", if created { "+" } else { "" }),
        Some(WatchEvent::Deleted { key }) => format!("-{key}"),
        Some(WatchEvent::Resync) => "resync".into(),
        None => "end".into(),
    }
}
