//! Counts the good replicas of every ledger, for operators.
//!
//! A replica is good if its bookie is registered, and the ledger's mark does not list that bookie. Where this rule
//! would be too coarse, the bookies are asked for their entries. A ledger has as many replicas as its worst entry.

use super::inventory::{Inventory, Segment, segments};
use super::loss::LOST_ENTRIES;
use super::queue::{LockHolder, Queue};
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::EntryLister;
use crate::placement::Spread;
use crate::protocol::quorum::{Quorum, Slots};
use futures::{StreamExt, stream};
use magnetar_common::bookies::Bookies;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::{MetadataError, Version};
use magnetar_common::text::{age, size};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::underreplication::Mark;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of ledgers that a census lists.
const LISTED_MAX: usize = 50;
/// Maximum number of ledgers whose bookies are asked concurrently.
const CONCURRENCY_MAX: usize = 16;

/// A function that returns the name of a ledger's owner, or `None` if the ledger is to be left out.
pub type Select<'a> = &'a (dyn Fn(&LedgerMetadata) -> Option<String> + Sync);

/// The state of the replicas of a set of ledgers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
#[schemars(rename = "ReplicaCensus")]
pub struct Census {
    /// Number of ledgers for each number of good replicas.
    #[schemars(with = "BTreeMap<String, u64>")]
    pub ledgers_by_replicas: BTreeMap<usize, u64>,
    /// Number of ledgers that have fewer good replicas than their write quorum.
    pub under_replicated: u64,
    /// Number of open ledgers that cannot be recovered, because too many of their replicas are missing.
    pub unrecoverable: u64,
    /// Number of ledgers whose replicas span fewer racks than they could.
    pub misplaced: u64,
    /// Number of ledgers in which an operator has accepted a loss.
    pub with_accepted_loss: u64,
    /// Number of ledgers whose metadata cannot be decoded. They are in no other count.
    pub undecodable: u64,
    /// Number of ledgers that a bookie is copying now.
    pub being_repaired: u64,
    /// An estimate of the bytes that re-replication has to copy. Open ledgers are not included.
    pub bytes_to_copy: u64,
    /// An estimate of the time that the copying takes, or `None` if no bookie is copying.
    pub seconds_left: Option<u64>,
    /// Whether an operator has paused re-replication.
    pub is_paused: bool,
    /// The bookies that are not registered although ledgers list them.
    pub unavailable_bookies: BTreeSet<String>,
    /// Up to 50 ledgers that need attention: first those that are being repaired, then those with the fewest replicas.
    pub worst: Vec<LedgerReplicas>,
}

/// The state of one ledger's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LedgerReplicas {
    /// The id of the ledger.
    pub ledger: u64,
    /// The name of the ledger's owner, such as its topic.
    pub owner: String,
    /// Number of good replicas of the entry that has the fewest.
    pub replicas: usize,
    /// Number of replicas that each entry should have.
    pub write_quorum: usize,
    /// The ledger's bookies that are unavailable or lack entries.
    pub lacking: BTreeSet<String>,
    /// Whether the ledger is open and cannot be recovered.
    pub is_unrecoverable: bool,
    /// Whether the replicas span fewer racks than they could.
    pub is_misplaced: bool,
    /// Whether the ledger waits for re-replication. That begins only when an unavailable bookie counts as lost.
    pub is_marked: bool,
    /// The bookie that is copying the ledger now.
    pub repaired_by: Option<String>,
    /// An estimate of the bytes that are missing.
    pub bytes_to_copy: u64,
}

impl LedgerReplicas {
    /// Returns in a few words what is happening to the ledger.
    pub fn state(&self) -> String {
        let lacking = Vec::from_iter(self.lacking.iter().map(String::as_str)).join(", ");
        match &self.repaired_by {
            _ if self.is_unrecoverable => format!("cannot be recovered without the data of {lacking}"),
            _ if self.replicas == 0 => format!("has entries that only {lacking} had"),
            Some(bookie) => format!("being repaired by {bookie}"),
            None if self.is_misplaced => "in too few racks".to_owned(),
            None if self.is_marked => format!("waits for repair; incomplete on {lacking}"),
            None => format!("waits for {lacking} to return"),
        }
    }
}

impl Census {
    /// Returns the number of ledgers of which some entry has no good replica.
    pub fn without_replica(&self) -> u64 {
        self.ledgers_by_replicas.get(&0).copied().unwrap_or(0)
    }

