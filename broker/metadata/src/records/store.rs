//! Reads and changes the declared records, within their tenants' limits.

use std::ops::RangeInclusive;
use std::sync::Arc;

use magnetar_broker_topic::Validity;
use magnetar_broker_topic::accounts::{Accounts, Charge, Count, Limit, Purpose, Refused};
use magnetar_common::metadata::{Expect, LeaseId, MetadataError, Op, SharedMetadata, Version};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::copies::{self, Copies};
use super::record::{Record, decode, encode};
use crate::namespace::areas::{Place, ROUTING};
use crate::namespace::{Growth, NamespaceStore, StoreError};

/// Maximum number of attempts to change a record that other clients change too.
const ATTEMPTS_MAX: usize = 100;
/// Maximum number of parts that one transaction writes or deletes.
const PARTS_PER_TRANSACTION: usize = 100;
/// Number of bytes by which changes that withdraw access may exceed a tenant's limits on metadata and memory.
const WITHDRAWAL_ALLOWANCE_BYTES: usize = 256 << 10;

pub struct RecordStore {
    namespaces: NamespaceStore,
    accounts: Accounts,
    pub(super) copies: Copies,
    /// The refreshes that are waiting. Each connection has a bounded number of them.
    pub(super) requests: Mutex<Vec<Refresh>>,
    pub(super) requested: Notify,
    /// The callers that wait for the watch to report a key.
    pub(super) awaited: Mutex<Vec<(String, oneshot::Sender<()>)>>,
    /// The callers that wait until the copies have all events that the watch has queued.
    pub(super) awaiting_all: Mutex<Vec<oneshot::Sender<()>>>,
    /// Given once all records have been read for the first time.
    pub loaded: Signal,
    /// The time until which messages may be routed by the copies.
    pub validity: Validity,
}

pub(super) struct Refresh {
    pub(super) key: String,
    pub(super) reply: oneshot::Sender<Result<(), MetadataError>>,
}

/// A record as it was read from the metadata store.
pub struct Stored<T> {
    pub record: T,
    key: String,
    version: Version,
    lease: Option<LeaseId>,
    size: Size,
}

impl<T> Stored<T> {
    /// Returns a transaction check that passes only while the record is unchanged.
    pub fn fence(&self) -> Op {
        Op::Check { key: self.key.clone(), expect: Expect::Version(self.version) }
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    records: u64,
    stored_bytes: usize,
    memory_bytes: usize,
}

impl Size {
    fn of<T: Record>(key: &str, record: &T, encoded: &[u8]) -> Self {
        let memory_bytes = copies::memory_bytes(key, record.memory_bytes());
        Size { records: 1, stored_bytes: key.len() + encoded.len(), memory_bytes }
    }
}

/// The growth of a record, which is charged until the broker's copy is.
#[derive(Default)]
struct Reserved {
    memory: Option<Charge>,
    counts: Vec<Count>,
}

impl From<Refused> for StoreError {
    fn from(refused: Refused) -> Self {
        StoreError::Invalid(refused.to_string())
    }
}

impl RecordStore {
    pub fn new(namespaces: NamespaceStore, accounts: Accounts) -> Self {
        RecordStore {
            namespaces,
            copies: Copies::new(accounts.clone()),
            accounts,
            requests: Mutex::default(),
            requested: Notify::new(),
            awaited: Mutex::default(),
            awaiting_all: Mutex::default(),
            loaded: Signal::new(),
            validity: Validity::default(),
        }
    }

    pub(super) fn metadata(&self) -> &SharedMetadata {
        self.namespaces.metadata()
    }

    /// Waits until this broker has a copy of every record.
    pub async fn loaded(&self) {
        self.loaded.triggered().await;
    }

    /// Returns this broker's copy of a record, which may lag behind another broker's change for a moment.
    pub fn get<T: Record>(&self, key: &str) -> Result<Option<Arc<T>>, StoreError> {
        self.check_loaded()?;
        self.copies.get(key)
    }

