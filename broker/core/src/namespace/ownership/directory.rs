//! The registered brokers, with their newest load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Watch};
use tokio::sync::watch;

use crate::balance::BrokerRecord;

/// Brokers listed; a cluster has some hundred at most.
const BROKERS_MAX: usize = 10_000;
/// After a failed listing.
const RETRY: Duration = Duration::from_secs(1);

/// The brokers by id.
pub type Brokers = BTreeMap<String, BrokerRecord>;

/// Follows the registrations. Clones share one background task, which ends with the last clone.
#[derive(Clone)]
pub struct Directory {
    brokers: watch::Receiver<Arc<Brokers>>,
    loads: watch::Sender<Brokers>,
}

impl Directory {
    /// Lists the brokers and keeps following them.
    pub async fn follow(metadata: SharedMetadata, clock: SharedClock) -> Result<Self, MetadataError> {
        let watch = metadata.watch(layout::BROKERS);
        let (sender, brokers) = watch::channel(Arc::new(list(&metadata).await?));
        let (loads, told) = watch::channel(Brokers::new());
        tokio::spawn(keep_following(metadata, clock, watch, told, sender));
        Ok(Self { brokers, loads })
    }

    /// Replaces all loads that were reported before. For other brokers the load in their registration counts.
    pub(super) fn tell(&self, loads: Brokers) {
        self.loads.send_if_modified(|known| {
            let changes = !(known.is_empty() && loads.is_empty());
            *known = loads;
            changes
        });
    }

    /// The brokers as of now.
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
        let wait = async { if stale { clock.sleep(RETRY).await } else { std::future::pending().await } };
        tokio::select! {
            event = watch.next() => if event.is_none() { return },
            () = wait => {}
            told = loads.changed() => {
                if told.is_err() {
                    return;
                }
                sender.send_replace(with_loads(&registered, &loads.borrow_and_update()));
                continue;
            }
            () = sender.closed() => return,
        }
        // One listing for all events that wait: the list is short.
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

/// The registrations have the addresses, the reports the load.
fn with_loads(registered: &Arc<Brokers>, loads: &Brokers) -> Arc<Brokers> {
    if loads.is_empty() {
        return Arc::clone(registered);
    }
    let with_load = |(id, record): (&String, &BrokerRecord)| {
        // A report of an earlier process at that address does not count.
        let told = loads.get(id).filter(|told| told.start_timestamp == record.start_timestamp);
        (id.clone(), told.map_or_else(|| record.clone(), |told| record.with_load_of(told)))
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
                tracing::warn!(key, %error, "a registration that cannot be understood; ignoring it");
                None
            }
        }
    };
    Ok(found.iter().filter_map(parse).collect())
}
