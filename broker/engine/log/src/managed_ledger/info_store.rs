//! Writes the record of a managed ledger to the metadata store. Only one conditional write is in flight at a
//! time, and each write carries the newest state.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Version, version_of_put};
use magnetar_ledger::Draft;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::OffloadContext;
use tokio::sync::watch;

use super::checked_put::{CheckedPut, RETRY_DELAY, Versions};
use super::deleting::{copies_of, transact_deleting};
use super::error::MlError;
use super::info::{Record, Unused};
use super::ledger_list::LedgerState;
use super::pages::{Encoded, Pages};
use crate::offload::{BookieCopy, is_released, needs_backup, tombstone};

/// Timeout for deleting a managed ledger. It is short because a client waits for the result.
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);
/// A managed ledger's record in memory, with write-behind to the metadata store. `durable <= generation`
/// always holds, and both only increase.
pub(super) struct InfoStore {
    metadata: SharedMetadata,
    clock: SharedClock,
    name: String,
    key: String,
    record: Record,
    /// The pages of the newest write of the record.
    pages: Pages,
    /// Version of the stored record. The next write is conditional on it, and so fails if another owner has
    /// written the record.
    version: Version,
    /// Number of changes made to the record in memory.
    generation: u64,
    /// The newest generation that has been written to the metadata store.
    durable: u64,
    /// Ledgers that were removed from the list. The next write deletes them in the same transaction.
    dropped: Vec<LedgerId>,
    /// Objects that the list no longer names. The next write creates their tombstone in the same transaction.
    dead: Vec<(LedgerId, OffloadContext)>,
    /// The operation that creates a newly listed ledger. The next write applies it in the same transaction.
    created: Option<Op>,
    write: Option<Write>,
    /// The channel to the [`Owner`](super::Owner) values, while any exists.
    status: Option<watch::Sender<Status>>,
    /// The period without clients that the previous owner recorded. This owner has removed it from the
    /// record.
    pub(super) recovered_unused: Option<Unused>,
}

struct Write {
    generation: u64,
    future: BoxFuture<'static, Result<Versions, MlError>>,
}

/// The progress of the record's writes.
#[derive(Clone)]
pub(super) struct Status {
    /// The version of the stored record, or `None` while a write may be changing it.
    pub(super) version: Option<Version>,
    /// The newest durable generation.
    pub(super) durable: u64,
    pub(super) failure: Option<MlError>,
}

/// A completed write of the record.
pub(super) struct Recorded {
    /// The newest durable generation.
    pub(super) generation: u64,
    /// The metadata version of the ledger that the write created, if it created one.
    pub(super) created: Option<Version>,
}

impl InfoStore {
    pub(super) fn new(
        metadata: SharedMetadata,
        clock: SharedClock,
        name: &str,
        record: Record,
        pages: Pages,
        version: Version,
    ) -> Self {
        let key = magnetar_common::layout::managed_ledger(name);
        Self {
            metadata,
            clock,
            name: name.to_owned(),
            key,
            record,
            pages,
            version,
            dead: Vec::new(),
            generation: 0,
            durable: 0,
            dropped: Vec::new(),
            created: None,
            write: None,
            status: None,
            recovered_unused: None,
        }
    }

    #[inline]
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

    /// Adds an open ledger to the list and schedules a write that also creates the ledger.
    pub(super) fn add_ledger(&mut self, draft: &Draft) {
        assert!(self.created.is_none(), "one ledger is created at a time");
        self.created = Some(draft.put());
        let now_ms = self.clock.unix_ms();
        self.change(|record| {
            if record.list.is_empty() {
                record.list.begin(now_ms);
            }
            record.list.push_open(draft.id());
        });
    }

    /// Lists the last ledger as open again, and schedules a write that also reopens the ledger.
    pub(super) fn reopen_ledger(&mut self, draft: &Draft) {
        assert!(self.created.is_none(), "one ledger is opened at a time");
        self.created = Some(draft.put());
        self.change(|record| record.list.set_state(draft.id(), LedgerState::Open));
    }

