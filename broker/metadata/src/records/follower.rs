//! Keeps this broker's copies of the records up to date.
//!
//! One task does all reads, so an older read never replaces a newer one. It works in short rounds, so that a request for one
//! record never waits for a long listing or for another tenant's many changes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use magnetar_broker_topic::Validity;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{MetadataError, Value, Watch, WatchEvent};
use tokio::sync::oneshot;
use tokio::task::unconstrained;

use super::record::RecordType;
use super::store::RecordStore;
use crate::namespace::areas::ROUTING;

const PAGE_RECORDS: usize = 64;
const CONCURRENT_READS_MAX: usize = 32;
/// Number of changed records from which all records are listed instead.
const STALE_KEYS_MAX: usize = 4_096;
/// Maximum number of copies that are removed before other tasks may run.
const REMOVALS_PER_TURN: usize = 256;
/// Delay before a failed read is retried. The broker uses its current copies in the meantime.
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Follower<'a> {
    store: &'a RecordStore,
    types: Vec<RecordType>,
    /// The records that have changed since they were read.
    stale: BTreeSet<String>,
    /// Whether changes may have been missed since the current listing began.
    needs_listing: bool,
    listing: Option<Listing>,
    /// The callers whose key the watch has reported. They wait until all earlier changes are read.
    catching_up: Vec<oneshot::Sender<()>>,
}

/// A listing of all records that is in progress.
#[derive(Default)]
struct Listing {
    last_key: Option<String>,
}

impl RecordStore {
    /// Returns the prefix of all records.
    pub fn prefix() -> String {
        format!("{ROUTING}/")
    }

    /// Follows the records until the metadata store closes. `watches` is the validity of the store's watches.
    pub async fn follow(&self, types: Vec<RecordType>, watches: &Validity, clock: &SharedClock) {
        let mut watch = self.metadata().watch(&Self::prefix());
        tokio::select! {
            biased;
            () = self.keep_validity(watches, clock) => {}
            () = self.apply_changes(&mut watch, types, watches, clock) => {}
        }
    }

    /// Keeps valid copies valid. They get every change in time from the broker that makes it, so a long listing or another
    /// tenant's many changes need not stop the routing. Copies that have been invalid must catch up first. Never returns.
    async fn keep_validity(&self, watches: &Validity, clock: &SharedClock) {
        let mut until = Duration::ZERO;
        loop {
            until = watches.beyond(until).await;
            if self.validity.holds_at(clock.now()) {
                self.validity.extend(until);
            } else {
                self.requested.notify_one();
            }
        }
    }

    async fn apply_changes(
        &self,
        watch: &mut Watch,
        types: Vec<RecordType>,
        watches: &Validity,
        clock: &SharedClock,
    ) {
        let mut follower = Follower {
            store: self,
            types,
            stale: BTreeSet::new(),
            needs_listing: true,
            listing: None,
            catching_up: Vec::new(),
        };
        // The validity of the events that have been taken from the watch.
        let mut taken_until = Duration::ZERO;
        loop {
            if follower.is_idle() {
                self.validity.extend(taken_until);
                for reply in follower.catching_up.drain(..) {
                    // The caller may have stopped waiting.
                    _ = reply.send(());
                }
                tokio::select! {
                    biased;
                    () = self.requested.notified() => {}
                    event = watch.next() => match event {
                        Some(event) => follower.on_event(event),
                        None => return,
                    },
                }
            }
            taken_until = watches.until();
            follower.catching_up.retain(|reply| !reply.is_closed());
            follower.catching_up.append(&mut self.awaiting_all.lock());
            while let Some(Some(event)) = unconstrained(watch.next()).now_or_never() {
                follower.on_event(event);
            }
            if let Err(error) = follower.round().await {
                tracing::warn!(%error, "could not read the users, rules, queues and other definitions; retrying");
                clock.sleep(RETRY_DELAY).await;
            }
            tokio::task::consume_budget().await;
        }
    }
}

