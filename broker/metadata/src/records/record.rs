//! Defines what a protocol declares about a type of record, and how such a record is encoded. No IO.

use std::any::Any;
use std::sync::Arc;

use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::NamespaceName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::namespace::areas::routing_key;
use crate::namespace::{StoreError, check_depth};

/// The size of a node of a JSON object, which has room for 11 fields and is at least half full.
const OBJECT_NODE_BYTES: usize = 736;
const FIELDS_PER_NODE_MIN: usize = 5;
/// The allocator's header and padding for one allocation.
const ALLOCATION_BYTES: usize = 24;

/// A type of record. It is stored as a JSON object.
pub trait Record: Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static {
    /// The segment of the key that precedes the record's name.
    const KIND: &'static str;
    /// The name and version of the format, which is stored in the field `format`.
    const FORMAT: &'static str;
    /// Maximum size of the stored record.
    const BYTES_MAX: usize;
    /// The limit against which each record counts, besides that on metadata bytes.
    const LIMIT: Option<Limit>;

    /// Returns the memory that the record takes on a broker, including whatever the protocol derives from it.
    fn memory_bytes(&self) -> usize;

    /// Returns whether storing the record can take access away, so that it must work for a tenant at its limits.
    fn can_withdraw_access(&self, _is_new: bool) -> bool {
        false
    }

    /// Returns the terms by which [`RecordStore::find`](super::RecordStore::find) finds the record. They contain no zero byte.
    fn terms(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns whether the record contains something that may be moved into parts.
    fn embeds_parts(&self) -> bool {
        false
    }
}

pub fn key_of<T: Record>(namespace: &NamespaceName, name: &str) -> String {
    routing_key(namespace, T::KIND, name)
}

/// Returns the key of a part of the record at `parent`.
pub fn part_key_of<T: Record>(parent: &str, id: &str) -> String {
    format!("{parent}/{}/{}", T::KIND, magnetar_common::topic_name::encode(id))
}

/// Returns the memory that the fields of a JSON object take.
pub fn json_memory_bytes(object: &Map<String, Value>) -> usize {
    let fields = object.iter().map(|(name, value)| ALLOCATION_BYTES + name.len() + value_memory_bytes(value));
    object.len().div_ceil(FIELDS_PER_NODE_MIN) * OBJECT_NODE_BYTES + fields.sum::<usize>()
}

fn value_memory_bytes(value: &Value) -> usize {
    match value {
        Value::Object(object) => json_memory_bytes(object),
        Value::Array(items) => {
            // A parsed array has the capacity that it has reached by doubling.
            let capacity = items.len().next_power_of_two().max(4);
            ALLOCATION_BYTES
                + capacity * size_of::<Value>()
                + items.iter().map(value_memory_bytes).sum::<usize>()
        }
        Value::String(text) => ALLOCATION_BYTES + text.len(),
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

/// Encodes a record, and checks that it can be read back.
pub(super) fn encode<T: Record>(record: &T) -> Result<Vec<u8>, StoreError> {
    #[derive(Serialize)]
    struct WithFormat<'a, T> {
        format: &'a str,
        #[serde(flatten)]
        record: &'a T,
    }
    let invalid = |reason| StoreError::Invalid(format!("the value cannot be stored: {reason}"));
    let bytes = serde_json::to_vec(&WithFormat { format: T::FORMAT, record });
    let bytes = bytes.map_err(|error| invalid(error.to_string()))?;
    check_depth(&bytes)?;
    decode::<T>(&bytes).map_err(invalid)?;
    Ok(bytes)
}

pub(super) fn decode<T: Record>(bytes: &[u8]) -> Result<T, String> {
    #[derive(Deserialize)]
    struct Head {
        format: String,
    }
    let Head { format } = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    if format != T::FORMAT {
        return Err(format!("it has the format {format:?}, and this release reads {}", T::FORMAT));
    }
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

/// A change of this broker's copy of a record.
pub struct Update<'a, T> {
    pub namespace: &'a NamespaceName,
    pub key: &'a str,
    pub before: Option<Arc<T>>,
    pub after: Option<Arc<T>>,
}

impl<T> Update<'_, T> {
    /// Fails for a record that is stored under a key of another name. It may come from an imported file.
    pub fn check_key(&self, own_key: &str) -> Result<(), String> {
        if own_key == self.key { Ok(()) } else { Err("its name does not fit its key".into()) }
    }
}

pub(super) type Erased = Arc<dyn Any + Send + Sync>;

pub(super) struct Decoded {
    pub(super) record: Erased,
    pub(super) memory_bytes: usize,
    pub(super) embeds_parts: bool,
    /// Returns the terms of `record`.
    pub(super) terms: fn(&Erased) -> Vec<String>,
}

type Observer =
    dyn Fn(&NamespaceName, &str, Option<Erased>, Option<Erased>) -> Result<(), String> + Send + Sync;

type DamageObserver = dyn Fn(&NamespaceName, &str) + Send + Sync;

/// The declaration of a type of record.
pub struct RecordType {
    pub(super) kind: &'static str,
    pub(super) limit: Option<Limit>,
    pub(super) decode: fn(&[u8]) -> Result<Decoded, String>,
    pub(super) observe: Box<Observer>,
    pub(super) on_unreadable: Box<DamageObserver>,
}

impl RecordType {
    pub fn of<T: Record>() -> Self {
        Self::observed::<T>(|_| Ok(()))
    }

    /// Declares a type, with a function that sees each change of this broker's copies, in order. If it returns a reason
    /// why the new record is invalid, the earlier one stays in force.
    pub fn observed<T: Record>(
        observe: impl Fn(Update<'_, T>) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        let typed = |record: Erased| record.downcast::<T>().expect("each kind of record has one type");
        RecordType {
            kind: T::KIND,
            limit: T::LIMIT,
            decode: |bytes| {
                let record = decode::<T>(bytes)?;
                let memory_bytes = record.memory_bytes();
                let terms = |record: &Erased| record.downcast_ref().map(T::terms).unwrap_or_default();
                Ok(Decoded {
                    memory_bytes,
                    embeds_parts: record.embeds_parts(),
                    terms,
                    record: Arc::new(record),
                })
            },
            observe: Box::new(move |namespace, key, before, after| {
                observe(Update { namespace, key, before: before.map(typed), after: after.map(typed) })
            }),
            on_unreadable: Box::new(|_, _| {}),
        }
    }

    /// Adds a function that gets the key of a record which is unreadable and has no earlier form.
    pub(crate) fn reporting_unreadable(
        self,
        report: impl Fn(&NamespaceName, &str) + Send + Sync + 'static,
    ) -> Self {
        RecordType { on_unreadable: Box::new(report), ..self }
    }
}
