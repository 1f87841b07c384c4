//! Writes the record of a managed ledger to the metadata store. Only one conditional write is in flight at a
//! time, and each write carries the newest state.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version, version_of_put};
use magnetar_proto::ids::LedgerId;

use super::deleting::transact_deleting;
use super::error::MlError;
use super::info::{Record, Unused};
use crate::failure_log::FailureLog;

/// Maximum number of attempts to write a record while the metadata store is unavailable, after which the
/// topic is closed. Appends continue meanwhile. Each attempt takes seconds, so the retries outlast an outage
/// of several minutes.
const WRITE_ATTEMPTS_MAX: u32 = 120;
/// Timeout for deleting a managed ledger. It is short because a client waits for the result.
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between two attempts of a metadata write.
const RETRY_DELAY: Duration = Duration::from_millis(500);

static WRITE_FAILURES: FailureLog =
    FailureLog::new("write the ledger list of a topic or cursor to the metadata store");

/// A managed ledger's record in memory, with write-behind to the metadata store. `durable <= generation`
/// always holds, and both only increase.
pub(super) struct InfoStore {
    metadata: SharedMetadata,
    clock: SharedClock,
    name: String,
    key: String,
    record: Record,
    /// Version of the stored record. The next write is conditional on it, and so fails if another owner has
    /// written the record.
    version: Version,
    /// Number of changes made to the record in memory.
    generation: u64,
    /// The newest generation that has been written to the metadata store.
    durable: u64,
    /// Ledgers that were removed from the list. The next write deletes them in the same transaction.
    dropped: Vec<LedgerId>,
    write: Option<Write>,
    /// The period without clients that the previous owner recorded. This owner has removed it from the
    /// record.
    pub(super) recovered_unused: Option<Unused>,
}

struct Write {
    generation: u64,
    future: BoxFuture<'static, Result<Version, MlError>>,
}

impl InfoStore {
    pub(super) fn new(
        metadata: SharedMetadata,
        clock: SharedClock,
        name: &str,
        record: Record,
        version: Version,
    ) -> Self {
        let key = magnetar_common::layout::managed_ledger(name);
        Self {
            metadata,
            clock,
            name: name.to_owned(),
            key,
            record,
            version,
            generation: 0,
            durable: 0,
            dropped: Vec::new(),
            write: None,
            recovered_unused: None,
        }
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// Returns the record for a change that needs no write of its own, such as the confirmed position or the
    /// end of a sealed ledger.
    pub(super) fn record_mut(&mut self) -> &mut Record {
        &mut self.record
    }

    /// Changes the record and schedules a write. Returns the generation that [`Self::next`] reports once the
    /// change is durable.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Record)) -> u64 {
        change(&mut self.record);
        self.generation += 1;
        self.generation
    }

    /// Removes ledgers from the list and schedules a write that also deletes them. Returns the generation,
    /// like [`Self::change`].
    pub(super) fn drop_ledgers(&mut self, ledgers: &[LedgerId]) -> u64 {
        self.dropped.extend_from_slice(ledgers);
        self.change(|record| ledgers.iter().for_each(|id| record.list.remove(*id)))
    }

    /// Writes pending changes and returns the newest durable generation. Stays pending while there is nothing
    /// to write. Cancel-safe. An error is final, because another broker may own the record.
    pub(super) async fn next(&mut self) -> Result<u64, MlError> {
        if self.write.is_none() && self.durable < self.generation {
            debug_assert!(
                self.dropped.iter().all(|id| self.record.list.get(*id).is_none()),
                "a ledger must not be deleted while the record lists it"
            );
            let future = put_checked(
                self.metadata.clone(),
                self.clock.clone(),
                self.name.clone(),
                self.key.clone(),
                self.record.encode(),
                self.version,
                std::mem::take(&mut self.dropped),
            );
            self.write = Some(Write { generation: self.generation, future: future.boxed() });
        }
        let Some(write) = &mut self.write else { return std::future::pending().await };
        let result = (&mut write.future).await;
        let generation = write.generation;
        self.write = None;
        self.version = result?;
        assert!(
            self.durable < generation && generation <= self.generation,
            "writes of the record must complete in the order of its changes"
        );
        self.durable = generation;
        Ok(generation)
    }

    /// Returns whether all changes are durable.
    pub(super) fn is_settled(&self) -> bool {
        self.durable == self.generation
    }

    /// Returns whether the change with this generation is durable.
    pub(super) fn is_durable(&self, generation: u64) -> bool {
        generation <= self.durable
    }

