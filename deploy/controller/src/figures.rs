//! Reads the figures from which the controller decides. They come from the metadata store and from the bookies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::balance::{BUNDLE_LOAD, BrokerRecord, Condition};
use magnetar_common::bookies::Bookies;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::pools::{Layer, PoolName};
use magnetar_common::text::{count, printable};
use magnetar_common::{layout, restore_mode};
use magnetar_ledger::replication::{self, drain};
use magnetar_ledger::{Client, DiskSpace};
use magnetar_proto_bookkeeper::BookieId;

use crate::backend::{Fleet, State};

/// The author of the controller's drain requests. The controller never cancels or finishes a drain of another author.
pub(crate) const AUTHOR: &str = "controller";

const BROKERS_MAX: usize = 10_000;
const CONCURRENT_BOOKIES: usize = 32;
/// Timeout for a bookie's answer. A write that takes longer counts as having taken this long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a cluster at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Figures {
    /// The load of each registered broker, by pool.
    pub(crate) broker_loads: BTreeMap<PoolName, Vec<f64>>,
    /// The registered bookies.
    pub(crate) bookies: BTreeMap<BookieId, Bookie>,
    /// The bookies that have an identity in the cluster or that the restore mode waits for, whether they run or not.
    pub(crate) known: BTreeSet<BookieId>,
    /// The stopped bookies that this metadata store has once known, and knows no longer.
    pub(crate) forgotten: BTreeSet<BookieId>,
    pub(crate) drains: BTreeMap<BookieId, Drain>,
    /// Number of ledgers that may need a bookie. Only the bookies that are being removed are counted.
    pub(crate) ledgers: BTreeMap<BookieId, u64>,
    pub(crate) is_in_restore_mode: bool,
    /// A reason for which the cluster is unhealthy although its servers may run.
    pub(crate) fault: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct Bookie {
    pub(crate) pool: PoolName,
    pub(crate) is_writable: bool,
    /// The size of the ledger disks, or `None` if the bookie has not reported it.
    pub(crate) disk: Option<DiskSpace>,
    /// The time that a trial write has taken. It is measured only in pools whose size can change.
    pub(crate) latency: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Drain {
    ByController,
    ByOperator,
}

impl Figures {
    pub(crate) async fn read(client: &Client, fleet: &Fleet) -> Result<Figures> {
        let store = client.metadata_store();
        let mut figures = Figures::default();
        figures.read_brokers(store).await?;
        figures.read_repairs(store).await?;
        figures.bookies = read_bookies(client, fleet).await?;
        let mut known = store.children(layout::COOKIES).await?;
        if let Some(mode) = restore_mode::read(store, &client.env().clock).await? {
            figures.is_in_restore_mode = true;
            known.extend(mode.bookies(store).await?);
        }
        figures.known = known.iter().filter_map(|name| BookieId::new(name).ok()).collect();
        for server in fleet.groups.iter().flat_map(|group| &group.servers) {
            let Some(id) = &server.bookie else { continue };
            let is_stopped = server.state == State::Stopped;
            // A bookie's restore counter outlives its identity. An empty or foreign store has neither.
            if is_stopped
                && !figures.known.contains(id)
                && store.get(&layout::restore_counter(id)).await?.is_some()
            {
                figures.forgotten.insert(id.clone());
            }
            let drain = figures.drains.get(id);
            if figures.forgotten.contains(id)
                || drain.is_some_and(|drain| is_stopped || *drain == Drain::ByController)
            {
                let progress = drain::progress(store, &client.env().clock, id).await?;
                figures.ledgers.insert(id.clone(), progress.left());
            }
        }
        Ok(figures)
    }

    async fn read_brokers(&mut self, store: &SharedMetadata) -> Result<()> {
        for (key, stored) in store.scan(&format!("{}/", layout::BROKERS), None, BROKERS_MAX).await? {
            let record: BrokerRecord = serde_json::from_slice(&stored.bytes)
                .with_context(|| format!("cannot decode the registration {}", printable(&key)))?;
            // Each bundle has a nominal load so that unused ones are spread too, but that load needs no broker.
            let load = record.load() - record.num_bundles as f64 * BUNDLE_LOAD;
            self.broker_loads.entry(record.pool()).or_default().push(load.max(0.0));
            if Condition::of(&record).is_some_and(|condition| !condition.is_connected()) {
                self.fault =
                    Some(format!("broker {} cannot reach other servers", printable(&record.broker_id)));
            }
        }
        Ok(())
    }

    async fn read_repairs(&mut self, store: &SharedMetadata) -> Result<()> {
        let status = replication::status(store).await?;
        for bookie in &status.draining {
            let Some(author) = drain::author(store, bookie).await? else { continue };
            let drain = if author == AUTHOR { Drain::ByController } else { Drain::ByOperator };
            self.drains.insert(bookie.clone(), drain);
        }
        // A drain marks ledgers that still have all their replicas.
        let draining = BTreeSet::from_iter(status.draining.iter().map(BookieId::as_str));
        let under_replicated = status.marked.iter().filter(|(_, mark)| {
            mark.replicas.is_empty() || mark.replicas.iter().any(|bookie| !draining.contains(bookie.as_str()))
        });
        match under_replicated.count() {
            0 if status.disabled => self.fault = Some("auto-recovery is paused".to_owned()),
            0 => {}
            ledgers => self.fault = Some(format!("{} ledgers are under-replicated", count(ledgers as u64))),
        }
        Ok(())
    }
}

async fn read_bookies(client: &Client, fleet: &Fleet) -> Result<BTreeMap<BookieId, Bookie>> {
    let registered = Bookies::read(client.metadata_store()).await?;
    let mut members = Vec::new();
    members.extend(registered.read_only().map(|(id, info)| (id.clone(), info.clone(), false)));
    members.extend(registered.writable().map(|(id, info)| (id.clone(), info.clone(), true)));
    let clock = &client.env().clock;
    let measure = stream::iter(members).map(|(id, info, is_writable)| async move {
        let address = info.address();
        let disk = tokio::select! {
            biased;
            disk = client.disk_space(&address) => disk.filter(|disk| disk.total_bytes > 0),
            () = clock.sleep(TIMEOUT) => None,
        };
        let is_elastic = fleet.groups.iter().any(|group| {
            group.layer == Layer::Bookies && group.pool == info.pool && group.limits.min < group.limits.max
        });
        let mut latency = None;
        if is_elastic && is_writable && disk.is_some() {
            latency = tokio::select! {
                biased;
                latency = client.write_latency(&id) => latency,
                () = clock.sleep(TIMEOUT) => Some(TIMEOUT),
            };
        }
        (id, Bookie { pool: info.pool, is_writable, disk, latency })
    });
    Ok(measure.buffered(CONCURRENT_BOOKIES).collect().await)
}
