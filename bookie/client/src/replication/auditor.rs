//! Runs the auditor: the one elected process in the cluster that marks the ledgers of lost bookies as
//! under-replicated, moves misplaced ledgers, and gives new bookies their share of the stored data.
//!
//! It uses the same etcd election key as Apache's auditors, so a mixed cluster also has one auditor. Two
//! concurrent auditors would be harmless, because marks are merged.

use super::audit::{Audit, AuditMachine, AuditResult, AuditSettings};
use super::drain;
use super::metrics::Metrics;
use super::queue::{MarkRequest, Queue};
use super::rebalance::{self, AutoRebalance};
use super::session::Session;
use crate::client::Client;
use magnetar_common::layout;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::{Expect, LeaseId, MetadataError, SharedMetadata};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::underreplication::leader_path;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum interval at which a process that is not the auditor retries the election.
const ELECTION_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum interval at which the auditor checks bookie registrations, drain requests and cluster settings.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a retry after a metadata store error.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A candidate for the auditor role. While elected, it marks the ledgers of lost or draining bookies as
/// under-replicated.
pub(crate) struct Auditor {
    pub(crate) client: Client,
    pub(crate) queue: Queue,
    pub(crate) me: BookieId,
    pub(crate) session: Session,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) settings: AuditSettings,
    /// Maximum bytes per second that are copied to correct the placement of ledgers; 0 means no limit.
    pub(crate) move_bytes_per_second: u64,
    /// The bytes that a bookie must lack to start a rebalance, or `None` if the auditor runs none.
    pub(crate) rebalance_bytes_min: Option<u64>,
}