    /// Returns the main figures in words, such as `40 ledgers with 3 good replicas, 2 with 1; 1 being repaired`.
    pub fn figures(&self) -> String {
        let mut counts = Vec::new();
        for (replicas, ledgers) in self.ledgers_by_replicas.iter().rev() {
            counts.push(match (counts.is_empty(), replicas, ledgers) {
                (false, ..) => format!("{ledgers} with {replicas}"),
                (true, 1, 1) => "1 ledger with 1 good replica".to_owned(),
                (true, 1, _) => format!("{ledgers} ledgers with 1 good replica"),
                (true, _, 1) => format!("1 ledger with {replicas} good replicas"),
                (true, ..) => format!("{ledgers} ledgers with {replicas} good replicas"),
            });
        }
        let mut figures = if counts.is_empty() { "no ledgers".to_owned() } else { counts.join(", ") };
        if self.under_replicated > 0 {
            figures +=
                &format!("; {} being repaired, {} to copy", self.being_repaired, size(self.bytes_to_copy));
        }
        if let Some(seconds) = self.seconds_left {
            figures += &format!(", about {} left", age(seconds.max(1)));
        }
        figures
    }

    fn add(&mut self, ledger: LedgerReplicas) {
        *self.ledgers_by_replicas.entry(ledger.replicas).or_default() += 1;
        let is_under_replicated = ledger.replicas < ledger.write_quorum;
        self.under_replicated += u64::from(is_under_replicated);
        self.unrecoverable += u64::from(ledger.is_unrecoverable);
        self.misplaced += u64::from(ledger.is_misplaced);
        self.being_repaired += u64::from(ledger.repaired_by.is_some());
        self.bytes_to_copy += ledger.bytes_to_copy;
        if is_under_replicated || ledger.is_misplaced {
            let rank =
                |row: &LedgerReplicas| (row.repaired_by.is_none(), !row.is_unrecoverable, row.replicas);
            let at = self.worst.partition_point(|listed| rank(listed) <= rank(&ledger));
            self.worst.insert(at, ledger);
            self.worst.truncate(LISTED_MAX);
        }
    }
}

/// The cluster's state at the start of a census.
pub(super) struct Suspicions {
    bookies: Arc<Bookies>,
    marks: BTreeMap<LedgerId, (Mark, Version)>,
}

impl Suspicions {
    pub(super) async fn read(client: &Client) -> Result<Self, MetadataError> {
        let marks = Queue::new(client.metadata_store().clone()).marks().await?;
        client.directory().refresh().await?;
        Ok(Self { bookies: client.directory().now(), marks })
    }

    /// Returns whether a bookie may lack entries of a ledger. A mark that lists no bookie applies to all of them.
    fn lacks(&self, ledger: LedgerId, bookie: &BookieId) -> bool {
        let lists =
            |(mark, _): &(Mark, Version)| mark.replicas.is_empty() || mark.replicas.contains(bookie.as_str());
        !self.bookies.is_registered(bookie) || self.marks.get(&ledger).is_some_and(lists)
    }

    /// Returns the number of good replicas in the worst write set of a segment.
    fn replicas(&self, ledger: LedgerId, quorum: Quorum, segment: Segment<'_>) -> usize {
        let end = segment.end.unwrap_or(u64::MAX).min(segment.first + segment.ensemble.len() as u64);
        let good = |entry| {
            quorum
                .write_set(EntryId(entry))
                .filter(|slot| !self.lacks(ledger, &segment.ensemble[*slot]))
                .count()
        };
        (segment.first..end).map(good).min().unwrap_or(quorum.write())
    }

    /// Returns whether a ledger is open and too few of its bookies are sure to be usable for a recovery.
    fn may_be_unrecoverable(&self, ledger: LedgerId, quorum: Quorum, record: &LedgerMetadata) -> bool {
        let mut good = Slots::NONE;
        for (slot, bookie) in record.last_segment().1.iter().enumerate() {
            if !self.lacks(ledger, bookie) {
                good.insert(slot);
            }
        }
        !matches!(record.state, LedgerState::Closed { .. }) && !quorum.is_covered(good)
    }

    /// Returns whether entries of the ledger may be lost. An entry is acknowledged once an ack quorum has it, so the
    /// rest of its write set may never have received it.
    pub(super) fn is_at_risk(&self, ledger: LedgerId, record: &LedgerMetadata) -> bool {
        let Ok(quorum) = quorum_of(ledger, record) else { return false };
        segments(record)
            .any(|segment| self.replicas(ledger, quorum, segment) + quorum.ack() <= quorum.write())
    }
}

/// Scans the metadata of all ledgers, and counts the replicas of those that `select` names. Changes nothing.
#[magnetar_common::boxed]
pub async fn take(client: &Client, select: Select<'_>) -> Result<Census, MetadataError> {
    let queue = Queue::new(client.metadata_store().clone());
    let counter = Counter {
        client,
        suspicions: Suspicions::read(client).await?,
        locks: queue.locks().await?,
        spread: Spread::of(client),
        lister: EntryLister::default(),
    };
    let mut census = Census { is_paused: queue.is_disabled().await?, ..Census::default() };
    let mut scan = LedgerScan::new(client.metadata_store().clone(), client.env().clock.clone());
    while let Some(page) = scan.next().await? {
        let mut counts = Vec::new();
        for (ledger, record) in page {
            let Some(owner) = select(&record) else { continue };
            census.with_accepted_loss += u64::from(record.custom.contains_key(LOST_ENTRIES));
            let members = record.segments.values().flatten();
            let unavailable = members.filter(|bookie| !counter.suspicions.bookies.is_registered(bookie));
            census.unavailable_bookies.extend(unavailable.map(BookieId::to_string));
            counts.push(counter.count(ledger, record, owner));
        }
        let mut counts = stream::iter(counts).buffered(CONCURRENCY_MAX);
        while let Some(counted) = counts.next().await {
            match counted {
                Some(ledger) => census.add(ledger),
                None => census.undecodable += 1,
            }
        }
    }
    census.undecodable += scan.undecodable().len() as u64;
    let bytes_per_second: u64 = counter.locks.values().map(|holder| holder.bytes_per_second).sum();
    if bytes_per_second > 0 && census.under_replicated > 0 {
        census.seconds_left = Some(census.bytes_to_copy.div_ceil(bytes_per_second));
    }
    Ok(census)
}

