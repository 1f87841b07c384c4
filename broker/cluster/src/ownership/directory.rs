//! Tracks the registered brokers and their latest load.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata, Value, Watch, WatchEvent};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::balance::BrokerRecord;

/// Maximum number of brokers that are listed. A real cluster has a few hundred at most.
const BROKERS_MAX: usize = 10_000;
/// Maximum number of brokers that are remembered after they have left.
const DEPARTURES_MAX: usize = 256;
/// Delay before a failed listing is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The registration records of brokers, by broker id.
pub type Brokers = BTreeMap<String, BrokerRecord>;

/// The ids of brokers with their new registrations, or with `None` if they have left.
type Changes = Vec<(String, Option<BrokerRecord>)>;

/// The brokers that have left most recently, each with the time at which that was noticed, oldest first.
type Departures = Arc<Mutex<VecDeque<(Duration, BrokerRecord)>>>;

/// A live view of the registered brokers. Clones share one background task, which ends with the last clone.
#[derive(Clone)]
pub struct Directory {
    brokers: watch::Receiver<Arc<Brokers>>,
    loads: watch::Sender<Brokers>,
    departures: Departures,
}

impl Directory {
    /// Lists the registered brokers, and starts a task that keeps the list up to date.
    pub async fn follow(metadata: SharedMetadata, clock: SharedClock) -> Result<Self, MetadataError> {
        let watch = metadata.watch(layout::BROKERS);
        let (sender, brokers) = watch::channel(Arc::new(list(&metadata).await?));
        let (loads, reported) = watch::channel(Brokers::new());
        let departures = Departures::default();
        tokio::spawn(keep_following(metadata, clock, watch, reported, sender, Arc::clone(&departures)));
        Ok(Self { brokers, loads, departures })
    }

