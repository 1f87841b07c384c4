//! Tests an etcd that is full, slow, partitioned from its peers or restored from a backup, and expired etcd
//! tokens and certificates.

mod certificates;
mod logins;
mod members;
mod outage;
mod restore;
mod space;
mod watches;

use anyhow::Result;
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, WatchEvent};
use magnetar_tests::etcd::{Etcd, program};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for steps that normally take a second. Generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a single-member etcd with `flags`. Prints the reason and returns `None` if etcd is unavailable.
fn etcd(test: &str, flags: &[String]) -> Result<Option<Etcd>> {
    match program() {
        Ok(program) => Etcd::start_with(program, "http", flags).map(Some),
        Err(reason) => {
            println!("SKIPPED limits/{test}: {reason}");
            Ok(None)
        }
    }
}

fn clock() -> Arc<SystemClock> {
    Arc::new(SystemClock::default())
}

async fn store(url: &str) -> Result<EtcdStore> {
    Ok(EtcdStore::connect(&EtcdConfig::parse(url)?, clock()).await?)
}

/// Connects a raw etcd client that bypasses the store.
async fn raw(etcd: &Etcd) -> Result<etcd_client::Client> {
    Ok(etcd_client::Client::connect([etcd.address()], None).await?)
}

/// Awaits `future`, and panics with the description `what` if it times out.
async fn within_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(STEP_TIMEOUT, future).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("timed out after {STEP_TIMEOUT:?} waiting for: {what}"),
    }
}

/// Formats a watch event as a short string for comparisons.
fn event_text(event: Option<WatchEvent>) -> String {
    match event {
        Some(WatchEvent::Changed { key, .. }) => key,
        Some(WatchEvent::Deleted { key }) => format!("-{key}"),
        Some(WatchEvent::Resync) => "resync".into(),
        None => "end".into(),
    }
}
