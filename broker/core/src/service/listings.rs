//! Lists of a namespace's topics, within bounds: a request of a few bytes can ask for megabytes.
//!
//! The lists of one tenant are made in turns, at a lower priority than messages, and a long one is followed by a rest. Requests
//! that waited together share one reading of the records. No tenant waits for another.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::memory;
use magnetar_common::runtime::in_background;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;

use super::BrokerService;
use crate::namespace::{NamespaceStore, StoreError};

/// For a turn: less than clients wait for an answer.
const PATIENCE: Duration = Duration::from_secs(25);
/// From so many topics on a list is followed by a rest.
const LONG: u32 = 1_000;
/// The rest for each topic: some twenty times what it takes to write its name.
const REST: Duration = Duration::from_micros(2);
/// Reading a name from the records takes so many times as long.
const READING: u32 = 8;
/// Of the lists that one tenant's clients have not taken yet.
const UNREAD_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ListError {
    #[error("too many clients of this tenant list topics at once; try again, and list less often")]
    Busy,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The tenants that have a list under way.
#[derive(Default)]
pub(super) struct Listings(Mutex<HashMap<String, Weak<Tenant>>>);

struct Tenant {
    /// Locked for a turn.
    last: Arc<tokio::sync::Mutex<Option<Reading>>>,
    /// Readings begun.
    readings: AtomicU64,
    unread: ByteBudget,
}

struct Reading {
    number: u64,
    namespace: NamespaceName,
    topics: Vec<TopicName>,
}

/// Counts against its tenant until it has left.
struct Answer {
    bytes: Vec<u8>,
    _ticket: Ticket,
    _tenant: Arc<Tenant>,
}

impl AsRef<[u8]> for Answer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BrokerService {
    /// What `encode` makes of the namespace's persistent topics, sorted, as they were at some moment after this call. Cancel-safe.
    pub async fn list_topics(
        &self,
        namespace: &NamespaceName,
        encode: impl FnOnce(&[TopicName]) -> Vec<u8> + Send + 'static,
    ) -> Result<Bytes, ListError> {
        let tenant = self.listings.of(namespace.tenant());
        let (fresh_from, mut too_late) = (tenant.readings.load(Ordering::SeqCst), self.clock.sleep(PATIENCE));
        let mut last = tokio::select! {
            biased;
            last = Arc::clone(&tenant.last).lock_owned() => last,
            () = &mut too_late => return Err(ListError::Busy),
        };
        let (store, clock, namespace) = (self.store.clone(), Arc::clone(&self.clock), namespace.clone());
        let (answer, answered) = tokio::sync::oneshot::channel();
        // The turn and its rest go on when the caller leaves, or leaving would be a way around them.
        tokio::spawn(async move {
            let (before, counting) = (last.take(), Arc::clone(&tenant));
            let reading = tokio::task::spawn_blocking(move || {
                match before.filter(|last| last.number >= fresh_from && last.namespace == namespace) {
                    Some(reading) => Ok((reading, 1)),
                    None => counting.read(&store, namespace).map(|reading| (reading, READING)),
                }
            });
            let (reading, weight) = match reading.await {
                Ok(Ok(read)) => read,
                Ok(Err(error)) => return drop(answer.send(Err(error.into()))),
                Err(_) => return,
            };
            let Some((bytes, reading)) = in_background(move || (encode(&reading.topics), reading)).await
            else {
                return;
            };
            let count = u32::try_from(reading.topics.len()).unwrap_or(u32::MAX);
            *last = Some(reading);
            let _ = answer.send(tokio::select! {
                biased;
                _ticket = tenant.unread.acquire(bytes.capacity()) => {
                    Ok(Bytes::from_owner(Answer { bytes, _ticket, _tenant: Arc::clone(&tenant) }))
                }
                () = too_late => Err(ListError::Busy),
            });
            if count >= LONG {
                clock.sleep(REST * count * weight).await;
            }
        });
        answered.await.unwrap_or(Err(ListError::Busy))
    }
}

impl Listings {
    fn of(&self, name: &str) -> Arc<Tenant> {
        let mut tenants = self.0.lock();
        tenants.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let unread = ByteBudget::new(memory::fitting(UNREAD_BYTES_MAX));
            let tenant = Arc::new(Tenant { last: Arc::default(), readings: AtomicU64::new(0), unread });
            tenants.retain(|_, tenant| tenant.strong_count() > 0);
            tenants.insert(name.to_owned(), Arc::downgrade(&tenant));
            tenant
        })
    }
}

impl Tenant {
    /// Blocks: most of it is parsing and sorting names.
    fn read(&self, store: &NamespaceStore, namespace: NamespaceName) -> Result<Reading, StoreError> {
        let number = self.readings.fetch_add(1, Ordering::SeqCst);
        let topics = tokio::runtime::Handle::current().block_on(store.topics(&namespace))?;
        Ok(Reading { number, namespace, topics })
    }
}
