//! Measures bookie latency for [`SlowBookies`](crate::protocol::slow_bookies::SlowBookies), probes
//! quarantined bookies, and notifies the writers of changes.
//!
//! A probe is an add, because only an add shows the latency of the journal disk. Probes use a ledger id that
//! has no metadata, so no reader sees them and the bookies garbage-collect them.

use crate::connection::{Add, AddReply};
use crate::ids::LedgerIdAllocator;
use crate::pool::Pool;
use crate::protocol::slow_bookies::Verdict;
use crate::protocol::writer::AddOutcome;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::channel::mpsc;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest, DigestType};
use magnetar_proto_bookkeeper::v2::{self, Flags};
use magnetar_proto_bookkeeper::{BookieId, master_key};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;

/// Length of the window over which each bookie's latency is measured before the bookies are compared.
const WINDOW: Duration = Duration::from_millis(250);
/// Number of windows between repeated notifications to the writers while a bookie is quarantined. They are
/// repeated because replacements are rate-limited, so not every ledger can replace the bookie at once.
const RENOTIFY_WINDOWS: u32 = 4;
/// Payload size of a latency probe, which is enough to make the bookie write a journal page.
const PROBE_BYTES: usize = 64;

/// Spawns the task that monitors bookie latency until the pool is dropped. The task sleeps while no entries
/// are sent and no bookie is quarantined.
pub(crate) fn spawn_latency_monitor(pool: &Pool, probes: Arc<Probes>) {
    let clock = pool.context().env.clock.clone();
    let (weak, wake) = pool.downgrade();
    tokio::spawn(async move {
        let mut windows: u32 = 0;
        loop {
            let Some(pool) = weak.upgrade() else { return };
            let idle = !pool.take_activity() && !pool.slow().any_quarantined();
            drop(pool);
            if idle {
                wake.notified().await;
            }
            clock.sleep(WINDOW).await;
            let Some(pool) = weak.upgrade() else { return };
            windows = windows.wrapping_add(1);
            evaluate_window(&pool, &probes, windows.is_multiple_of(RENOTIFY_WINDOWS));
        }
    });
}

fn evaluate_window(pool: &Pool, probes: &Arc<Probes>, renotify: bool) {
    let now = pool.context().env.clock.now();
    let latencies = pool.take_latencies();
    let bookies = pool.context().directory.now();
    let registered: Vec<BookieId> =
        bookies.writable().chain(bookies.read_only()).map(|(id, _)| id.clone()).collect();
    let mut slow = pool.slow();
    slow.on_window(now, &latencies, &registered);
    let mut notify = renotify && slow.any_quarantined();
    while let Some(verdict) = slow.poll(now) {
        match verdict {
            Verdict::Quarantined { bookie, latency, peers } => {
                tracing::warn!(%bookie, ?latency, ?peers, "a bookie is much slower than its peers; quarantining it and replacing it in open \
                     ledgers where possible");
                notify = true;
            }
            Verdict::Readmitted(bookie) => {
                tracing::info!(%bookie, "a quarantined bookie is as fast as its peers again; using it for new ensembles");
                notify = true;
            }
            Verdict::Probe(bookie) => {
                let pool = pool.clone();
                let probes = probes.clone();
                tokio::spawn(async move {
                    let latency = probes.probe(&pool, &bookie).await;
                    let now = pool.context().env.clock.now();
                    pool.slow().on_probe(now, &bookie, latency);
                });
            }
        }
    }
    drop(slow);
    if notify {
        pool.notify_slow_change();
    }
}

pub(crate) struct Probes {
    ids: Arc<LedgerIdAllocator>,
    /// The ledger id that probes are written to. It is allocated by the first probe.
    ledger: OnceCell<LedgerId>,
    next: AtomicU64,
}

impl Probes {
    pub(crate) fn new(ids: Arc<LedgerIdAllocator>) -> Probes {
        Probes { ids, ledger: OnceCell::new(), next: AtomicU64::new(0) }
    }

    /// Sends one add to the bookie and returns its latency. Returns `None` if the add fails or no ledger id
    /// can be allocated for it.
    pub(crate) async fn probe(&self, pool: &Pool, bookie: &BookieId) -> Option<Duration> {
        let ledger = match self.ledger().await {
            Ok(ledger) => ledger,
            Err(error) => {
                tracing::debug!(%bookie, %error, "could not allocate a ledger id for the latency probe; the probe counts as failed");
                return None;
            }
        };
        let entry = EntryId(self.next.fetch_add(1, Ordering::Relaxed));
        let payload = Bytes::from_static(&[0; PROBE_BYTES]);
        let header = BodyHeader { ledger_id: ledger, entry_id: entry, last_add_confirmed: None, length: 0 };
        let sealed = Digest::new(DigestType::Crc32c, b"").seal(&header, &payload);
        let mut head = BytesMut::new();
        v2::encode_add_header(&master_key(b""), Flags::NONE, sealed.as_ref(), payload.len(), &mut head);
        let (to, mut done) = mpsc::unbounded();
        let reply = AddReply::new(to, 0, 0, entry, payload.len());
        let clock = &pool.context().env.clock;
        let sent = clock.now();
        pool.get(bookie, ledger).add(Add { ledger, entry, head: head.freeze(), payload, reply });
        let stored = done.next().await.is_some_and(|done| done.outcome == AddOutcome::Stored);
        stored.then(|| clock.now().saturating_sub(sent))
    }

    async fn ledger(&self) -> Result<LedgerId, MetadataError> {
        self.ledger.get_or_try_init(|| self.ids.allocate()).await.copied()
    }
}