    /// Returns this broker's copies of the readable parts of a record.
    pub fn parts<T: Record>(&self, parent: &str) -> Vec<Arc<T>> {
        self.copies.parts(parent)
    }

    /// Returns this broker's copies of a namespace's readable records of one type.
    pub fn all<T: Record>(&self, namespace: &NamespaceName) -> Result<Vec<Arc<T>>, StoreError> {
        self.check_loaded()?;
        Ok(self.copies.parts(&format!("{ROUTING}/{namespace}")))
    }

    /// Returns this broker's copies of the records of a namespace that have a [term](Record::terms).
    pub fn find<T: Record>(&self, namespace: &NamespaceName, term: &str) -> Result<Vec<Arc<T>>, StoreError> {
        self.check_loaded()?;
        Ok(self.copies.find(namespace, term..=term, usize::MAX))
    }

    /// Returns the copy with the last of the terms in a range.
    pub fn find_last<T: Record>(
        &self,
        namespace: &NamespaceName,
        terms: RangeInclusive<&str>,
    ) -> Result<Option<Arc<T>>, StoreError> {
        self.check_loaded()?;
        Ok(self.copies.find(namespace, terms, 1).pop())
    }

    /// Returns the keys of a namespace's records and parts of these kinds, of which this broker has no readable form.
    pub fn unreadable(&self, namespace: &NamespaceName, kinds: &[&str]) -> Vec<String> {
        self.copies.unreadable(namespace, kinds)
    }

    fn check_loaded(&self) -> Result<(), StoreError> {
        if !self.loaded.is_triggered() {
            return Err(StoreError::Metadata("the broker has not read its records yet".into()));
        }
        Ok(())
    }

    /// Resolves once the copies have every change up to the next one of this key.
    pub(crate) fn caught_up_with(&self, key: &str) -> oneshot::Receiver<()> {
        let (reply, caught_up) = oneshot::channel();
        let mut awaited = self.awaited.lock();
        awaited.retain(|(_, reply)| !reply.is_closed());
        awaited.push((key.to_owned(), reply));
        caught_up
    }

    /// Waits until the copies have every change that the watch has queued. Cancel-safe.
    pub async fn catch_up(&self) {
        let (reply, caught_up) = oneshot::channel();
        {
            let mut awaiting = self.awaiting_all.lock();
            awaiting.retain(|reply| !reply.is_closed());
            awaiting.push(reply);
        }
        self.requested.notify_one();
        // The sender is dropped only when the broker shuts down.
        _ = caught_up.await;
    }

    /// Reads a record again. On success, the copy has every change that was complete before the call.
    pub async fn refresh(&self, key: &str) -> Result<(), StoreError> {
        // Any other key would make the reads for all tenants fail.
        if Place::of(key).is_none() {
            return Ok(());
        }
        let (reply, result) = oneshot::channel();
        self.requests.lock().push(Refresh { key: key.to_owned(), reply });
        self.requested.notify_one();
        Ok(result.await.map_err(|_| StoreError::Metadata("the broker is shutting down".into()))??)
    }

    /// Reads a record from the metadata store.
    pub async fn read<T: Record>(&self, key: &str) -> Result<Option<Stored<T>>, StoreError> {
        let Some(value) = self.metadata().get(key).await? else { return Ok(None) };
        let record =
            decode(&value.bytes).map_err(|reason| StoreError::Corrupt { key: key.to_owned(), reason })?;
        let size = Size::of(key, &record, &value.bytes);
        Ok(Some(Stored { record, key: key.to_owned(), version: value.version, lease: value.lease, size }))
    }