impl Follower<'_> {
    fn is_idle(&self) -> bool {
        self.stale.is_empty() && !self.needs_listing && self.listing.is_none()
    }

    fn on_event(&mut self, event: WatchEvent) {
        if let WatchEvent::Changed { key, .. } = &event {
            let mut awaited = self.store.awaited.lock();
            self.catching_up
                .extend(awaited.extract_if(.., |(wanted, _)| wanted == key).map(|(_, reply)| reply));
        }
        match event {
            WatchEvent::Changed { key, version, .. }
                if self.store.copies.version_of(&key) >= Some(version) => {}
            WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key }
                if self.stale.len() < STALE_KEYS_MAX =>
            {
                self.stale.insert(key);
            }
            _ => {
                self.stale.clear();
                self.needs_listing = true;
            }
        }
    }

    /// Reads the requested records, some of the changed ones, and one page of a listing.
    async fn round(&mut self) -> Result<(), MetadataError> {
        let requests = std::mem::take(&mut *self.store.requests.lock());
        let mut keys = BTreeSet::from_iter(self.stale.iter().take(PAGE_RECORDS).cloned());
        keys.extend(requests.iter().map(|request| request.key.clone()));
        let read = self.read_keys(&keys).await;
        for request in requests {
            // The caller may have stopped waiting.
            _ = request.reply.send(read.clone());
        }
        read?;
        for key in &keys {
            self.stale.remove(key);
        }
        if self.listing.is_none() && std::mem::take(&mut self.needs_listing) {
            self.listing = Some(Listing::default());
        }
        if let Some(listing) = &self.listing {
            let last_key = self.read_page(listing.last_key.as_deref()).await?;
            self.listing = last_key.map(|key| Listing { last_key: Some(key) });
            if self.listing.is_none() {
                self.store.loaded.trigger();
            }
        }
        Ok(())
    }

    async fn read_keys(&self, keys: &BTreeSet<String>) -> Result<(), MetadataError> {
        let read = |key: String| async move {
            let found = self.store.metadata().get(&key).await?;
            Ok::<_, MetadataError>((key, found))
        };
        let found: Vec<_> =
            stream::iter(keys.clone()).map(read).buffered(CONCURRENT_READS_MAX).try_collect().await?;
        self.apply_all(&found).await
    }

    /// Reads the records that follow a key, and returns the last key, or `None` at the end.
    async fn read_page(&self, after: Option<&str>) -> Result<Option<String>, MetadataError> {
        let page = self.store.metadata().scan(&RecordStore::prefix(), after, PAGE_RECORDS).await?;
        let until = page.last().map(|(key, _)| key.clone());
        let listed = BTreeSet::from_iter(page.iter().map(|(key, _)| key.as_str()));
        loop {
            let mut missing =
                self.store.copies.keys_between(after, until.as_deref(), PAGE_RECORDS + REMOVALS_PER_TURN);
            missing.retain(|key| !listed.contains(key.as_str()));
            if missing.is_empty() {
                break;
            }
            for key in missing {
                self.store.copies.apply(&self.types, &key, None);
            }
            tokio::task::yield_now().await;
        }
        self.apply_all(&Vec::from_iter(page.into_iter().map(|(key, value)| (key, Some(value))))).await?;
        Ok(until)
    }

    /// Applies the results of reads. The content of a record may have moved into parts, which are then read first so that
    /// it is never missing. That happens last, because those reads are newer than the others.
    async fn apply_all(&self, found: &[(String, Option<Value>)]) -> Result<(), MetadataError> {
        let copies = &self.store.copies;
        let mut split = Vec::new();
        for (key, value) in found {
            match value {
                Some(value) if copies.embeds_parts(key) && copies.version_of(key) != Some(value.version) => {
                    split.push((key, value));
                }
                _ => copies.apply(&self.types, key, value.as_ref()),
            }
        }
        for (key, value) in split {
            self.read_parts(key).await?;
            copies.apply(&self.types, key, Some(value));
        }
        Ok(())
    }

    async fn read_parts(&self, parent: &str) -> Result<(), MetadataError> {
        let prefix = format!("{parent}/");
        let mut last = None;
        loop {
            let page = self.store.metadata().scan(&prefix, last.as_deref(), PAGE_RECORDS).await?;
            if page.is_empty() {
                return Ok(());
            }
            for (key, value) in page {
                self.store.copies.apply(&self.types, &key, Some(&value));
                last = Some(key);
            }
        }
    }
}
