//! Holds this broker's copies of the records, and charges them to their tenants. No IO.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use magnetar_broker_topic::accounts::{Accounts, Charge, Count, Limit, Purpose};
use magnetar_common::metadata::{Value, Version};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::RwLock;

use super::record::{Decoded, Record, RecordType};
use crate::namespace::StoreError;
use crate::namespace::areas::{Place, ROUTING};

/// The memory of a row, without its key and its record.
const ROW_BYTES: usize = 160;

pub(super) struct Copies {
    accounts: Accounts,
    index: RwLock<Index>,
}

#[derive(Default)]
struct Index {
    rows: BTreeMap<Box<str>, Row>,
    /// The keys of the records of declared kinds that have no readable form.
    unreadable: BTreeSet<String>,
    /// One entry for each term of each record. See [`entries_of`].
    terms: BTreeSet<Box<str>>,
    tenants: HashMap<String, Usage>,
}

struct Row {
    version: Version,
    stored_bytes: usize,
    /// The last readable form of the record. There is none if no protocol of this broker declares its kind.
    decoded: Option<Decoded>,
}

/// The charges for all records of one tenant.
struct Usage {
    memory: Charge,
    counts: [Count; Limit::ALL.len()],
}

/// Returns the memory of a copy whose record takes `record_bytes`.
pub(super) fn memory_bytes(key: &str, record_bytes: usize) -> usize {
    ROW_BYTES + key.len() + record_bytes
}

/// Returns the entries of a record's terms. Each is the parent of the key, the term, a zero byte and the rest of the key.
fn entries_of(key: &str, row: &Row) -> Vec<Box<str>> {
    let Some((decoded, (parent, name))) = row.decoded.as_ref().zip(key.rsplit_once('/')) else {
        return Vec::new();
    };
    (decoded.terms)(&decoded.record).iter().map(|term| format!("{parent}/{term}\0{name}").into()).collect()
}

impl Row {
    fn memory_bytes(&self, key: &str) -> usize {
        memory_bytes(key, self.decoded.as_ref().map_or(0, |decoded| decoded.memory_bytes))
    }

    /// Returns the amounts that the row counts against limits.
    fn counts(&self, key: &str, limit: Option<Limit>) -> impl Iterator<Item = (Limit, u64)> {
        let bytes = (key.len() + self.stored_bytes) as u64;
        [(Limit::MetadataBytes, bytes)].into_iter().chain(limit.map(|limit| (limit, 1)))
    }
}

impl Copies {
    pub(super) fn new(accounts: Accounts) -> Self {
        Copies { accounts, index: RwLock::default() }
    }

    pub(super) fn version_of(&self, key: &str) -> Option<Version> {
        self.index.read().rows.get(key).map(|row| row.version)
    }

    pub(super) fn embeds_parts(&self, key: &str) -> bool {
        let index = self.index.read();
        index.rows.get(key).and_then(|row| row.decoded.as_ref()).is_some_and(|decoded| decoded.embeds_parts)
    }

    pub(super) fn get<T: Record>(&self, key: &str) -> Result<Option<Arc<T>>, StoreError> {
        let index = self.index.read();
        let Some(row) = index.rows.get(key) else { return Ok(None) };
        let record = row.decoded.as_ref().and_then(|decoded| Arc::clone(&decoded.record).downcast().ok());
        let reason = || format!("it is not in the format {}", T::FORMAT);
        record.map(Some).ok_or_else(|| StoreError::Corrupt { key: key.to_owned(), reason: reason() })
    }

    pub(super) fn parts<T: Record>(&self, parent: &str) -> Vec<Arc<T>> {
        let prefix = format!("{parent}/{}/", T::KIND);
        let index = self.index.read();
        let rows = index.rows.range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        let below = rows.take_while(|(key, _)| key.starts_with(&prefix));
        below.filter_map(|(_, row)| Arc::clone(&row.decoded.as_ref()?.record).downcast().ok()).collect()
    }

    /// Returns up to `count` records of a namespace that have a term in this range, those with the last terms first.
    pub(super) fn find<T: Record>(
        &self,
        namespace: &NamespaceName,
        terms: RangeInclusive<&str>,
        count: usize,
    ) -> Vec<Arc<T>> {
        let parent = format!("{ROUTING}/{namespace}/{}", T::KIND);
        let start = format!("{parent}/{}\0", terms.start());
        let end = format!("{parent}/{}\u{1}", terms.end());
        let index = self.index.read();
        let record_of = |entry: &str| {
            let row = index.rows.get(&*format!("{parent}/{}", entry.rsplit_once('\0')?.1))?;
            Arc::clone(&row.decoded.as_ref()?.record).downcast().ok()
        };
        let entries = index.terms.range::<str, _>((Bound::Included(&*start), Bound::Excluded(&*end)));
        entries.rev().filter_map(|entry| record_of(entry)).take(count).collect()
    }

