//! Writes the record of a managed ledger to the metadata store: one conditional write at a time, always the
//! newest state.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version, version_of_put};
use magnetar_proto::ids::LedgerId;

use super::deleting::transact_deleting;
use super::error::MlError;
use super::info::{Record, Unused};
use crate::trouble::Trouble;

/// Tries of a write while the metadata store is unavailable, before the topic is closed. Appends go on
/// meanwhile. Each try takes seconds, so this outlasts an outage of minutes.
const ATTEMPTS: u32 = 120;
/// Time limit for a deletion: a client waits for it.
const DELETE_MAX: Duration = Duration::from_secs(15);
/// Between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);

static UNWRITTEN: Trouble = Trouble::new("write down which ledgers a topic or a cursor has");

/// The record and its write-behind. `durable <= generation`; both only grow.
pub(super) struct InfoStore {
    metadata: SharedMetadata,
    clock: SharedClock,
    name: String,
    key: String,
    record: Record,
    /// Of the value in the store: what the next write is conditional on. Another owner changes it.
    version: Version,
    /// Changes made.
    generation: u64,
    /// Changes that are in the store.
    durable: u64,
    /// Ledgers that have left the list. The next write deletes them in its transaction.
    dropped: Vec<LedgerId>,
    write: Option<Write>,
    /// The previous owner's note, which this owner has removed from the record.
    pub(super) found_unused: Option<Unused>,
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
            found_unused: None,
        }
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    /// For what is kept in memory only: the confirmed position and sealed ends.
    pub(super) fn record_mut(&mut self) -> &mut Record {
        &mut self.record
    }

    /// Changes the record and has it written; gives the number that [`Self::next`] reports once it is durable.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Record)) -> u64 {
        change(&mut self.record);
        self.generation += 1;
        self.generation
    }

    /// Removes ledgers from the list and deletes them when that is written. Returns the same number as [`Self::change`].
    pub(super) fn drop_ledgers(&mut self, ledgers: &[LedgerId]) -> u64 {
        self.dropped.extend_from_slice(ledgers);
        self.change(|record| ledgers.iter().for_each(|id| record.list.remove(*id)))
    }

    /// Waits until more changes are durable and returns the newest that is. Pending while there is nothing to
    /// write. Cancel-safe. An error is final: another owner may have the record.
    pub(super) async fn next(&mut self) -> Result<u64, MlError> {
        if self.write.is_none() && self.durable < self.generation {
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
        self.durable = generation;
        Ok(generation)
    }

    /// Whether all changes are durable.
    pub(super) fn is_settled(&self) -> bool {
        self.durable == self.generation
    }

    /// Whether this change is durable.
    pub(super) fn is_durable(&self, generation: u64) -> bool {
        generation <= self.durable
    }

    /// The write of the record as `change` leaves it, for a transaction that is the last thing done to it. All changes must be
    /// settled.
    pub(super) fn last_put(&self, change: impl FnOnce(&mut Record)) -> Op {
        let mut record = self.record.clone();
        change(&mut record);
        let (key, expect) = (self.key.clone(), Expect::Version(self.version));
        Op::Put { key, value: record.encode(), expect, lease: None }
    }

    /// Checks that no other owner has changed the record. All changes must be settled.
    pub(super) async fn check_owner(&mut self) -> Result<(), MlError> {
        match self.metadata.get(&self.key).await? {
            Some(found) if found.version == self.version => Ok(()),
            _ => Err(MlError::Fenced(self.name.clone())),
        }
    }

    /// Returns the check that no other owner has changed the record. All changes must be settled.
    pub(super) fn unchanged(&self) -> Op {
        Op::Check { key: self.key.clone(), expect: Expect::Version(self.version) }
    }

    /// Deletes ledgers together with their places in the list. All changes must be settled.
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

    /// Deletes the record and its remaining `ledgers` if no other owner has changed it. All changes must be settled. If the
    /// outcome is unknown, the record is read to find out.
    pub(super) async fn delete(&mut self, ledgers: &[LedgerId]) -> Result<(), MlError> {
        let give_up = self.clock.now() + DELETE_MAX;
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
                    tracing::warn!(managed_ledger = self.name, %error, "delete the list of ledgers: trying again");
                    self.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Puts the value if the key still has `version`, and in the same transaction deletes the ledgers `dropped`,
/// which the value no longer names. So a crash leaves no ledger that no record names.
///
/// If the outcome of a try is unknown, the store is asked whether the put has happened. So the value must be
/// one that no other owner writes: a managed ledger's record has the number of its owner, a cursor's head its
/// time of writing.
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
                UNWRITTEN.worked();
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
            Err(MetadataError::Unavailable(reason)) if attempt < ATTEMPTS => {
                UNWRITTEN.failed(clock.now(), &name, &reason);
                may_have_happened = true;
                clock.sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
