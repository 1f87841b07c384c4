//! Bounds the cost of listing a namespace's topics, because a request of a few bytes can produce megabytes.
//!
//! Each tenant's listings run one at a time, at a lower priority than messages, and a long listing is
//! followed by a pause. Requests that waited together share one read of the records. Tenants never wait for
//! each other.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::clock::SharedClock;
use magnetar_common::memory;
use magnetar_common::runtime::{in_background, spawn_blocking};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::namespace::{NamespaceStore, StoreError};

/// Maximum time that a listing waits in its tenant's queue. It is shorter than the clients' request timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(25);
/// Minimum number of topics for a listing to be followed by a pause.
const THROTTLED_TOPICS_MIN: u32 = 1_000;
/// The pause per listed topic, which is about twenty times the cost of encoding its name.
const PAUSE_PER_TOPIC: Duration = Duration::from_micros(2);
/// The factor by which the pause grows if the names were read from the metadata store rather than reused.
const READ_COST_FACTOR: u32 = 8;
/// Maximum total size of the responses that one tenant's clients have not read yet. It is a limit of its own,
/// so that unread listings cannot use up the tenant's account and stop its consumers.
const UNREAD_BYTES_MAX: usize = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ListError {
    #[error(
        "too many topic listings are in progress for this tenant; retry later, and list topics less often"
    )]
    Busy,
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub struct Listings {
    store: NamespaceStore,
    clock: SharedClock,
    /// The state of each tenant that has a listing in progress.
    tenants: Mutex<HashMap<String, Weak<Tenant>>>,
}

struct Tenant {
    /// The tenant's latest read of a topic list. The lock serializes the tenant's listings.
    last: Arc<tokio::sync::Mutex<Option<TopicSnapshot>>>,
    /// Number of metadata reads that have started.
    readings: AtomicU64,
    unread: ByteBudget,
}

struct TopicSnapshot {
    number: u64,
    namespace: NamespaceName,
    topics: Vec<TopicName>,
}

/// An encoded topic list, which counts against its tenant's budget until it has been sent.
struct EncodedList {
    bytes: Vec<u8>,
    _ticket: Ticket,
    _tenant: Arc<Tenant>,
}

impl AsRef<[u8]> for EncodedList {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Listings {
    pub fn new(store: NamespaceStore, clock: SharedClock) -> Self {
        Listings { store, clock, tenants: Mutex::default() }
    }

    /// Returns the result of applying `encode` to the namespace's sorted persistent topics. The list is read
    /// after this call starts, so it is never stale. Cancel-safe.
    pub async fn list_topics(
        &self,
        namespace: &NamespaceName,
        encode: impl FnOnce(&[TopicName]) -> Vec<u8> + Send + 'static,
    ) -> Result<Bytes, ListError> {
        let tenant = self.of(namespace.tenant());
        let fresh_from = tenant.readings.load(Ordering::SeqCst);
        let mut too_late = self.clock.sleep(QUEUE_TIMEOUT);
        let mut last = tokio::select! {
            biased;
            last = Arc::clone(&tenant.last).lock_owned() => last,
            () = &mut too_late => return Err(ListError::Busy),
        };
        let store = self.store.clone();
        let clock = Arc::clone(&self.clock);
        let namespace = namespace.clone();
        let (answer, answered) = tokio::sync::oneshot::channel();
        // The listing and its pause run in their own task, so that a client cannot bypass the throttling by
        // disconnecting.
        tokio::spawn(async move {
            let before = last.take();
            let counting = Arc::clone(&tenant);
            let reading = poll_in_jobs(async move {
                match before.filter(|last| last.number >= fresh_from && last.namespace == namespace) {
                    Some(reading) => Ok((reading, 1)),
                    None => counting.read(&store, namespace).await.map(|reading| (reading, READ_COST_FACTOR)),
                }
            });
            let (reading, weight) = match reading.await {
                Some(Ok(read)) => read,
                Some(Err(error)) => return drop(answer.send(Err(error.into()))),
                None => return,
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
                    Ok(Bytes::from_owner(EncodedList { bytes, _ticket, _tenant: Arc::clone(&tenant) }))
                }
                () = too_late => Err(ListError::Busy),
            });
            if count >= THROTTLED_TOPICS_MIN {
                clock.sleep(PAUSE_PER_TOPIC * count * weight).await;
            }
        });
        answered.await.unwrap_or(Err(ListError::Busy))
    }

    fn of(&self, name: &str) -> Arc<Tenant> {
        let mut tenants = self.tenants.lock();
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
    /// Reads a namespace's topic list. Parsing and sorting the names can keep the thread busy for long.
    async fn read(
        &self,
        store: &NamespaceStore,
        namespace: NamespaceName,
    ) -> Result<TopicSnapshot, StoreError> {
        let number = self.readings.fetch_add(1, Ordering::SeqCst);
        let topics = store.many_topics(&namespace).await?;
        Ok(TopicSnapshot { number, namespace, topics })
    }
}

/// Runs a future whose polls are too slow for the runtime's threads. Each poll is a blocking job, so no thread is
/// held while the future waits. Returns `None` if the runtime is shutting down.
async fn poll_in_jobs<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> Option<T> {
    struct Wakeup(Notify);
    impl Wake for Wakeup {
        fn wake(self: Arc<Self>) {
            self.0.notify_one();
        }
    }

    let wakeup = Arc::new(Wakeup(Notify::new()));
    let mut future = Box::pin(future);
    loop {
        let waker = Waker::from(Arc::clone(&wakeup));
        let job = spawn_blocking(move || (future.as_mut().poll(&mut Context::from_waker(&waker)), future));
        match job.await.ok()? {
            (Poll::Ready(output), _) => return Some(output),
            (Poll::Pending, pending) => future = pending,
        }
        wakeup.0.notified().await;
    }
}