    /// Creates, changes or deletes a record, and returns whether it differed. `change` gets the stored record, and may run
    /// several times. A new record ends with `lease`. This broker's copy is current afterwards.
    pub async fn change<T: Record, E: From<StoreError>>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        lease: Option<LeaseId>,
        mut change: impl FnMut(&mut Option<T>) -> Result<(), E>,
    ) -> Result<bool, E> {
        for _ in 0..ATTEMPTS_MAX {
            let found = self.read::<T>(key).await?;
            let mut record = found.as_ref().map(|found| found.record.clone());
            change(&mut record)?;
            if record.as_ref() == found.as_ref().map(|found| &found.record) {
                // The writer of the record may not have finished its own refresh.
                self.refresh(key).await?;
                return Ok(false);
            }
            let expect = found.as_ref().map_or(Expect::Missing, |found| Expect::Version(found.version));
            let (op, _reserved) = match &record {
                None => (Op::Delete { key: key.to_owned(), expect }, Reserved::default()),
                Some(record) => {
                    let value = encode(record)?;
                    let before = found.as_ref().map(|found| found.size).unwrap_or_default();
                    let reserved = self.reserve(namespace, key, record, &value, before)?;
                    let lease = found.as_ref().map_or(lease, |found| found.lease);
                    (Op::Put { key: key.to_owned(), value: value.into(), expect, lease }, reserved)
                }
            };
            if self.namespaces.write_routing(namespace, op).await? {
                self.refresh(key).await?;
                return Ok(true);
            }
        }
        Err(StoreError::Contended(format!("record {key}")).into())
    }