    /// Removes ledgers from the list and schedules a write that also deletes them. Returns the generation,
    /// like [`Self::change`].
    pub(super) fn drop_ledgers(&mut self, ledgers: &[LedgerId]) -> u64 {
        let (on_bookies, objects) = copies_of(&self.record.list, ledgers);
        self.dropped.extend(on_bookies);
        self.dead.extend(objects);
        self.change(|record| {
            for id in ledgers {
                record.list.remove(*id);
            }
        })
    }

    /// Replaces the offload context of a listed ledger, and schedules a write. That write also deletes the bookies' copy if the
    /// context releases it, and writes a tombstone for the objects of a replaced claim.
    pub(super) fn set_offload(&mut self, id: LedgerId, context: OffloadContext) -> u64 {
        let info = self.record.list.get_mut(id).expect("only a listed ledger is offloaded");
        assert!(!is_released(info), "the only copy of ledger {id} must not be replaced");
        let uuid = |context: &OffloadContext| (context.uid_msb, context.uid_lsb);
        let replaced = info.offload.take().filter(|former| uuid(former) != uuid(&context));
        info.offload = Some(context);
        self.dead.extend(replaced.map(|former| (id, former)));
        self.dropped.extend(is_released(info).then_some(id));
        self.change(|_| {})
    }

    /// Replaces the objects of a backup with the topic's own copy of them.
    pub(super) fn replace_borrowed(&mut self, id: LedgerId, context: OffloadContext) {
        match self.record.list.get_mut(id).filter(|info| needs_backup(info)) {
            Some(info) => {
                self.dropped.extend(BookieCopy::of(info).map(|partial| partial.id));
                info.offload = Some(context);
            }
            None => self.dead.push((id, context)),
        }
        self.change(|_| {});
    }

    /// Records the start or the end of a restored ledger's copy on the bookies. A start deletes an earlier partial copy.
    /// Returns false for the end of a copy that has been replaced in that way.
    pub(super) fn record_copy(&mut self, id: LedgerId, copy: BookieCopy) -> bool {
        match self.record.list.get_mut(id).filter(|info| needs_backup(info)) {
            Some(info) => {
                let partial = BookieCopy::of(info).map(|partial| partial.id);
                if copy.is_complete && partial != Some(copy.id) {
                    return false;
                }
                self.dropped.extend(partial.filter(|partial| *partial != copy.id));
                copy.record(info.offload.as_mut().expect("a restored ledger names its objects"));
            }
            None => self.dropped.push(copy.id),
        }
        self.change(|_| {});
        true
    }

    /// Applies `op` to the record, and deletes all copies of `ledgers` in the same transaction.
    async fn transact_dropping(
        &mut self,
        op: Op,
        ledgers: &[LedgerId],
    ) -> Result<Vec<Option<Version>>, MetadataError> {
        let (on_bookies, objects) = copies_of(&self.record.list, ledgers);
        let ops = [op].into_iter().chain(tombstone(&self.name, objects, self.clock.unix_ms())).collect();
        transact_deleting(&self.metadata, ops, &on_bookies).await
    }

