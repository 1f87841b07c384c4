//! Does the leader's part of metering: measures the storage of each namespace, notes the brokers that have ended without
//! their last write, and deletes old months.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind, Scope};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{SYSTEM_TENANT, StoreError};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_common::topic_name::NamespaceName;

use super::month::Month;
use super::records::{Gap, Measured, TALLIES, Tally, Writer, decode, place};
use super::store::{delete_old, put_gap, read_month, update};
use super::{Metering, WRITE_INTERVAL};
use crate::storage_quotas::Storage;
use crate::unloaded::{pause_after_work, stored_bytes};

/// The route at which a broker lists its loaded topics, each with its bytes on the bookies.
pub const LOADED_SIZES: Endpoint<(), Vec<(String, u64)>> = Endpoint::new(Route::LoadedSizes);

/// Minimum interval between two measurements.
const MEASURE_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// The pause after a measurement as a multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
/// Age at which a measurement asks the brokers for the sizes of their loaded topics again.
const LOADED_SIZES_TTL: Duration = Duration::from_secs(10);

pub struct MeasureUsage {
    metering: Arc<Metering>,
    storage: Arc<Storage>,
    /// The writers that seemed to have ended in the previous round. A starting broker also seems so for a moment.
    suspects: BTreeSet<String>,
    measure_from: Duration,
}

impl Job for MeasureUsage {
    const KIND: JobKind =
        JobKind::new("usage-measurement", "measure the storage of namespaces", WRITE_INTERVAL);
    const SCOPE: Scope = Scope::Leader;
    const STARTS_AT_ONCE: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        WRITE_INTERVAL
    }

    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        if format_version::read(&node.metadata).await? < FormatVersion::USAGE {
            return Ok(());
        }
        let now = Month::at(node.clock.unix_ms());
        let ended = self.metering.writers().await?.ended;
        let suspects = std::mem::replace(&mut self.suspects, ended.clone());
        for key in &ended {
            if node.cluster.is_none() || suspects.contains(key) {
                note_lost(&node.metadata, key, now).await?;
            }
        }
        let began = node.clock.now();
        if began >= self.measure_from {
            let sizes = Box::pin(measure(node, &self.storage)).await?;
            record_sizes(&node.metadata, sizes, node.clock.unix_ms()).await?;
            delete_old(&node.metadata, now).await?;
            let ended_at = node.clock.now();
            self.measure_from =
                ended_at + MEASURE_INTERVAL.max(ended_at.saturating_sub(began) * PAUSE_FACTOR);
        }
        Ok(())
    }

    fn stand_by(&mut self, _: &Node) {
        self.suspects.clear();
    }
}

impl MeasureUsage {
    pub fn new(metering: &Arc<Metering>, storage: &Arc<Storage>) -> Self {
        MeasureUsage {
            metering: Arc::clone(metering),
            storage: Arc::clone(storage),
            suspects: BTreeSet::new(),
            measure_from: Duration::ZERO,
        }
    }
}

/// Replaces the record of an ended writer with a gap in each month for which it may have had traffic.
pub(super) async fn note_lost(metadata: &SharedMetadata, key: &str, now: Month) -> Result<(), MetadataError> {
    let Some(found) = metadata.get(key).await? else { return Ok(()) };
    let first = decode::<Writer>(&found.bytes).map_or(now, |writer| writer.month.min(now));
    let mut ops = vec![Op::Delete { key: key.to_owned(), expect: Expect::Version(found.version) }];
    for month in first.through(now) {
        ops.push(put_gap(Gap::LostBroker, month));
    }
    match metadata.transact(ops).await {
        // The writer is still running.
        Err(MetadataError::Conflict { .. }) => Ok(()),
        outcome => outcome.map(drop),
    }
}