    /// Reads the registered brokers from the metadata store, for a decision that a lagging watch must not mislead.
    pub async fn read_all(metadata: &SharedMetadata) -> Result<Brokers, MetadataError> {
        list(metadata).await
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

    /// Returns a receiver that is notified of every change to the list.
    pub fn changes(&self) -> watch::Receiver<Arc<Brokers>> {
        self.brokers.clone()
    }

    /// Returns the brokers that have left at or after this time, and have not come back.
    pub fn departed_since(&self, time: Duration) -> Vec<BrokerRecord> {
        let registered = self.now();
        let departures = self.departures.lock();
        let recent = departures.iter().rev().take_while(|(at, _)| *at >= time).map(|(_, record)| record);
        recent.filter(|record| !registered.contains_key(&record.broker_id)).cloned().collect()
    }
}

async fn keep_following(
    metadata: SharedMetadata,
    clock: SharedClock,
    mut watch: Watch,
    mut loads: watch::Receiver<Brokers>,
    sender: watch::Sender<Arc<Brokers>>,
    departures: Departures,
) {
    let note_departure = |record: &BrokerRecord| {
        let mut departures = departures.lock();
        if departures.len() == DEPARTURES_MAX {
            departures.pop_front();
        }
        departures.push_back((clock.now(), record.clone()));
    };
    let mut stale = false;
    let mut registered = Brokers::clone(&sender.borrow());
    loop {
        let wait =
            async { if stale { clock.sleep(RETRY_DELAY).await } else { std::future::pending().await } };
        let event = tokio::select! {
            event = watch.next() => if let Some(event) = event { event } else { return },
            () = wait => WatchEvent::Resync,
            reported = loads.changed() => {
                if reported.is_err() {
                    return;
                }
                sender.send_replace(with_loads(&registered, &loads.borrow_and_update()));
                continue;
            }
            () = sender.closed() => return,
        };
        let updated = match watch.changed_keys(event, registered.len()).filter(|_| !stale) {
            Some(keys) => read(&metadata, &keys).await.map(|changes| {
                let left = changes.iter().filter(|(_, record)| record.is_none());
                for record in left.filter_map(|(id, _)| registered.get(id)) {
                    note_departure(record);
                }
                // The published list is copied only if somebody holds it, so a change costs little in a large cluster.
                let loads = loads.borrow();
                sender.send_modify(|brokers| apply(changes, &loads, &mut registered, Arc::make_mut(brokers)));
            }),
            None => list(&metadata).await.map(|brokers| {
                for record in registered.values().filter(|record| !brokers.contains_key(&record.broker_id)) {
                    note_departure(record);
                }
                registered = brokers;
                sender.send_replace(with_loads(&registered, &loads.borrow()));
            }),
        };
        stale = updated.is_err();
        if let Err(error) = updated {
            tracing::warn!(%error, "cannot list the brokers; keeping the last list");
        }
    }
}

fn apply(changes: Changes, loads: &Brokers, registered: &mut Brokers, published: &mut Brokers) {
    for (id, record) in changes {
        if let Some(record) = record {
            published.insert(id.clone(), with_load(&record, loads));
            registered.insert(id, record);
        } else {
            published.remove(&id);
            registered.remove(&id);
        }
    }
}

fn with_loads(registered: &Brokers, loads: &Brokers) -> Arc<Brokers> {
    Arc::new(registered.iter().map(|(id, record)| (id.clone(), with_load(record, loads))).collect())
}

/// Combines the addresses from a registration with the load from the broker's report.
fn with_load(record: &BrokerRecord, loads: &Brokers) -> BrokerRecord {
    // A report from an earlier process at the same address is ignored.
    let reported =
        loads.get(&record.broker_id).filter(|reported| reported.start_timestamp == record.start_timestamp);
    reported.map_or_else(|| record.clone(), |reported| record.with_load_of(reported))
}

async fn list(metadata: &SharedMetadata) -> Result<Brokers, MetadataError> {
    let found = metadata.scan(&format!("{}/", layout::BROKERS), None, BROKERS_MAX).await?;
    Ok(found.iter().filter_map(|(key, value)| parse(key, value)).collect())
}

/// Reads the current registrations at `keys`.
async fn read(metadata: &SharedMetadata, keys: &BTreeSet<String>) -> Result<Changes, MetadataError> {
    let values = try_join_all(keys.iter().map(|key| metadata.get(key))).await?;
    let change = |(key, value): (&String, Option<Value>)| {
        let record = value.and_then(|value| parse(key, &value));
        Some((id_of(key)?.to_owned(), record.map(|(_, record)| record)))
    };
    Ok(keys.iter().zip(values).filter_map(change).collect())
}

fn id_of(key: &str) -> Option<&str> {
    key.strip_prefix(layout::BROKERS)?.strip_prefix('/')
}

fn parse(key: &str, value: &Value) -> Option<(String, BrokerRecord)> {
    let id = id_of(key)?;
    match serde_json::from_slice::<BrokerRecord>(&value.bytes) {
        Ok(record) => Some((id.to_owned(), BrokerRecord { broker_id: id.to_owned(), ..record })),
        Err(error) => {
            tracing::warn!(key, %error, "could not decode a broker's registration; ignoring that broker");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use magnetar_common::clock::ManualClock;
    use magnetar_common::metadata::{Expect, MemoryStore};

    use super::*;

    #[tokio::test]
    async fn a_large_directory_agrees_with_a_listing_after_every_kind_of_change() {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        let register = async |id: &str, start_timestamp| {
            let record = serde_json::to_vec(&BrokerRecord { start_timestamp, ..BrokerRecord::default() });
            metadata
                .put(&layout::broker(id), record.expect("JSON").into(), Expect::Any)
                .await
                .expect("a put");
        };
        for number in 0..100 {
            register(&format!("broker-{number}"), 1).await;
        }
        let mut directory =
            Directory::follow(Arc::clone(&metadata), ManualClock::new()).await.expect("a list");
        register("broker-100", 1).await;
        register("broker-1", 2).await;
        metadata.put(&layout::broker("broker-2"), "no record".into(), Expect::Any).await.expect("a put");
        metadata.delete(&layout::broker("broker-3"), Expect::Any).await.expect("a deletion");
        drop(directory.brokers.wait_for(|brokers| !brokers.contains_key("broker-3")).await);
        let starts = |brokers: &Brokers| {
            Vec::from_iter(brokers.iter().map(|(id, record)| (id.clone(), record.start_timestamp)))
        };
        assert_eq!(starts(&directory.now()), starts(&list(&metadata).await.expect("a list")));
        assert_eq!(directory.now().len(), 99);
    }
}