    pub(super) fn unreadable(&self, namespace: &NamespaceName, kinds: &[&str]) -> Vec<String> {
        let index = self.index.read();
        if index.unreadable.is_empty() {
            return Vec::new();
        }
        let prefix = format!("{ROUTING}/{namespace}/");
        let keys = index.unreadable.range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        keys.take_while(|key| key.starts_with(&prefix))
            .filter(|key| Place::of(key).is_some_and(|place| kinds.contains(&place.kind)))
            .cloned()
            .collect()
    }

    /// Returns up to `count` keys after `after`, and not after `until`.
    pub(super) fn keys_between(&self, after: Option<&str>, until: Option<&str>, count: usize) -> Vec<String> {
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            until.map_or(Bound::Unbounded, Bound::Included),
        );
        self.index.read().rows.range::<str, _>(range).take(count).map(|(key, _)| key.to_string()).collect()
    }

    /// Replaces the copy of one record. Only one task may call this, in the order of its reads.
    pub(super) fn apply(&self, types: &[RecordType], key: &str, found: Option<&Value>) {
        let Some(place) = Place::of(key) else { return };
        if self.version_of(key) == found.map(|value| value.version) {
            return;
        }
        let declared = types.iter().find(|declared| declared.kind == place.kind);
        let outcome = declared.map(|declared| self.observe(declared, &place, key, found));
        if let (Some(declared), Some(Err(_))) = (declared, &outcome)
            && self.index.read().rows.get(key).is_none_or(|row| row.decoded.is_none())
        {
            (declared.on_unreadable)(&place.namespace, key);
        }
        let limit = declared.and_then(|declared| declared.limit);
        let tenant = place.namespace.tenant();

        let mut index = self.index.write();
        let Index { rows, unreadable, terms, tenants } = &mut *index;
        let usage = tenants.entry(tenant.to_owned()).or_insert_with(|| {
            let account = self.accounts.of_tenant(tenant);
            let counts = Limit::ALL.map(|limit| account.count(limit, 0));
            Usage { memory: account.charge(Purpose::Definitions, 0), counts }
        });
        unreadable.remove(key);
        let earlier = rows.remove(key);
        if let Some(row) = &earlier {
            for entry in entries_of(key, row) {
                terms.remove(&entry);
            }
            usage.memory.subtract(row.memory_bytes(key));
            for (limit, number) in row.counts(key, limit) {
                let count = &mut usage.counts[limit as usize];
                count.set(count.number() - number);
            }
        }
        if let Some(value) = found {
            let decoded = match outcome.transpose() {
                Ok(decoded) => decoded.flatten(),
                Err(reason) => {
                    tracing::error!(
                        key,
                        reason,
                        "a record is unreadable; the broker keeps its earlier form, if it has one"
                    );
                    earlier.and_then(|row| row.decoded)
                }
            };
            if declared.is_some() && decoded.is_none() {
                unreadable.insert(key.to_owned());
            }
            let row = Row { version: value.version, stored_bytes: value.bytes.len(), decoded };
            usage.memory.add(row.memory_bytes(key));
            for (limit, number) in row.counts(key, limit) {
                let count = &mut usage.counts[limit as usize];
                count.set(count.number() + number);
            }
            terms.extend(entries_of(key, &row));
            rows.insert(key.into(), row);
        }
        if usage.memory.bytes() == 0 {
            tenants.remove(tenant);
        }
    }

    /// Decodes a record, and shows the change to its protocol.
    fn observe(
        &self,
        declared: &RecordType,
        place: &Place<'_>,
        key: &str,
        found: Option<&Value>,
    ) -> Result<Option<Decoded>, String> {
        let decoded = found.map(|value| (declared.decode)(&value.bytes)).transpose()?;
        let before =
            self.index.read().rows.get(key).and_then(|row| Some(Arc::clone(&row.decoded.as_ref()?.record)));
        let after = decoded.as_ref().map(|decoded| Arc::clone(&decoded.record));
        (declared.observe)(&place.namespace, key, before, after)?;
        Ok(decoded)
    }
}
