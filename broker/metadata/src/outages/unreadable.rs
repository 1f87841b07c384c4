//! A metadata store for tests, whose reads fail while it is down.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{self, MetadataError, MetadataStore, SharedMetadata};

pub struct Unreadable {
    pub store: SharedMetadata,
    pub is_down: AtomicBool,
}

impl Interceptor for Unreadable {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<metadata::Value>> {
        if self.is_down.load(Ordering::Relaxed) {
            return futures::future::err(MetadataError::Unavailable("it is down".into())).boxed();
        }
        self.store.get(key)
    }
}
