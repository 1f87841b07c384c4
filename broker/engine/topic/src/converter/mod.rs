//! Converts entries to the format that each reader needs, and runs all other work that decompresses entries.
//!
//! Dispatch, reads by index, compaction and the admin API call this module. An entry is converted once for
//! all readers, on a worker thread, and tenants take turns on the workers. The converted bytes are charged to
//! the tenant until the last reference to them is dropped, which is when they have been written or their
//! connection has closed. The converter must never depend on the reader or its transport.

mod memory;
#[cfg(test)]
mod tests;
mod workers;

use std::collections::{HashMap, VecDeque};
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_broker_message::conversion::{self, Form};
use magnetar_broker_message::expansion::Expansion;
use magnetar_proto_kafka_batch::batch::{BatchError, Header};
use parking_lot::Mutex;

use super::accounts::Accounts;
use super::error::TopicError;
use memory::{Cache, Caches, Key, TenantCache};
use workers::{Lanes, Size};

/// Decompressed bytes after which a job ends and frees its worker thread for the next tenant.
const TURN_BYTES: usize = 4 << 20;

/// Timeout for an admin API request that waits for its tenant's conversion memory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The worker threads and the memory for the conversions of all tenants of a broker.
pub(crate) struct Converters {
    lanes: Lanes,
    caches: Arc<Caches>,
    tenants: Mutex<HashMap<String, Weak<Tenant>>>,
}

struct Tenant {
    lanes: Lanes,
    cache: Arc<TenantCache>,
}

/// Converts the entries of one topic. Clones share the converted entries.
#[derive(Clone)]
pub struct Converter(Arc<ConverterState>);

struct ConverterState {
    tenant: Arc<Tenant>,
    cache: Cache,
    /// Lock that is held during a conversion, so that a second reader of the same entry waits and finds it in
    /// the cache.
    converting: Arc<tokio::sync::Mutex<()>>,
}

impl Converters {
    pub(crate) fn new(accounts: Accounts) -> Self {
        Converters { lanes: Lanes::of_broker(), caches: Caches::new(accounts), tenants: Mutex::default() }
    }

    /// Returns a converter with an empty cache for the topic `domain://tenant/…`.
    pub(crate) fn for_topic(&self, topic: &str) -> Converter {
        let name = topic.split('/').nth(2).unwrap_or_default();
        let mut tenants = self.tenants.lock();
        let tenant = tenants.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let tenant =
                Arc::new(Tenant { lanes: self.lanes.for_tenant(), cache: self.caches.add_tenant(name) });
            tenants.retain(|_, tenant| tenant.strong_count() > 0);
            tenants.insert(name.to_owned(), Arc::downgrade(&tenant));
            tenant
        });
        let cache = Cache::new(Arc::clone(&tenant.cache));
        Converter(Arc::new(ConverterState { tenant, cache, converting: Arc::default() }))
    }
}

impl std::fmt::Debug for Converters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Converters").finish_non_exhaustive()
    }
}

impl Converter {
    /// Returns the entry in the given form if that needs no worker thread: the entry already has the form, is
    /// very small, or is cached.
    pub fn ready(&self, entry: &Entry, form: Form) -> Option<Entry> {
        form.inline(entry).map(std::borrow::Cow::into_owned).or_else(|| self.cached(entry, form))
    }

    fn cached(&self, entry: &Entry, form: Form) -> Option<Entry> {
        self.0.cache.get(&Key::of(entry, form)).map(|bytes| form.entry(entry, bytes))
    }

    /// Converts a prefix of the entries to the given form, in order. Cancel-safe: a conversion that has
    /// started finishes and is cached.
    ///
    /// If the tenant's conversion memory is exhausted, the call waits. It returns no entries if `timeout`
    /// resolves first. A caller that waits for long must not hold converted entries meanwhile, or it may wait
    /// for its own memory.
    ///
    /// # Errors
    /// `NotReady` if the worker thread fails.
    pub async fn convert(
        &self,
        entries: &[Entry],
        form: Form,
        timeout: impl Future<Output = ()>,
    ) -> Result<Vec<Entry>, TopicError> {
        let Some(first) = entries.first() else { return Ok(Vec::new()) };
        let Tenant { lanes, cache } = &*self.0.tenant;
        let mut timeout = pin!(timeout);
        let mut size = Size::Small;
        loop {
            let inserted = cache.inserted();
            let ready = self.ready_prefix(entries, form).await;
            if !ready.is_empty() {
                return Ok(ready);
            }
            if !cache.make_capacity(size) {
                tokio::select! {
                    biased;
                    () = &mut timeout => return Ok(Vec::new()),
                    () = inserted => continue,
                    () = cache.wait_for_room(size) => continue,
                }
            }
            let converting = Arc::clone(&self.0.converting).lock_owned().await;
            if self.0.cache.get(&Key::of(first, form)).is_some() {
                continue;
            }
            let turn = lanes.turn(size).await;
            // Check again, because the conversions ahead in the queue may have used up the memory.
            if !cache.make_capacity(size) {
                continue;
            }
            let converter = self.clone();
            let mut queue = VecDeque::from(entries.to_vec());
            let work = move || {
                let convert =
                    |entry: &Entry, expansion: &mut Expansion| converter.convert_one(entry, form, expansion);
                let done = work_through(&mut queue, size, convert);
                drop(converting);
                Vec::from_iter(done.into_iter().map_while(|(_, converted)| converted))
            };
            let converted = turn.run(work).await?;
            if !converted.is_empty() {
                return Ok(converted);
            }
            assert!(
                size == Size::Small,
                "every entry must be convertible with the largest decompression limit"
            );
            size = Size::Large;
        }
    }

