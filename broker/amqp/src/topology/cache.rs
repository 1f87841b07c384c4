//! Keeps this broker's copy of all records up to date.
//!
//! One task reads the records, so an older read never replaces a newer one. It reads what the store's watch reports, and
//! what [`Topology::refresh`] asks for. The broker that changes a record has every broker refresh it before it answers,
//! because programs bind on one connection and then publish on another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use magnetar_broker_core::namespace::ROUTING;
use magnetar_common::metadata::{Expect, MetadataError, Value, Version, WatchEvent};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};

use super::records::{Destination, Exchange, Home, Queue, Record, exchange_key, namespace_of_key};
use super::routing::VirtualHost;
use crate::Amqp;
use crate::exception::{Code, Exception};

const PAGE_RECORDS: usize = 16;
const CONCURRENT_READS_MAX: usize = 32;
/// Delay before a failed read is retried. The broker routes with its current copy in the meantime.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Reply = oneshot::Sender<Result<(), MetadataError>>;

#[derive(Default)]
pub(crate) struct Topology {
    index: RwLock<Index>,
    /// The refreshes that are waiting. Each connection and each tunnel has a bounded number of them.
    requests: Mutex<Vec<(String, Reply)>>,
    requested: Notify,
    /// Given once all records have been read for the first time.
    pub(crate) loaded: Signal,
}

#[derive(Default)]
struct Index {
    hosts: BTreeMap<NamespaceName, VirtualHost>,
    records: BTreeMap<String, Known>,
}

struct Known {
    version: Version,
    bytes: usize,
    name: Destination,
}

impl Topology {
    /// Runs `read` on a virtual host. Any namespace has one, with at least the predeclared exchanges.
    pub(crate) fn read<T>(&self, namespace: &NamespaceName, read: impl FnOnce(&VirtualHost) -> T) -> T {
        static EMPTY: LazyLock<VirtualHost> = LazyLock::new(VirtualHost::default);
        read(self.index.read().hosts.get(namespace).unwrap_or(&EMPTY))
    }

