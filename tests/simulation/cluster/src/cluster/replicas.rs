//! Counts the replicas that are readable on the simulated disks, and compares them with what the cluster reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_bookie::simulated::StoredEntries;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::storage::{Storage, Unsynced};
use magnetar_ledger::Client;
use magnetar_ledger::replication::census::{self, Census};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::entry::HEADER_BYTES;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};

use super::{Cluster, roles};
use crate::world::{now, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The time in which the disks of a healthy cluster must come to match its report.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(600);
/// The interval of the integrity check while the final comparison waits for it.
const INTEGRITY_INTERVAL: Duration = Duration::from_secs(20);
/// The size of an entry's header and its CRC32C.
const PAYLOAD_OFFSET: usize = HEADER_BYTES + size_of::<u32>();

/// One replica of an entry. Its place in the ledger's metadata stays the same when it moves to another bookie.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replica {
    ledger: LedgerId,
    entry: EntryId,
    /// The first entry of the segment, and the position in the segment's ensemble.
    segment: u64,
    slot: usize,
}

/// A view of the cluster that reads its metadata and disks directly.
pub(super) struct Inspector<'a> {
    cluster: &'a Cluster,
    client: Client,
    pub(super) metadata: SharedMetadata,
    pub(super) clock: SharedClock,
}

/// The contents of all bookies' disks at one moment.
struct Disks(BTreeMap<BookieId, StoredEntries>);

impl Disks {
    fn payload(&self, bookie: &BookieId, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
        Some(self.0.get(bookie)?.read(ledger, entry)?.slice(PAYLOAD_OFFSET..))
    }

    fn has(&self, bookie: &BookieId, ledger: LedgerId, entry: EntryId) -> bool {
        self.payload(bookie, ledger, entry).is_some()
    }

    /// Returns the number of readable replicas of each entry. An open ledger ends at the first entry that has none.
    /// Panics if two replicas differ.
    fn counts(&self, ledger: LedgerId, record: &LedgerMetadata) -> Vec<usize> {
        let count = |entry: u64| {
            let ensemble = record.ensemble_of(EntryId(entry));
            let read = |slot: usize| self.payload(&ensemble[slot], ledger, EntryId(entry));
            let payloads = Vec::from_iter(write_set(record, entry).filter_map(read));
            assert!(
                payloads.windows(2).all(|pair| pair[0] == pair[1]),
                "an entry must never change, but the replicas of entry {entry} of ledger {ledger} differ"
            );
            payloads.len()
        };
        match record.state {
            LedgerState::Closed { last_entry, .. } => {
                (0..last_entry.map_or(0, |last| last.0 + 1)).map(count).collect()
            }
            _ => {
                let last_segment = segment_of(record, u64::MAX);
                let mut counts = Vec::from_iter((0..last_segment).map(count));
                counts.extend((last_segment..).map(count).take_while(|count| *count > 0));
                counts
            }
        }
    }
}

fn write_set(record: &LedgerMetadata, entry: u64) -> impl Iterator<Item = usize> {
    let size = record.ensemble_of(EntryId(entry)).len() as u64;
    (0..u64::from(record.write_quorum)).map(move |step| ((entry + step) % size) as usize)
}

fn segment_of(record: &LedgerMetadata, entry: u64) -> u64 {
    record.segments.keys().map(|first| first.0).filter(|first| *first <= entry).max().unwrap_or(0)
}

impl<'a> Inspector<'a> {
    pub(super) async fn new(cluster: &'a Cluster) -> Self {
        let (environment, _) =
            cluster.world.environment(&cluster.clients, Default::default(), &cluster.metadata);
        let metadata: SharedMetadata = Arc::new(cluster.metadata.store.clone());
        let clock = environment.clock.clone();
        let client = Client::new(metadata.clone(), environment, Default::default()).await;
        Inspector { cluster, client: client.expect("the store is open"), metadata, clock }
    }

    pub(super) fn id(&self, bookie: usize) -> BookieId {
        self.cluster.bookie_id(bookie)
    }

    pub(super) async fn is_registered(&self, bookie: usize) -> bool {
        self.metadata.get(&layout::bookie(&self.id(bookie))).await.expect("the store is open").is_some()
    }

    pub(super) async fn census(&self) -> Census {
        census::take(&self.client, &|_| Some(String::new())).await.expect("the store is open")
    }

    async fn ledgers(&self) -> BTreeMap<LedgerId, LedgerMetadata> {
        let mut scan = LedgerScan::new(self.metadata.clone(), self.clock.clone()).with_pause(Duration::ZERO);
        let mut ledgers = BTreeMap::new();
        while let Some(page) = scan.next().await.expect("the store is open") {
            ledgers.extend(page);
        }
        ledgers
    }

