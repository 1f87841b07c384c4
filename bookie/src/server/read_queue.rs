//! Queues the reads that must wait for the disk or for a fence to become durable. Each connection has its own
//! queue, so that a slow disk read delays neither that connection's adds and cached reads nor other
//! connections.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use magnetar_common::runtime::spawn_blocking;
use tokio::sync::Notify;

use super::Shared;
use super::admission::charge_for;
use super::outbound::Outbound;
use super::reply::{ReadOp, Reply, read_from_disk};
use crate::metrics::RequestKind;

/// Maximum number of reads in one connection's queue. When the queue is full, the server stops reading from
/// that connection.
const WAITING_MAX: usize = 4096;

/// Maximum response bytes produced by one blocking job. The connection's backpressure is checked between
/// jobs.
const JOB_BYTES: usize = 1 << 20;

/// Maximum number of concurrent disk jobs across all connections. This is enough for one NVMe device and
/// needs few blocking threads.
pub(super) const DISK_JOBS_MAX: usize = 8;

/// A queued read, with the category under which it is counted in the metrics.
pub(crate) struct QueuedRead {
    pub(super) read: ReadOp,
    pub(super) kind: RequestKind,
    /// The time at which the request was received.
    pub(super) since: Duration,
}

#[derive(Default)]
pub(super) struct ReadQueue {
    waiting: Mutex<VecDeque<QueuedRead>>,
    added: Notify,
    taken: Notify,
}

impl ReadQueue {
    /// Queues reads and wakes the task that executes them.
    pub(super) fn push(&self, reads: impl IntoIterator<Item = QueuedRead>) {
        self.waiting.lock().expect("the read queue lock is not poisoned").extend(reads);
        self.added.notify_one();
    }

    fn len(&self) -> usize {
        self.waiting.lock().expect("the read queue lock is not poisoned").len()
    }

    /// Waits until the queue has capacity or the connection is closed.
    pub(super) async fn not_full(&self, outbound: &Outbound) {
        while self.len() >= WAITING_MAX && !outbound.is_closed() {
            self.taken.notified().await;
        }
    }

    /// Wakes the waiting tasks so that they notice that the connection is closed.
    pub(super) fn close(&self) {
        self.added.notify_one();
        self.taken.notify_one();
    }

    /// Executes all queued reads on the calling thread and queues their responses. Blocks on disk I/O.
    pub(super) fn run_blocking(&self, shared: &Shared, outbound: &Outbound) {
        let mut reads =
            std::mem::take(&mut *self.waiting.lock().expect("the read queue lock is not poisoned"));
        while !reads.is_empty() {
            outbound.push(read_from_disk(shared, &mut reads, JOB_BYTES, || false), None);
        }
    }

    /// Executes queued reads and queues their responses until the connection is closed.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>, outbound: Arc<Outbound>) {
        loop {
            let mut reads =
                std::mem::take(&mut *self.waiting.lock().expect("the read queue lock is not poisoned"));
            if outbound.is_closed() {
                return;
            }
            if reads.is_empty() {
                self.added.notified().await;
                continue;
            }
            self.taken.notify_one();
            while !reads.is_empty() {
                outbound.drained().await;
                let Some(rest) = job(&shared, &outbound, reads).await else { return };
                outbound.wake();
                reads = rest;
            }
        }
    }
}

/// Executes some of `reads` on a blocking thread and returns the rest. Returns `None` if the runtime is
/// shutting down.
async fn job(
    shared: &Arc<Shared>,
    outbound: &Arc<Outbound>,
    mut reads: VecDeque<QueuedRead>,
) -> Option<VecDeque<QueuedRead>> {
    // No job waits while it holds a part of the budget, because two such jobs could wait for each other.
    let _permit = shared.disk_jobs.acquire().await.ok()?;
    let mut ticket = shared.reply_bytes.acquire(JOB_BYTES).await;
    let job = {
        let shared = shared.clone();
        let outbound = outbound.clone();
        spawn_blocking(move || {
            let replies = read_from_disk(&shared, &mut reads, JOB_BYTES, || outbound.is_closed());
            if outbound.is_closed() {
                reads.clear();
            }
            (reads, replies)
        })
    };
    let (reads, replies) = job.await.ok()?;
    let bytes = charge_for(replies.iter().map(Reply::body_bytes).sum(), &shared.reply_bytes);
    if bytes > JOB_BYTES {
        // The last response exceeded the budget acquired in advance, so acquire the whole. Only a few
        // connections can wait here, because each holds a disk job permit.
        drop(ticket);
        ticket = shared.reply_bytes.acquire(bytes).await;
    }
    ticket.keep(bytes);
    outbound.push(replies, Some(ticket));
    Some(reads)
}
