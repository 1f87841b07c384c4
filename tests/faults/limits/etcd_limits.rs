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
use magnetar_tests::etcd::{Etcd, program_or_skip};
use std::sync::Arc;
use std::time::Duration;

/// Timeout for steps that normally take a second. Generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a single-member etcd with `flags`. Prints the reason and returns `None` if etcd is unavailable.
fn etcd(test: &str, flags: &[String]) -> Result<Option<Etcd>> {
    let Some(program) = program_or_skip(&format!("limits/{test}")) else {
        return Ok(None);
    };
    Etcd::start_with(program, "http", flags).map(Some)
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

/// Formats a watch event as a short string for comparisons.
fn event_text(event: Option<WatchEvent>) -> String {
    match event {
        Some(WatchEvent::Changed { key, .. }) => key,
        Some(WatchEvent::Deleted { key }) => format!("-{key}"),
        Some(WatchEvent::Resync) => "resync".into(),
        None => "end".into(),
    }
}