    fn disks(&self, unsynced: Unsynced) -> Disks {
        let mut disks = BTreeMap::new();
        for (index, server) in self.cluster.bookies.iter().enumerate() {
            let copy: Arc<dyn Storage> = Arc::new(server.state.lock().disk.crash(unsynced));
            let config = roles::bookie_config(server, &self.cluster.plan.cluster);
            disks.extend(
                StoredEntries::open(&copy, &config, &self.clock).map(|stored| (self.id(index), stored)),
            );
        }
        Disks(disks)
    }

    /// Returns the replicas that the metadata assigns to a bookie and that its disks hold.
    pub(super) async fn held_by(&self, bookie: usize, unsynced: Unsynced) -> Vec<Replica> {
        let ledgers = self.ledgers().await;
        let disks = self.disks(unsynced);
        let id = self.id(bookie);
        let mut held = Vec::new();
        for (ledger, record) in ledgers {
            for entry in (0..disks.counts(ledger, &record).len() as u64).map(EntryId) {
                let slot = write_set(&record, entry.0).find(|slot| record.ensemble_of(entry)[*slot] == id);
                if let Some(slot) = slot.filter(|_| disks.has(&id, ledger, entry)) {
                    held.push(Replica { ledger, entry, segment: segment_of(&record, entry.0), slot });
                }
            }
        }
        held
    }

    /// Returns the first of the replicas that is still needed and is not readable on the bookie that should have it now.
    pub(super) async fn first_missing(&self, replicas: &[Replica]) -> Option<Replica> {
        let ledgers = self.ledgers().await;
        let disks = self.disks(Unsynced::Kept);
        replicas.iter().copied().find(|Replica { ledger, entry, segment, slot }| {
            let Some(record) = ledgers.get(ledger) else { return false };
            // An entry that was not yet acknowledged may have been dropped, or been written again to a new ensemble.
            let is_dropped =
                matches!(record.state, LedgerState::Closed { last_entry, .. } if last_entry < Some(*entry));
            let is_needed = !is_dropped && segment_of(record, entry.0) == *segment;
            is_needed && !disks.has(&record.ensemble_of(*entry)[*slot], *ledger, *entry)
        })
    }

    /// Describes the first difference between the disks, the cluster's report and full replication.
    async fn difference(&self) -> Option<String> {
        let census = self.census().await;
        let ledgers = self.ledgers().await;
        let disks = self.disks(Unsynced::Kept);
        let mut on_disks: BTreeMap<usize, u64> = BTreeMap::new();
        for (ledger, record) in ledgers {
            let mut counts = disks.counts(ledger, &record);
            let write_quorum = record.write_quorum as usize;
            let mut needed = write_quorum;
            if !matches!(record.state, LedgerState::Closed { .. }) {
                // The writer of an open ledger waits only for an ack quorum, and its last entries may be unacknowledged.
                needed = record.ack_quorum as usize;
                while counts.pop_if(|count| *count < needed).is_some() {}
            }
            if let Some(entry) = counts.iter().position(|count| *count < needed) {
                let count = counts[entry];
                return Some(format!(
                    "entry {entry} of ledger {ledger} has {count} replicas: {record:?}, {census:?}"
                ));
            }
            *on_disks.entry(write_quorum).or_default() += 1;
        }
        (census.ledgers_by_replicas != on_disks)
            .then(|| format!("the disks have {on_disks:?}, but the report is {census:?}"))
    }
}

impl Cluster {
    /// Checks that every acknowledged entry has all its replicas on the disks, and that the cluster reports just that.
    pub(crate) async fn check_replicas(&self) -> Result<(), String> {
        let inspector = Inspector::new(self).await;
        let deadline = now() + SETTLING_TIME_MAX;
        let mut has_restarted = false;
        while let Some(difference) = inspector.difference().await {
            if now() > deadline {
                return Err(difference);
            }
            // Only the daily integrity check finds the entries that a bookie has missed during a partition.
            if !std::mem::replace(&mut has_restarted, true) {
                self.restart_bookies(Some(INTEGRITY_INTERVAL));
            }
            sleep(POLL_INTERVAL).await;
        }
        if has_restarted {
            self.restart_bookies(None);
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn restart_bookies(&self, integrity_interval: Option<Duration>) {
        for server in &self.bookies {
            server.state.lock().integrity_interval = integrity_interval;
            server.terminate.notify_waiters();
        }
    }
}