    pub(crate) fn queue(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<Queue>> {
        self.read(namespace, |host| host.queues.get(name).cloned())
    }

    pub(crate) fn exchange(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<Exchange>> {
        self.read(namespace, |host| host.exchanges.get(name).cloned())
    }

    /// Returns the current form of a queue, unless it was deleted.
    pub(crate) fn current(&self, queue: &Queue) -> Option<Arc<Queue>> {
        self.queue(queue.namespace(), queue.name()).filter(|current| current.id() == queue.id())
    }

    /// Returns the queues of all virtual hosts that pass a test.
    pub(crate) fn queues_where(&self, is_wanted: impl Fn(&Queue) -> bool) -> Vec<Arc<Queue>> {
        let index = self.index.read();
        index
            .hosts
            .values()
            .flat_map(|host| host.queues.values())
            .filter(|queue| is_wanted(queue))
            .cloned()
            .collect()
    }

    /// Returns the namespaces that have records.
    pub(crate) fn namespaces(&self) -> Vec<NamespaceName> {
        self.index.read().hosts.keys().cloned().collect()
    }

    /// Reads a record again. On success, the copy has every change that was complete before the call.
    pub(crate) async fn refresh(&self, key: String) -> Result<(), Exception> {
        let (reply, result) = oneshot::channel();
        self.requests.lock().push((key, reply));
        self.requested.notify_one();
        Ok(result.await.map_err(|_| Code::InternalError.because("the broker is shutting down"))??)
    }

    /// Follows the records until the store closes.
    pub(crate) async fn follow(&self, amqp: &Amqp) {
        let mut watch = amqp.service.metadata.watch(&format!("{ROUTING}/"));
        let mut is_all_stale = true;
        let mut stale = BTreeSet::new();
        loop {
            let mut event = None;
            if !is_all_stale && stale.is_empty() {
                tokio::select! {
                    biased;
                    () = self.requested.notified() => {}
                    next = watch.next() => if next.is_some() { event = next } else { return },
                }
            }
            for event in event.into_iter().chain(std::iter::from_fn(|| watch.next().now_or_never().flatten()))
            {
                match event {
                    WatchEvent::Changed { key, version, .. } if self.version_of(&key) >= Some(version) => {}
                    WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key } => _ = stale.insert(key),
                    WatchEvent::Resync => is_all_stale = true,
                }
            }
            let (keys, replies): (Vec<String>, Vec<Reply>) =
                std::mem::take(&mut *self.requests.lock()).into_iter().unzip();
            stale.extend(keys);
            let result =
                if is_all_stale { self.read_all(amqp).await } else { self.read_keys(amqp, &stale).await };
            replies.into_iter().for_each(|reply| drop(reply.send(result.clone())));
            match result {
                Ok(()) => (is_all_stale, stale) = (false, BTreeSet::new()),
                Err(error) => {
                    tracing::warn!(%error, "could not read the AMQP exchanges and queues; retrying");
                    amqp.service.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    fn version_of(&self, key: &str) -> Option<Version> {
        self.index.read().records.get(key).map(|known| known.version)
    }

    async fn read_keys(&self, amqp: &Amqp, keys: &BTreeSet<String>) -> Result<(), MetadataError> {
        let read = |key: String| async move {
            let found = amqp.service.metadata.get(&key).await?;
            self.apply(amqp, &key, found);
            Ok(())
        };
        stream::iter(keys.clone()).map(read).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await
    }

    async fn read_all(&self, amqp: &Amqp) -> Result<(), MetadataError> {
        let metadata = &amqp.service.metadata;
        let mut missing = BTreeSet::from_iter(self.index.read().records.keys().cloned());
        let prefix = format!("{ROUTING}/");
        let mut last = None;
        loop {
            let page = metadata.scan(&prefix, last.as_deref(), PAGE_RECORDS).await?;
            let Some((key, _)) = page.last() else { break };
            last = Some(key.clone());
            for (key, value) in page {
                missing.remove(&key);
                self.apply(amqp, &key, Some(value));
            }
        }
        missing.iter().for_each(|key| self.apply(amqp, key, None));
        if !self.loaded.is_given() {
            // The queues in the memory of this broker's previous process are gone, although its lease may still exist.
            let here = Home::Memory(amqp.service.advertised.http_url.clone());
            for key in self.queues_where(|queue| queue.record.home == here).iter().map(|queue| queue.key()) {
                let Some(version) = self.version_of(&key) else { continue };
                match metadata.delete(&key, Expect::Version(version)).await {
                    Ok(()) | Err(MetadataError::Conflict { .. }) => {
                        self.apply(amqp, &key, metadata.get(&key).await?)
                    }
                    Err(error) => return Err(error),
                }
            }
            self.loaded.give();
        }
        Ok(())
    }

    /// Replaces the copy of one record, and ends the task of a queue that no longer exists.
    fn apply(&self, amqp: &Amqp, key: &str, found: Option<Value>) {
        let Some(namespace) = namespace_of_key(key) else { return };
        if self.version_of(key) == found.as_ref().map(|value| value.version) {
            return;
        }
        let parsed = found.as_ref().map(|value| Parsed::new(&namespace, key, &value.bytes)).transpose();
        let parsed = match parsed {
            Ok(parsed) => parsed,
            Err(reason) => {
                return tracing::error!(key, reason, "could not use an AMQP record; the broker ignores it");
            }
        };
        let mut index = self.index.write();
        let Index { hosts, records } = &mut *index;
        let host = hosts.entry(namespace.clone()).or_default();
        let mut ended = None;
        if let Some(known) = records.remove(key) {
            if let Destination::Queue(name) = &known.name {
                ended = host.queues.get(name).map(|queue| queue.id());
            }
            host.remove(&known.name);
            host.bytes -= known.bytes;
        }
        if let Some((parsed, value)) = parsed.zip(found) {
            let name = match &parsed {
                Parsed::Exchange(exchange) => Destination::Exchange(exchange.record.name.clone()),
                Parsed::Queue(queue) => Destination::Queue(queue.name().into()),
            };
            match parsed {
                Parsed::Exchange(exchange) => host.insert_exchange(exchange),
                Parsed::Queue(queue) => {
                    ended = ended.filter(|id| *id != queue.id());
                    host.insert_queue(queue);
                }
            }
            host.bytes += value.bytes.len();
            records.insert(key.to_owned(), Known { version: value.version, bytes: value.bytes.len(), name });
        }
        if host.bytes == 0 {
            hosts.remove(&namespace);
        }
        drop(index);
        if let Some(id) = ended {
            amqp.state.queues.on_deleted(&namespace, id);
        }
    }
}

enum Parsed {
    Exchange(Arc<Exchange>),
    Queue(Arc<Queue>),
}

impl Parsed {
    /// Validates a record, which may come from an imported file.
    fn new(namespace: &NamespaceName, key: &str, bytes: &[u8]) -> Result<Parsed, String> {
        let mut record: Record = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        record.bindings_mut().retain(|binding| binding.key.len() <= usize::from(u8::MAX));
        let (own_key, parsed) = match record {
            Record::Exchange(record) => (
                exchange_key(namespace, &record.name),
                Parsed::Exchange(Exchange::new(record).map_err(|error| error.reason)?),
            ),
            Record::Queue(record) => {
                let queue = Queue::new(namespace, record).map_err(|error| error.reason)?;
                (queue.key(), Parsed::Queue(queue))
            }
        };
        if own_key == key { Ok(parsed) } else { Err("its name does not fit its key".into()) }
    }
}