    /// Returns a conditional put of the record with `change` applied, for a transaction that closes or
    /// deletes the managed ledger. The record in memory is not changed. All earlier changes must be durable.
    pub(super) fn last_put(&self, change: impl FnOnce(&mut Record)) -> Op {
        assert!(self.is_settled(), "the final write of the record must not overtake a pending write");
        let mut record = self.record.clone();
        change(&mut record);
        let (key, expect) = (self.key.clone(), Expect::Version(self.version));
        Op::Put { key, value: record.encode(), expect, lease: None }
    }

    /// Checks that no other owner has changed the record. All changes must be durable.
    pub(super) async fn check_owner(&mut self) -> Result<(), MlError> {
        match self.metadata.get(&self.key).await? {
            Some(found) if found.version == self.version => Ok(()),
            _ => Err(MlError::Fenced(self.name.clone())),
        }
    }

    /// Returns a transaction check that no other owner has changed the record. All changes must be durable.
    pub(super) fn unchanged(&self) -> Op {
        Op::Check { key: self.key.clone(), expect: Expect::Version(self.version) }
    }

    /// Deletes ledgers and removes them from the list in one transaction. All changes must be durable.
    pub(super) async fn delete_ledgers(&mut self, ledgers: &[LedgerId]) -> Result<(), MlError> {
        let remove = |record: &mut Record| ledgers.iter().for_each(|id| record.list.remove(*id));
        match transact_deleting(&self.metadata, self.last_put(remove), ledgers).await {
            Ok(versions) => self.version = version_of_put(versions.first())?,
            Err(MetadataError::Conflict { .. }) => return Err(MlError::Fenced(self.name.clone())),
            Err(error) => return Err(error.into()),
        }
        remove(&mut self.record);
        Ok(())
    }

    /// Deletes the record and its remaining `ledgers` if no other owner has changed it. All changes must be
    /// durable. If the outcome of an attempt is unknown, the record is read to find out.
    pub(super) async fn delete(&mut self, ledgers: &[LedgerId]) -> Result<(), MlError> {
        let give_up = self.clock.now() + DELETE_TIMEOUT;
        loop {
            let record = Op::Delete { key: self.key.clone(), expect: Expect::Version(self.version) };
            let error = match transact_deleting(&self.metadata, record, ledgers).await.map(drop) {
                Ok(()) | Err(MetadataError::NotFound { .. }) => return Ok(()),
                Err(error @ (MetadataError::Conflict { .. } | MetadataError::Unavailable(_))) => error,
                Err(error) => return Err(error.into()),
            };
            let is_gone = self.metadata.get(&self.key).await.map(|found| found.is_none());
            match (is_gone, error) {
                (Ok(true), _) => return Ok(()),
                (Ok(false), MetadataError::Conflict { .. }) => {
                    return Err(MlError::Fenced(self.name.clone()));
                }
                (_, error) if self.clock.now() >= give_up => return Err(error.into()),
                (_, error) => {
                    tracing::warn!(managed_ledger = self.name, %error, "could not delete the managed ledger's metadata; retrying");
                    self.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Writes `value` if the key still has `version`, and deletes the `dropped` ledgers in the same transaction,
/// so that a crash leaves no orphaned ledger.
///
/// If the outcome of an attempt is unknown, the stored value is compared with `value`. No other owner may
/// therefore write the same bytes. A managed ledger's record contains its owner's random id, and a cursor's
/// head contains its write time.
pub(crate) async fn put_checked(
    metadata: SharedMetadata,
    clock: SharedClock,
    name: String,
    key: String,
    value: Bytes,
    version: Version,
    dropped: Vec<LedgerId>,
) -> Result<Version, MlError> {
    let (mut attempt, mut may_have_happened) = (0, false);
    loop {
        attempt += 1;
        let expect = Expect::Version(version);
        let put = Op::Put { key: key.clone(), value: value.clone(), expect, lease: None };
        match transact_deleting(&metadata, put, &dropped).await {
            Ok(versions) => {
                WRITE_FAILURES.succeeded();
                return Ok(version_of_put(versions.first())?);
            }
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) if !may_have_happened => {
                return Err(MlError::Fenced(name));
            }
            Err(MetadataError::Conflict { .. }) => {
                return match metadata.get(&key).await? {
                    Some(found) if found.bytes == value && found.version != version => Ok(found.version),
                    _ => Err(MlError::Fenced(name)),
                };
            }
            Err(MetadataError::Unavailable(reason)) if attempt < WRITE_ATTEMPTS_MAX => {
                WRITE_FAILURES.failed(clock.now(), &name, &reason);
                may_have_happened = true;
                clock.sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