/// Returns the size of each namespace on the bookies and in object stores. A topic's record lacks its open ledger, so its
/// owner supplies that size. The measurement pauses after each namespace, because a new leader starts one during a failover.
async fn measure(node: &Node, storage: &Storage) -> Result<Vec<(NamespaceName, Measured)>, StoreError> {
    let mut loaded = loaded_sizes(node, storage).await;
    let mut gathered_at = node.clock.now();
    let mut sizes = Vec::new();
    for namespace in node.store.all_namespaces().await? {
        if namespace.tenant() == SYSTEM_TENANT {
            continue;
        }
        if node.clock.now() >= gathered_at + LOADED_SIZES_TTL {
            loaded = loaded_sizes(node, storage).await;
            gathered_at = node.clock.now();
        }
        let began = node.clock.now();
        let mut total = Measured::EMPTY;
        let outcome = stored_bytes(node, &namespace, |topic, bytes, is_exact| {
            total.add_from(match loaded.get(topic.as_str()) {
                Some(own) if !is_exact => Measured { bytes: bytes.max(*own), is_exact: true },
                _ => Measured { bytes, is_exact },
            });
        })
        .await;
        match outcome {
            Ok(sums) => total.bytes = total.bytes.saturating_add(sums.offloaded_bytes),
            Err(error @ StoreError::Metadata(_)) => return Err(error),
            Err(_) => total.is_exact = false,
        }
        sizes.push((namespace, total));
        pause_after_work(node, began).await;
    }
    Ok(sizes)
}

async fn loaded_sizes(node: &Node, storage: &Storage) -> BTreeMap<String, u64> {
    let gathered = node.calls.gather(storage.quotas.loaded_sizes(), LOADED_SIZES.call(&())).await;
    BTreeMap::from_iter(gathered.items)
}

/// Writes the sizes that have changed. A namespace that is missing from `sizes` has been deleted.
pub(super) async fn record_sizes(
    metadata: &SharedMetadata,
    sizes: Vec<(NamespaceName, Measured)>,
    now_ms: u64,
) -> Result<(), MetadataError> {
    let month = Month::at(now_ms);
    let tallies = read_month(metadata, month, None).await?;
    let previous = read_month(metadata, month.previous(), None).await?;
    for (name, measured) in by_record(&tallies, &previous, sizes) {
        // The report shows a damaged record, and it must not stop the others.
        let Some(old) = tallies.get(&name).copied().unwrap_or(Some(Tally::default())) else { continue };
        let level = previous.get(&name).copied().flatten().and_then(|tally| tally.stored);
        let carried = level.map_or(0, |level| level.bytes);
        let mut new = old;
        new.measure(measured, carried, now_ms);
        if new != old {
            let key = format!("{TALLIES}/{month}/{name}");
            update(metadata, &key, |tally| tally.measure(measured, carried, now_ms)).await?;
        }
    }
    Ok(())
}

/// Returns the size for each record of the month, by `tenant/namespace`.
fn by_record(
    tallies: &BTreeMap<String, Option<Tally>>,
    previous: &BTreeMap<String, Option<Tally>>,
    sizes: Vec<(NamespaceName, Measured)>,
) -> BTreeMap<String, Measured> {
    let mut names = BTreeMap::<String, BTreeSet<String>>::new();
    for (tenant, local) in tallies.keys().filter_map(|name| name.split_once('/')) {
        names.entry(tenant.to_owned()).or_default().insert(local.to_owned());
    }
    let known = tallies.keys().chain(previous.keys());
    let mut records = BTreeMap::from_iter(known.map(|name| (name.clone(), Measured::EMPTY)));
    for (namespace, measured) in sizes {
        if measured != Measured::EMPTY {
            let tenant = namespace.tenant();
            let local = &namespace.as_str()[tenant.len() + 1..];
            let placed = place(names.entry(tenant.to_owned()).or_default(), local);
            records.entry(format!("{tenant}/{placed}")).or_insert(Measured::EMPTY).add_from(measured);
        }
    }
    records
}