    /// Creates a record if `fence` holds. Returns false if it does not, or if the record exists. This broker's copy is
    /// current afterwards.
    pub async fn create_if<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        record: &T,
        fence: Op,
    ) -> Result<bool, StoreError> {
        let value = encode(record)?;
        let _reserved = self.reserve(namespace, key, record, &value, Size::default())?;
        let put = Op::Put { key: key.to_owned(), value: value.into(), expect: Expect::Missing, lease: None };
        let is_created = self.namespaces.write_in(namespace, vec![fence, put]).await?;
        self.refresh(key).await?;
        Ok(is_created)
    }

    /// Replaces or deletes a record whatever it was, and returns whether it differed.
    pub async fn set<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        wanted: Option<&T>,
    ) -> Result<bool, StoreError> {
        let replace = |record: &mut Option<T>| {
            *record = wanted.cloned();
            Ok(())
        };
        self.change(namespace, key, None, replace).await
    }

    /// Replaces or deletes a record if it cannot be decoded, and returns whether it did.
    pub async fn repair<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        wanted: Option<&T>,
    ) -> Result<bool, StoreError> {
        let found = self.metadata().get(key).await?;
        let Some(damaged) = found.filter(|found| decode::<T>(&found.bytes).is_err()) else {
            return Ok(false);
        };
        let expect = Expect::Version(damaged.version);
        let (op, _reserved) = match wanted {
            None => (Op::Delete { key: key.to_owned(), expect }, Reserved::default()),
            Some(record) => {
                let value = encode(record)?;
                let reserved =
                    self.reserve(namespace, key, record, &value, Size { records: 1, ..Size::default() })?;
                (Op::Put { key: key.to_owned(), value: value.into(), expect, lease: damaged.lease }, reserved)
            }
        };
        let is_written = self.namespaces.write_routing(namespace, op).await?;
        self.refresh(key).await?;
        Ok(is_written)
    }

    /// Checks that a record may grow from the size `before`. A change that enlarges nothing is always allowed.
    fn reserve<T: Record>(
        &self,
        namespace: &NamespaceName,
        key: &str,
        record: &T,
        encoded: &[u8],
        before: Size,
    ) -> Result<Reserved, StoreError> {
        let after = Size::of(key, record, encoded);
        let account = self.accounts.of_tenant(namespace.tenant());
        let is_new = before.records == 0;
        let allowance = if record.can_withdraw_access(is_new) { WITHDRAWAL_ALLOWANCE_BYTES } else { 0 };
        let mut reserved = Reserved::default();
        if let Some(limit) = T::LIMIT.filter(|_| is_new) {
            self.namespaces.check_space(namespace.tenant(), Growth::New)?;
            reserved.counts.push(account.try_count(limit, 1)?);
        }
        if after.stored_bytes > before.stored_bytes {
            if encoded.len() > T::BYTES_MAX {
                let reason = format!(
                    "the definition would take {} bytes, and the limit is {}",
                    encoded.len(),
                    T::BYTES_MAX
                );
                return Err(StoreError::Invalid(reason));
            }
            let growth = (after.stored_bytes - before.stored_bytes) as u64;
            reserved.counts.push(account.try_count_beyond(Limit::MetadataBytes, growth, allowance as u64)?);
        }
        if after.memory_bytes > before.memory_bytes {
            let growth = after.memory_bytes - before.memory_bytes;
            reserved.memory = Some(account.try_charge_beyond(Purpose::Definitions, growth, allowance)?);
        }
        Ok(reserved)
    }

    /// Writes a part, which ends with its parent's lease. Returns false if the parent has changed since it was read.
    pub async fn add_part<P, T: Record>(
        &self,
        namespace: &NamespaceName,
        parent: &Stored<P>,
        key: &str,
        part: &T,
    ) -> Result<bool, StoreError> {
        let value = encode(part)?;
        let _reserved = self.reserve(namespace, key, part, &value, Size::default())?;
        let is_written = self.write_parts(namespace, parent, &[(key.to_owned(), value)]).await?;
        if is_written {
            self.refresh(key).await?;
        }
        Ok(is_written)
    }

    /// Writes parts, and then replaces their parent by `rest`, which must no longer contain them. No limit applies, because
    /// nothing is added. Returns false if the parent has changed since it was read. The call can be repeated after a failure.
    pub async fn split<P: Record, T: Record>(
        &self,
        namespace: &NamespaceName,
        parent: &Stored<P>,
        parts: &[(String, T)],
        rest: &P,
    ) -> Result<bool, StoreError> {
        for batch in parts.chunks(PARTS_PER_TRANSACTION) {
            let mut encoded = Vec::new();
            for (key, part) in batch {
                encoded.push((key.clone(), encode(part)?));
            }
            if !self.write_parts(namespace, parent, &encoded).await? {
                return Ok(false);
            }
        }
        let expect = Expect::Version(parent.version);
        let op =
            Op::Put { key: parent.key.clone(), value: encode(rest)?.into(), expect, lease: parent.lease };
        self.namespaces.write_routing(namespace, op).await
    }

    async fn write_parts<P>(
        &self,
        namespace: &NamespaceName,
        parent: &Stored<P>,
        parts: &[(String, Vec<u8>)],
    ) -> Result<bool, StoreError> {
        let mut ops = vec![Op::Check { key: parent.key.clone(), expect: Expect::Version(parent.version) }];
        for (key, value) in parts {
            ops.push(Op::Put {
                key: key.clone(),
                value: value.clone().into(),
                expect: Expect::Any,
                lease: parent.lease,
            });
        }
        self.namespaces.write_in(namespace, ops).await
    }

    /// Deletes records whatever their content is, and returns how many existed. The copies follow a moment later.
    pub async fn delete(&self, keys: &[String]) -> Result<usize, StoreError> {
        let mut deleted = 0;
        for batch in keys.chunks(PARTS_PER_TRANSACTION) {
            let mut batch = batch.to_vec();
            while !batch.is_empty() {
                let ops = batch.iter().map(|key| Op::Delete { key: key.clone(), expect: Expect::Any });
                match self.metadata().transact(ops.collect()).await {
                    Ok(_) => deleted += std::mem::take(&mut batch).len(),
                    // Keys are usually missing together, so those without a copy are not tried again either.
                    Err(MetadataError::NotFound { key }) => {
                        batch.retain(|other| *other != key && self.copies.version_of(other).is_some());
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(deleted)
    }

    /// Deletes a record if this broker's copy is current, and refreshes the copy.
    pub async fn delete_if_unchanged(&self, key: &str) -> Result<(), StoreError> {
        let Some(version) = self.copies.version_of(key) else { return Ok(()) };
        match self.metadata().delete(key, Expect::Version(version)).await {
            Ok(()) | Err(MetadataError::Conflict { .. }) => self.refresh(key).await,
            Err(error) => Err(error.into()),
        }
    }
}
