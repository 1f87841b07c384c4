//! Defines the interface to an object store, and counts the outcomes of its requests.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::inventory::Inventory;

/// An error from an object store, or about an object. The text never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ObjectError {
    /// A missing bucket gives the same error, so this is no proof that the object is gone.
    #[error("object {0} was not found")]
    NotFound(String),
    #[error("object {name} is damaged: {reason}")]
    Damaged { name: String, reason: String },
    /// The request failed, and may or may not have taken effect. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("the brokers have no object store for this; start them with --object-store")]
    NoStore,
}

/// The user metadata of an object. A store that cannot keep metadata ignores it.
pub type Attributes = Vec<(&'static str, String)>;

type Request<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

/// A flat map from names to immutable objects. A write is atomic, and is durable when it returns.
pub trait ObjectStore: Send + Sync + 'static {
    /// Writes an object in one request.
    fn put<'a>(&'a self, name: &'a str, content: Vec<Bytes>, attributes: Attributes) -> Request<'a, ()>;

    /// Starts to write an object in parts.
    fn begin<'a>(&'a self, name: &'a str, attributes: Attributes) -> Request<'a, Box<dyn Upload>>;

    /// Reads a range of an object. The result is shorter if the object ends within the range.
    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> Request<'a, Bytes>;

    /// Deletes an object. A missing object is not an error.
    fn delete<'a>(&'a self, name: &'a str) -> Request<'a, ()>;

    /// Returns the name and size of each object whose name starts with `prefix`.
    fn list<'a>(&'a self, prefix: &'a str) -> Request<'a, Vec<(String, u64)>>;

    /// Lists like [`Self::list`]. A store that can be large overrides it, so that it never holds all names at once.
    fn inventory<'a>(&'a self, prefix: &'a str) -> Request<'a, Inventory> {
        Box::pin(async move {
            let mut inventory = Inventory::default();
            inventory.extend(self.list(prefix).await?);
            Ok(inventory)
        })
    }
}

/// An object that is being written in parts. Dropping the upload abandons it.
pub trait Upload: Send {
    fn add(&mut self, part: Vec<Bytes>) -> Request<'_, ()>;

    fn finish(self: Box<Self>) -> Request<'static, ()>;
}

/// The description of a store. It contains no secret.
#[derive(Clone, Debug, Default)]
pub struct StoreInfo {
    /// The name that the operator gave the store.
    pub name: String,
    /// The name of Pulsar's driver for this kind of store, or `directory`.
    pub driver: &'static str,
    /// The bucket with its prefix, by which records refer to the store. A directory uses the store's name, so that it
    /// can be moved.
    pub bucket: String,
    pub region: String,
    pub endpoint: String,
    /// Whether topics may offload to the store. Otherwise it holds only backups.
    pub accepts_offloading: bool,
}

/// The outcomes of a store's requests since the broker started.
#[derive(Clone, Debug, Default)]
pub struct StoreHealth {
    pub requests: u64,
    pub failures: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
    /// Whether the latest request failed. A missing object does not count as a failure.
    pub is_failing: bool,
}

/// A store that the operator has configured.
pub struct Store {
    pub info: StoreInfo,
    objects: Arc<dyn ObjectStore>,
    health: Mutex<StoreHealth>,
}

impl Store {
    pub fn new(info: StoreInfo, objects: Arc<dyn ObjectStore>) -> Self {
        Store { info, objects, health: Mutex::default() }
    }

    pub fn health(&self) -> StoreHealth {
        self.health.lock().clone()
    }

    pub async fn put(
        &self,
        name: &str,
        content: Vec<Bytes>,
        attributes: Attributes,
    ) -> Result<(), ObjectError> {
        let bytes = length(&content);
        self.counted(self.objects.put(name, content, attributes).await, bytes)
    }

    pub(super) async fn begin(
        &self,
        name: &str,
        attributes: Attributes,
    ) -> Result<Box<dyn Upload>, ObjectError> {
        self.counted(self.objects.begin(name, attributes).await, 0)
    }

    pub(super) async fn add(&self, upload: &mut dyn Upload, part: Vec<Bytes>) -> Result<(), ObjectError> {
        let bytes = length(&part);
        self.counted(upload.add(part).await, bytes)
    }

    pub(super) async fn finish(&self, upload: Box<dyn Upload>) -> Result<(), ObjectError> {
        self.counted(upload.finish().await, 0)
    }

    pub async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes, ObjectError> {
        let read = self.counted(self.objects.get(name, range).await, 0)?;
        self.health.lock().bytes_read += read.len() as u64;
        Ok(read)
    }

    pub async fn delete(&self, name: &str) -> Result<(), ObjectError> {
        self.counted(self.objects.delete(name).await, 0)
    }

    pub async fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, ObjectError> {
        self.counted(self.objects.list(prefix).await, 0)
    }

    pub async fn inventory(&self, prefix: &str) -> Result<Inventory, ObjectError> {
        self.counted(self.objects.inventory(prefix).await, 0)
    }

    /// Sends a request only to update the store's health. Fails if the store is unavailable.
    pub async fn probe(&self) -> Result<(), ObjectError> {
        match self.get("magnetar-probe", 0..1).await {
            Err(error @ ObjectError::Unavailable(_)) => Err(error),
            _ => Ok(()),
        }
    }

    fn counted<T>(&self, outcome: Result<T, ObjectError>, written: u64) -> Result<T, ObjectError> {
        let mut health = self.health.lock();
        health.requests += 1;
        health.is_failing = matches!(outcome, Err(ObjectError::Unavailable(_)));
        health.failures += u64::from(health.is_failing);
        health.bytes_written += if outcome.is_ok() { written } else { 0 };
        outcome.map_err(|error| match error {
            ObjectError::Unavailable(reason) => {
                ObjectError::Unavailable(format!("object store {} failed: {reason}", self.info.name))
            }
            error => error,
        })
    }
}

fn length(content: &[Bytes]) -> u64 {
    content.iter().map(|piece| piece.len() as u64).sum()
}
