//! Implements an object store in memory that can fail, for tests and the simulation.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;

use super::store::{Attributes, ObjectError, ObjectStore, Upload};

/// An object store in memory. Clones share their objects.
#[derive(Clone, Default)]
pub struct MemoryObjects {
    pub objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    /// While this is `Some`, every request fails. The value says whether writes still take effect.
    pub failing: Arc<Mutex<Option<bool>>>,
}

type Request<'a, T> = BoxFuture<'a, Result<T, ObjectError>>;

impl MemoryObjects {
    fn request<T: Send + 'static>(
        &self,
        apply: impl FnOnce(&mut BTreeMap<String, Bytes>) -> Result<T, ObjectError>,
    ) -> Request<'static, T> {
        let failing = *self.failing.lock();
        let outcome = (failing != Some(false)).then(|| apply(&mut self.objects.lock()));
        let failed = || Err(ObjectError::Unavailable("the store is down".into()));
        ready(outcome.filter(|_| failing.is_none()).unwrap_or_else(failed)).boxed()
    }

    fn insert(&self, name: &str, content: &[Bytes]) -> Request<'static, ()> {
        self.request(|objects| {
            objects.insert(name.to_owned(), content.concat().into());
            Ok(())
        })
    }
}

impl ObjectStore for MemoryObjects {
    fn put<'a>(&'a self, name: &'a str, content: Vec<Bytes>, _: Attributes) -> Request<'a, ()> {
        self.insert(name, &content)
    }

    fn begin<'a>(&'a self, name: &'a str, _: Attributes) -> Request<'a, Box<dyn Upload>> {
        let parts = Parts { store: self.clone(), name: name.to_owned(), content: Vec::new() };
        self.request(|_| Ok(Box::new(parts) as Box<dyn Upload>))
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> Request<'a, Bytes> {
        self.request(|objects| {
            let object = objects.get(name).ok_or_else(|| ObjectError::NotFound(name.to_owned()))?;
            let within = |offset: u64| offset.min(object.len() as u64) as usize;
            Ok(object.slice(within(range.start)..within(range.end)))
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> Request<'a, ()> {
        self.request(|objects| {
            objects.remove(name);
            Ok(())
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Request<'a, Vec<(String, u64)>> {
        self.request(|objects| {
            let found = objects.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
            Ok(found.map(|(name, object)| (name.clone(), object.len() as u64)).collect())
        })
    }
}

struct Parts {
    store: MemoryObjects,
    name: String,
    content: Vec<Bytes>,
}

impl Upload for Parts {
    fn add(&mut self, part: Vec<Bytes>) -> Request<'_, ()> {
        self.content.extend(part);
        self.store.request(|_| Ok(()))
    }

    fn finish(self: Box<Self>) -> Request<'static, ()> {
        self.store.insert(&self.name, &self.content)
    }
}