    /// Writes pending changes. Stays pending while there is nothing to write. Cancel-safe. An error is final,
    /// because another broker may own the record.
    pub(super) async fn next(&mut self) -> Result<Recorded, MlError> {
        if self.write.is_none() && self.durable < self.generation {
            debug_assert!(
                self.dropped.iter().all(|id| self.record.list.get(*id).is_none_or(is_released)),
                "a ledger must not be deleted while the record needs it"
            );
            let Encoded { record, pages, changes } = self.pages.encode(&self.name, &self.record);
            self.pages = pages;
            let put = CheckedPut {
                name: self.name.clone(),
                key: self.key.clone(),
                value: record,
                version: self.version,
                created: self.created.take(),
                dropped: std::mem::take(&mut self.dropped),
                tombstone: tombstone(&self.name, std::mem::take(&mut self.dead), self.clock.unix_ms()),
            };
            let future = put.run_with(changes, self.metadata.clone(), self.clock.clone());
            self.write = Some(Write { generation: self.generation, future: future.boxed() });
            self.announce(None);
        }
        let Some(write) = &mut self.write else { return std::future::pending().await };
        let result = (&mut write.future).await;
        let generation = write.generation;
        self.write = None;
        let versions = result?;
        self.version = versions.record;
        assert!(
            self.durable < generation && generation <= self.generation,
            "writes of the record must complete in the order of its changes"
        );
        self.durable = generation;
        Ok(Recorded { generation, created: versions.created })
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    fn status(&self, failure: Option<&MlError>) -> Status {
        Status {
            version: self.write.is_none().then_some(self.version),
            durable: self.durable,
            failure: failure.cloned(),
        }
    }

    pub(super) fn watch(&mut self, failure: Option<&MlError>) -> watch::Receiver<Status> {
        let status = self.status(failure);
        self.status.get_or_insert_with(|| watch::Sender::new(status)).subscribe()
    }

    /// Sends the status to those who watch it, even if it has not changed.
    #[inline]
    pub(super) fn announce(&mut self, failure: Option<&MlError>) {
        if let Some(sender) = &self.status
            && sender.send(self.status(failure)).is_err()
        {
            self.status = None;
        }
    }

    /// Returns whether all changes are durable.
    pub(super) fn is_settled(&self) -> bool {
        self.durable == self.generation
    }

    /// Returns whether the change with this generation is durable.
    pub(super) fn is_durable(&self, generation: u64) -> bool {
        generation <= self.durable
    }

    /// Returns a conditional put of the record with `change` applied, for a transaction that closes the
    /// managed ledger. `change` may touch only the last ledger. The record in memory is not changed. All earlier changes must
    /// be durable.
    pub(super) fn last_put(&self, change: impl FnOnce(&mut Record)) -> Op {
        assert!(self.is_settled(), "the final write of the record must not overtake a pending write");
        let mut record = self.record.clone();
        change(&mut record);
        let key = self.key.clone();
        let expect = Expect::Version(self.version);
        Op::Put { key, value: self.pages.record_only(&record), expect, lease: None }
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
        assert!(self.is_settled(), "the deletion must not overtake a pending write");
        let mut record = self.record.clone();
        for id in ledgers {
            record.list.remove(*id);
        }
        let Encoded { record: value, pages, changes } = self.pages.encode(&self.name, &record);
        let put =
            Op::Put { key: self.key.clone(), value, expect: Expect::Version(self.version), lease: None };
        let metadata = self.metadata.clone();
        let unchanged = self.unchanged();
        let written = async {
            changes.write(&metadata, &unchanged).await?;
            self.transact_dropping(put, ledgers).await
        };
        match written.await {
            Ok(versions) => self.version = version_of_put(versions.first())?,
            Err(MetadataError::Conflict { .. }) => return Err(MlError::Fenced(self.name.clone())),
            Err(error) => return Err(error.into()),
        }
        self.record = record;
        self.pages = pages;
        Ok(changes.clean_up(&metadata).await?)
    }

    /// Deletes the record and its remaining `ledgers` if no other owner has changed it. All changes must be
    /// durable. If the outcome of an attempt is unknown, the record is read to find out.
    pub(super) async fn delete(&mut self, ledgers: &[LedgerId]) -> Result<(), MlError> {
        let unused = self.pages.unused(&self.metadata, &self.name).await?;
        if !unused.is_empty() {
            // The pages were listed first, so they cannot be those of a newer owner.
            self.check_owner().await?;
            unused.clean_up(&self.metadata).await?;
        }
        let give_up = self.clock.now() + DELETE_TIMEOUT;
        loop {
            let record = Op::Delete { key: self.key.clone(), expect: Expect::Version(self.version) };
            let error = match self.transact_dropping(record, ledgers).await.map(drop) {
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
