//! Names the objects of a ledger, and converts between that name and the ledger's `OffloadContext`.

use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::{KeyValue, OffloadContext, OffloadDriverMetadata};
use sha1::{Digest, Sha1};

use super::store::StoreInfo;
use crate::managed_ledger::LedgerInfo;

const BUCKET: &str = "bucket";

pub(super) const INDEX_SUFFIX: &str = "-index";
pub(super) const DAMAGE_SUFFIX: &str = "-damaged";

/// The driver property of a restored ledger, whose objects belong to a backup. Its value is their folder.
const BACKUP_FOLDER: &str = "magnetar.backup";

/// The driver properties of a restored ledger that is copied to the bookies. Their value is the id of the copy. An earlier
/// release ignores them, and reads from the backup.
const PARTIAL_COPY: &str = "magnetar.partial-copy";
const COMPLETE_COPY: &str = "magnetar.copy";

/// A ledger on the bookies with the entries of a restored one. It has a new id, because the original's may be in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BookieCopy {
    pub(crate) id: LedgerId,
    pub(crate) is_complete: bool,
}

impl BookieCopy {
    pub(crate) fn of(info: &LedgerInfo) -> Option<BookieCopy> {
        let context = info.offload.as_ref()?;
        let complete = property(context, COMPLETE_COPY);
        let id = complete.or_else(|| property(context, PARTIAL_COPY))?.parse().ok()?;
        Some(BookieCopy { id: LedgerId(id), is_complete: complete.is_some() })
    }

    /// Records this copy in a ledger's context, in the place of a partial one.
    pub(crate) fn record(self, context: &mut OffloadContext) {
        let properties = &mut context.driver_metadata.get_or_insert_default().properties;
        properties.retain(|pair| pair.key != PARTIAL_COPY);
        let key = if self.is_complete { COMPLETE_COPY } else { PARTIAL_COPY };
        properties.push(KeyValue { key: key.into(), value: self.id.to_string() });
    }
}

/// The place of a ledger's data object and index object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectRef {
    /// The [`StoreInfo::bucket`] of the store. It is `None` in old records of Apache Pulsar, and means the first store.
    pub(crate) bucket: Option<String>,
    /// The folder of a backup's objects, with a final slash. Offloaded ledgers have none.
    pub(crate) folder: String,
    pub(crate) uuid: (u64, u64),
    pub(crate) ledger: LedgerId,
}

/// The size of a closed ledger according to its topic's record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl Shape {
    pub(crate) fn of(info: &LedgerInfo) -> Shape {
        Shape { entries: info.entries().unwrap_or(0), bytes: info.closed_size() }
    }
}

impl ObjectRef {
    /// Returns the objects that a context names. Returns `None` for Pulsar's streaming format, which has no single pair.
    pub(crate) fn of(ledger: LedgerId, context: &OffloadContext) -> Option<ObjectRef> {
        Some(ObjectRef {
            bucket: property(context, BUCKET).map(str::to_owned),
            folder: property(context, BACKUP_FOLDER).unwrap_or_default().to_owned(),
            uuid: (context.uid_msb?.cast_unsigned(), context.uid_lsb?.cast_unsigned()),
            ledger,
        })
    }

    /// Returns a context that claims these objects in `store`.
    pub(crate) fn claim(&self, store: &StoreInfo) -> OffloadContext {
        let properties = [
            (BUCKET, &*store.bucket),
            ("region", &store.region),
            ("serviceEndpoint", &store.endpoint),
            (BACKUP_FOLDER, &self.folder),
        ];
        let properties = properties.into_iter().filter(|(_, value)| !value.is_empty());
        OffloadContext {
            uid_msb: Some(self.uuid.0.cast_signed()),
            uid_lsb: Some(self.uuid.1.cast_signed()),
            driver_metadata: Some(OffloadDriverMetadata {
                name: store.driver.to_owned(),
                properties: properties
                    .map(|(key, value)| KeyValue { key: key.into(), value: value.into() })
                    .collect(),
            }),
            ..OffloadContext::default()
        }
    }

    /// Returns a context that says that these objects in `store` are the ledger's only copy.
    pub(crate) fn only_copy(&self, store: &StoreInfo, now_ms: u64) -> OffloadContext {
        let timestamp = Some(now_ms.cast_signed());
        OffloadContext {
            complete: Some(true),
            bookkeeper_deleted: Some(true),
            timestamp,
            ..self.claim(store)
        }
    }

    /// Returns the start of the names of all objects whose UUID has this upper half.
    pub(super) fn prefix(upper: u64) -> String {
        format!("{:08x}-{:04x}-{:04x}-", upper >> 32, upper >> 16 & 0xffff, upper & 0xffff)
    }

    pub(crate) fn data(&self) -> String {
        let prefix = Self::prefix(self.uuid.0);
        let lower = self.uuid.1;
        format!(
            "{}{prefix}{:04x}-{:012x}-ledger-{}",
            self.folder,
            lower >> 48,
            lower & 0xffff_ffff_ffff,
            self.ledger
        )
    }

    pub(crate) fn damage_notice(&self) -> String {
        damage_notice(&self.data())
    }

    pub(crate) fn index(&self) -> String {
        format!("{}{INDEX_SUFFIX}", self.data())
    }
}

/// Returns the name of an empty object that tells the next backup not to rely on the object `name`.
pub fn damage_notice(name: &str) -> String {
    format!("{name}{DAMAGE_SUFFIX}")
}

fn property<'a>(context: &'a OffloadContext, key: &str) -> Option<&'a str> {
    let properties = &context.driver_metadata.as_ref()?.properties;
    properties.iter().find(|pair| pair.key == key).map(|pair| pair.value.as_str())
}

/// Returns whether the ledger's objects are completely written.
pub(crate) fn is_complete(info: &LedgerInfo) -> bool {
    info.offload.as_ref().is_some_and(OffloadContext::complete)
}

/// Returns whether the bookies no longer have the ledger. Its id must then never be used with the bookies or their
/// metadata, because the id of a restored ledger may belong to another topic there.
pub(crate) fn is_released(info: &LedgerInfo) -> bool {
    info.offload.as_ref().is_some_and(|context| context.complete() && context.bookkeeper_deleted())
}

/// Returns whether the objects belong to a backup, so that the topic must not delete them.
pub(crate) fn is_borrowed(context: &OffloadContext) -> bool {
    property(context, BACKUP_FOLDER).is_some()
}

/// Returns whether a backup has the only complete copy of the ledger.
pub(crate) fn needs_backup(info: &LedgerInfo) -> bool {
    info.offload.as_ref().is_some_and(is_borrowed)
        && !BookieCopy::of(info).is_some_and(|copy| copy.is_complete)
}

/// Returns a hash of a managed ledger's name and of some numbers. The result is part of stored names, and must never
/// change.
pub(crate) fn topic_hash(name: &str, numbers: &[u64]) -> u64 {
    let mut hash = Sha1::new_with_prefix(name);
    for number in numbers {
        hash.update(number.to_be_bytes());
    }
    u64::from_be_bytes(hash.finalize()[..8].try_into().expect("a SHA-1 digest has 20 bytes"))
}