struct Counter<'a> {
    client: &'a Client,
    suspicions: Suspicions,
    locks: BTreeMap<LedgerId, LockHolder>,
    spread: Spread<'a>,
    lister: EntryLister,
}

impl Counter<'_> {
    /// Returns `None` if the ledger's quorums are invalid.
    async fn count(&self, ledger: LedgerId, record: LedgerMetadata, owner: String) -> Option<LedgerReplicas> {
        let quorum = quorum_of(ledger, &record).ok()?;
        let suspicions = &self.suspicions;
        let lacking = BTreeSet::from_iter(
            record.segments.values().flatten().filter(|bookie| suspicions.lacks(ledger, bookie)),
        );
        let mut row = LedgerReplicas {
            ledger: ledger.0,
            owner,
            replicas: quorum.write(),
            write_quorum: quorum.write(),
            lacking: lacking.iter().map(|bookie| bookie.to_string()).collect(),
            is_unrecoverable: suspicions.may_be_unrecoverable(ledger, quorum, &record),
            is_misplaced: lacking.is_empty() && self.spread.better_place(&record).is_some(),
            is_marked: suspicions.marks.contains_key(&ledger),
            repaired_by: self.locks.get(&ledger).map(|holder| holder.bookie.clone()),
            bytes_to_copy: 0,
        };
        let mut missing_copies = 0;
        for segment in segments(&record) {
            row.replicas = row.replicas.min(suspicions.replicas(ledger, quorum, segment));
            let slots = segment.ensemble.iter().filter(|bookie| lacking.contains(bookie)).count();
            let entries = segment.end.unwrap_or(0).saturating_sub(segment.first);
            missing_copies += entries * (slots * quorum.write()) as u64 / quorum.ensemble() as u64;
        }
        // Running bookies that lack entries may each lack different ones, and a copy may be partly done.
        let is_coarse =
            lacking.len() > 1 || row.repaired_by.is_some() || suspicions.is_at_risk(ledger, &record);
        if is_coarse && lacking.iter().any(|bookie| suspicions.bookies.is_registered(bookie)) {
            // If a bookie does not respond, the lower estimate stands.
            missing_copies = self.count_entries(ledger, &record, &mut row).await.unwrap_or(missing_copies);
        }
        if let LedgerState::Closed { last_entry: Some(last), length } = record.state {
            row.bytes_to_copy = (length as f64 * missing_copies as f64 / (last.0 + 1) as f64) as u64;
        }
        Some(row)
    }

    /// Corrects `row` from the lists of the ledger's bookies, and returns the number of missing copies of entries.
    async fn count_entries(
        &self,
        ledger: LedgerId,
        record: &LedgerMetadata,
        row: &mut LedgerReplicas,
    ) -> Result<u64, LedgerError> {
        let inventory = Inventory::take(self.client, &self.lister, ledger, record).await?;
        let quorum = inventory.quorum;
        let mut fewest = quorum.write();
        let mut missing_copies = 0;
        for segment in segments(record) {
            let end = inventory.end_of(segment);
            if segment.end.is_none() {
                row.is_unrecoverable = row.is_unrecoverable
                    && !inventory.can_find_end(self.client, ledger, record, EntryId(end)).await?;
                // The newest entries of an open ledger may be on their way, or lost on every listed bookie.
                let estimate = self.suspicions.replicas(ledger, quorum, segment);
                let has_hole = (segment.first..end)
                    .any(|entry| inventory.replicas(EntryId(entry), segment.ensemble) == 0);
                let listed = if has_hole { 0 } else { estimate.max(usize::from(!row.is_unrecoverable)) };
                row.is_unrecoverable |= has_hole && record.state == LedgerState::InRecovery;
                fewest = fewest.min(listed);
                continue;
            }
            for entry in (segment.first..end).map(EntryId) {
                let replicas = inventory.replicas(entry, segment.ensemble);
                fewest = fewest.min(replicas);
                missing_copies += (quorum.write() - replicas) as u64;
            }
        }
        row.replicas = fewest;
        Ok(missing_copies)
    }
}