impl Auditor {
    /// Takes part in the auditor election, and audits while elected. Runs until cancelled.
    pub(crate) async fn run(&mut self) {
        loop {
            let mut watch = self.store().watch(&leader_path());
            let lease = self.session.lease().await;
            match self.campaign(lease).await {
                Ok(true) => {
                    tracing::info!(bookie = %self.me, "this bookie was elected as the auditor");
                    self.metrics.is_auditor.set(1);
                    let session = &self.session;
                    let placing = rebalance::keep_placed(
                        &self.client,
                        self.move_bytes_per_second,
                        self.settings.interval,
                    );
                    tokio::select! {
                        () = self.audit() => {}
                        () = placing => {}
                        () = self.keep_balanced() => {}
                        () = session.lost() => {
                            tracing::warn!("the auditor's lease expired; stopping the audit and rejoining the election");
                        }
                    }
                    self.metrics.is_auditor.set(0);
                    self.metrics.under_replicated.set(0);
                    self.metrics.rebalance_bytes_left.set(0);
                }
                Ok(false) => {
                    tokio::select! {
                        _ = watch.next() => {}
                        () = self.sleep(ELECTION_INTERVAL) => {}
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "could not take part in the auditor election; retrying");
                    self.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn store(&self) -> &SharedMetadata {
        self.client.metadata_store()
    }

    fn now(&self) -> Duration {
        self.client.env().clock.now()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + use<> {
        self.client.env().clock.sleep(duration)
    }

    /// Tries to acquire the election key, and returns whether this process is now the auditor.
    async fn campaign(&self, lease: LeaseId) -> Result<bool, MetadataError> {
        let key = leader_path();
        let name = format!("\"{}\"", self.me);
        match self.store().put_ephemeral(&key, name.clone().into(), Expect::Missing, lease).await {
            Ok(_) => return Ok(true),
            Err(MetadataError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
        let Some(value) = self.store().get(&key).await? else { return Ok(false) };
        if value.lease == Some(lease) {
            return Ok(true);
        }
        // Bookie ids are unique, so a key with this id was left by an earlier run of this bookie and can be
        // replaced.
        if value.bytes == name.as_bytes() {
            match self.store().delete(&key, Expect::Version(value.version)).await {
                Ok(()) | Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
            return match self.store().put_ephemeral(&key, name.into(), Expect::Missing, lease).await {
                Ok(_) => Ok(true),
                Err(MetadataError::Conflict { .. }) => Ok(false),
                Err(error) => Err(error),
            };
        }
        Ok(false)
    }

    /// Runs the automatic rebalance, if it is enabled. Never returns.
    async fn keep_balanced(&self) {
        let Some(lack_bytes_min) = self.rebalance_bytes_min else { return std::future::pending().await };
        let rebalance = AutoRebalance {
            client: &self.client,
            queue: &self.queue,
            metrics: &self.metrics,
            bytes_per_second: self.move_bytes_per_second,
            lack_bytes_min,
        };
        Box::pin(rebalance.run()).await;
    }

    async fn audit(&self) {
        let mut machine = AuditMachine::new(self.now(), self.settings);
        let directory = self.client.directory().clone();
        let mut drain_requests = self.store().watch(layout::DRAINING);
        loop {
            let bookies = directory.now();
            let before = machine.away();
            let registered =
                bookies.writable().chain(bookies.read_only()).map(|(id, _)| id.clone()).collect();
            machine.on_registered(self.now(), registered);
            self.metrics.audits_delayed.add(machine.away().saturating_sub(before) as u64);
            let wait = match self.step(&mut machine).await {
                Ok(StepOutcome::Completed) => {
                    machine.next_wake().saturating_sub(self.now()).min(CHECK_INTERVAL)
                }
                Ok(StepOutcome::Disabled) => CHECK_INTERVAL,
                Err(error) => {
                    tracing::warn!(%error, "could not audit the ledgers; retrying");
                    RETRY_DELAY
                }
            };
            tokio::select! {
                () = directory.changed_from(&bookies) => {}
                event = drain_requests.next() => if event.is_none() { return },
                () = self.sleep(wait) => {}
            }
        }
    }

    async fn step(&self, machine: &mut AuditMachine) -> Result<StepOutcome, MetadataError> {
        machine.on_delay(self.queue.delay().await?.unwrap_or(self.settings.delay));
        machine.on_draining(drain::draining(self.store()).await?);
        self.metrics.under_replicated.set(self.queue.all().await?.len() as u64);
        if self.queue.is_disabled().await? {
            return Ok(StepOutcome::Disabled);
        }
        let Some(audit) = machine.poll(self.now()) else { return Ok(StepOutcome::Completed) };
        if !audit.missing.is_empty() {
            tracing::warn!(bookies = ?audit.missing, "bookies are lost or being drained; marking their ledgers as under-replicated");
        }
        let scanned = self.scan_ledgers(&audit).await;
        self.metrics.audits.add(1);
        self.metrics.audits_failed.add(u64::from(scanned.is_err()));
        let (found, failed) = match scanned {
            Ok(found) => (Some(found), None),
            Err(error) => (None, Some(error)),
        };
        machine.on_audited(self.now(), &audit, found);
        match failed {
            None => Ok(StepOutcome::Completed),
            Some(error) => Err(error),
        }
    }

    /// Scans all ledgers, and marks those that use a missing bookie as under-replicated.
    async fn scan_ledgers(&self, audit: &Audit) -> Result<AuditResult, MetadataError> {
        let mut walk = LedgerScan::new(self.store().clone(), self.client.env().clock.clone());
        let mut named = BTreeSet::new();
        let mut news = false;
        while let Some(page) = walk.next().await? {
            self.metrics.ledgers_checked.add(page.len() as u64);
            let mut marks = Vec::new();
            for (ledger, record) in page {
                let mut missing = BTreeSet::new();
                for bookie in record.segments.values().flatten() {
                    if audit.missing.contains(bookie) {
                        missing.insert(bookie.clone());
                    }
                    if !named.contains(bookie) {
                        named.insert(bookie.clone());
                    }
                }
                if !missing.is_empty() {
                    let renewed = !missing.is_disjoint(&audit.fresh);
                    marks.push(MarkRequest { ledger, replicas: missing, renewed });
                }
            }
            let marked = self.queue.mark_all(&marks, self.client.env().clock.unix_ms()).await?;
            self.metrics.ledgers_marked.add(marked);
            news |= marked > 0;
        }
        self.metrics.ledgers_unreadable_record.add(walk.undecodable().len() as u64);
        Ok(AuditResult { named, news })
    }
}

/// The outcome of one iteration of the auditor's loop.
enum StepOutcome {
    /// The scan that was due, if any, has been completed.
    Completed,
    /// An operator has disabled re-replication, so no scan was run.
    Disabled,
}
