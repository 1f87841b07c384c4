//! Tracks the registered brokers and their latest load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Watch};
use tokio::sync::watch;

use crate::balance::BrokerRecord;

/// Maximum number of brokers that are listed. A real cluster has a few hundred at most.
const BROKERS_MAX: usize = 10_000;
/// Delay before a failed listing is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The registration records of brokers, by broker id.
pub type Brokers = BTreeMap<String, BrokerRecord>;

/// A live view of the registered brokers. Clones share one background task, which ends with the last clone.
#[derive(Clone)]
pub struct Directory {
    brokers: watch::Receiver<Arc<Brokers>>,
    loads: watch::Sender<Brokers>,
}

impl Directory {
    /// Lists the registered brokers, and starts a task that keeps the list up to date.
    pub async fn follow(metadata: SharedMetadata, clock: SharedClock) -> Result<Self, MetadataError> {
        let watch = metadata.watch(layout::BROKERS);
        let (sender, brokers) = watch::channel(Arc::new(list(&metadata).await?));
        let (loads, reported) = watch::channel(Brokers::new());
        tokio::spawn(keep_following(metadata, clock, watch, reported, sender));
        Ok(Self { brokers, loads })
    }

    /// Replaces all load reports. Brokers without a report keep the load from their registration.
    pub(super) fn set_loads(&self, loads: Brokers) {
        self.loads.send_if_modified(|known| {
            let changes = !(known.is_empty() && loads.is_empty());
            *known = loads;
            changes
        });
    }

    /// Returns the current list of brokers.
    pub fn now(&self) -> Arc<Brokers> {
        self.brokers.borrow().clone()
    }
}

async fn keep_following(
    metadata: SharedMetadata,
    clock: SharedClock,
    mut watch: Watch,
    mut loads: watch::Receiver<Brokers>,
    sender: watch::Sender<Arc<Brokers>>,
) {
    let mut stale = false;
    let mut registered = sender.borrow().clone();
    loop {
        let wait =
            async { if stale { clock.sleep(RETRY_DELAY).await } else { std::future::pending().await } };
        tokio::select! {
            event = watch.next() => if event.is_none() { return },
            () = wait => {}
            reported = loads.changed() => {
                if reported.is_err() {
                    return;
                }
                sender.send_replace(with_loads(&registered, &loads.borrow_and_update()));
                continue;
            }
            () = sender.closed() => return,
        }
        // All pending events are handled with one listing, which is cheap because the list is short.
        while watch.next().now_or_never().flatten().is_some() {}
        let listed = list(&metadata).await;
        stale = listed.is_err();
        match listed {
            Ok(brokers) => {
                registered = Arc::new(brokers);
                sender.send_replace(with_loads(&registered, &loads.borrow()));
            }
            Err(error) => tracing::warn!(%error, "cannot list the brokers; keeping the last list"),
        }
    }
}

/// Combines the addresses from the registrations with the load from the reports.
fn with_loads(registered: &Arc<Brokers>, loads: &Brokers) -> Arc<Brokers> {
    if loads.is_empty() {
        return Arc::clone(registered);
    }
    let with_load = |(id, record): (&String, &BrokerRecord)| {
        // A report from an earlier process at the same address is ignored.
        let reported = loads.get(id).filter(|reported| reported.start_timestamp == record.start_timestamp);
        (id.clone(), reported.map_or_else(|| record.clone(), |reported| record.with_load_of(reported)))
    };
    Arc::new(registered.iter().map(with_load).collect())
}

async fn list(metadata: &SharedMetadata) -> Result<Brokers, MetadataError> {
    let prefix = format!("{}/", layout::BROKERS);
    let found = metadata.scan(&prefix, None, BROKERS_MAX).await?;
    let parse = |(key, value): &(String, magnetar_common::metadata::Value)| {
        let id = key.strip_prefix(&prefix)?;
        match serde_json::from_slice::<BrokerRecord>(&value.bytes) {
            Ok(record) => Some((id.to_owned(), BrokerRecord { broker_id: id.to_owned(), ..record })),
            Err(error) => {
                tracing::warn!(key, %error, "could not decode a broker's registration; ignoring that broker");
                None
            }
        }
    };
    Ok(found.iter().filter_map(parse).collect())
}
