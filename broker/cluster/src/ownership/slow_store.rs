//! Provides a metadata store that delays the responses to reads, for tests of races.

use std::sync::Arc;

use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{MetadataStore, SharedMetadata, Value};
use tokio::sync::Semaphore;

/// A store that executes each read when it is first polled, but returns the result only after acquiring a
/// permit.
pub(super) struct SlowStore {
    pub(super) store: SharedMetadata,
    pub(super) answers: Arc<Semaphore>,
}

impl Interceptor for SlowStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        Box::pin(async move {
            let found = self.store.get(key).await;
            self.answers.acquire().await.expect("never closed").forget();
            found
        })
    }
}