    /// Converts entries like [`Self::convert`] for an admin API request. Returns at least one entry or an
    /// error.
    ///
    /// # Errors
    /// `NotReady` if the tenant has no memory for converted entries within 30 seconds.
    pub async fn convert_for_request(&self, entries: &[Entry], form: Form) -> Result<Vec<Entry>, TopicError> {
        let timeout = async { drop(tokio::time::timeout(REQUEST_TIMEOUT, pending::<()>()).await) };
        let converted = self.convert(entries, form, timeout).await?;
        if converted.is_empty() && !entries.is_empty() {
            let reason = "this tenant's memory for decompressed messages is held by clients that do not read their \
                 responses; close those clients, or retry later";
            return Err(TopicError::NotReady(reason.into()));
        }
        Ok(converted)
    }

    async fn ready_prefix(&self, entries: &[Entry], form: Form) -> Vec<Entry> {
        let mut ready = Vec::new();
        for entry in entries {
            let Some(converted) = self.ready(entry, form) else { break };
            ready.push(converted);
            tokio::task::consume_budget().await;
        }
        ready
    }

    fn convert_one(&self, entry: &Entry, form: Form, expansion: &mut Expansion) -> Option<Entry> {
        if form.fits(entry) {
            return Some(entry.clone());
        }
        self.cached(entry, form).or_else(|| {
            let converted = form.convert(entry, expansion)?;
            Some(form.entry(entry, self.0.cache.insert(Key::of(entry, form), converted)))
        })
    }

    /// Removes a prefix of the queue, at least one item, and runs `work` on each item on a worker thread, in
    /// the tenant's turn. The results are not charged to the tenant, so the caller must not keep them while
    /// it waits for a client.
    ///
    /// `work` must have no side effects, because it runs again with a higher limit if it exceeds its
    /// decompression limit. The queue loses its items if the call fails or is cancelled.
    ///
    /// # Errors
    /// `NotReady` if the worker thread fails.
    pub async fn run_some<I: Send + 'static, T: Send + 'static>(
        &self,
        items: &mut VecDeque<I>,
        work: impl Fn(&I, &mut Expansion) -> T + Clone + Send + 'static,
    ) -> Result<Vec<(I, T)>, TopicError> {
        for size in [Size::Small, Size::Large] {
            let turn = self.0.tenant.lanes.turn(size).await;
            let mut queue = std::mem::take(items);
            let work = work.clone();
            let done;
            (done, *items) = turn.run(move || (work_through(&mut queue, size, work), queue)).await?;
            if !done.is_empty() {
                return Ok(done);
            }
        }
        Ok(Vec::new())
    }

    /// Runs `work` on one item, like [`Self::run_some`]. Work that decompresses very little runs inline, on
    /// the caller's thread.
    pub async fn run<I: Send + 'static, T: Send + 'static>(
        &self,
        item: I,
        work: impl Fn(&I, &mut Expansion) -> T + Clone + Send + 'static,
    ) -> Result<T, TopicError> {
        let mut expansion = Expansion::new(Expansion::INLINE_BYTES);
        if let Some(result) = Some(work(&item, &mut expansion)).filter(|_| !expansion.needs_retry()) {
            tokio::task::consume_budget().await;
            return Ok(result);
        }
        let (_, result) = self.run_some(&mut VecDeque::from([item]), work).await?.remove(0);
        Ok(result)
    }

    /// Runs [`conversion::check_records`], on a worker thread if the batch has to be decompressed.
    pub async fn check_records(
        &self,
        header: Header,
        batch: Bytes,
        needs_keys: bool,
    ) -> Result<Result<Bytes, BatchError>, TopicError> {
        let check = move |batch: &Bytes, expansion: &mut Expansion| {
            conversion::check_records(&header, batch.clone(), needs_keys, expansion)
        };
        self.run(batch, check).await
    }
}

/// Processes items until the turn's byte limit is reached. Stops before an item that needs a higher
/// decompression limit.
fn work_through<I, T>(
    items: &mut VecDeque<I>,
    size: Size,
    work: impl Fn(&I, &mut Expansion) -> T,
) -> Vec<(I, T)> {
    let mut done = Vec::new();
    let mut used = 0;
    while used < TURN_BYTES
        && let Some(item) = items.pop_front()
    {
        let mut expansion = size.expansion();
        let result = work(&item, &mut expansion);
        if expansion.needs_retry() {
            items.push_front(item);
            break;
        }
        done.push((item, result));
        if size == Size::Large {
            break;
        }
        used += expansion.used();
    }
    done
}
