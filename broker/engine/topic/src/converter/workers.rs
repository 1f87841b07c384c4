//! Schedules the threads that decompress entries fairly among tenants.
//!
//! Ordinary and very large entries have separate lanes, so that an ordinary entry never waits for a large
//! one. A lane serves its queue in order, and a tenant has only a few slots in that queue. Tenants therefore
//! take turns, however many readers each has.

use std::sync::Arc;

use magnetar_broker_message::expansion::Expansion;
use magnetar_common::runtime::{in_background, spawn_blocking};
use magnetar_common::{memory, usage};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::TopicError;

/// The size class that selects the lane of a job and the memory pool of a converted entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Large,
}

impl Size {
    pub(super) fn expansion(self) -> Expansion {
        match self {
            Size::Small => Expansion::new(Expansion::SMALL_BYTES),
            Size::Large => Expansion::largest(),
        }
    }
}

/// The worker lanes for ordinary and for large entries, indexed by [`Size`].
pub(super) struct Lanes([Lane; 2]);

struct Lane {
    threads: usize,
    /// Semaphore with one permit per worker thread, shared by all tenants.
    running: Arc<Semaphore>,
    /// Semaphore that limits how many of one tenant's jobs may be running or queued for `running`.
    queued: Arc<Semaphore>,
}

/// A permit to run one job on a worker thread.
pub(super) struct Turn {
    size: Size,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Lanes {
    /// Creates the broker's lanes. Small jobs get half of the cores. Large jobs get one thread per 4 GiB of
    /// memory, because each may use [`Expansion::LARGEST_BYTES`].
    pub(super) fn of_broker() -> Self {
        let small = (usage::cores() / 2).max(2);
        let large = usize::try_from(memory::limit() >> 32).unwrap_or(small).clamp(1, small);
        Lanes([small, large].map(|threads| Lane::new(threads, Arc::new(Semaphore::new(threads)))))
    }

    /// Returns lanes for another tenant, which share the threads but have their own queue slots.
    pub(super) fn for_tenant(&self) -> Self {
        Lanes(self.0.each_ref().map(|lane| Lane::new(lane.threads, Arc::clone(&lane.running))))
    }

    /// Waits for a free thread. Cancel-safe.
    pub(super) async fn turn(&self, size: Size) -> Turn {
        let lane = &self.0[size as usize];
        let queued =
            Arc::clone(&lane.queued).acquire_owned().await.expect("the lane semaphores are never closed");
        let running =
            Arc::clone(&lane.running).acquire_owned().await.expect("the lane semaphores are never closed");
        Turn { size, _permits: [running, queued] }
    }
}

impl Lane {
    /// Creates one tenant's view of a lane. If the lane has several threads, the tenant may use all but one.
    fn new(threads: usize, running: Arc<Semaphore>) -> Lane {
        Lane { threads, running, queued: Arc::new(Semaphore::new((threads - 1).max(1))) }
    }
}

impl Turn {
    /// Runs the job on a worker thread, at low priority if it is large. The permit is held until the job
    /// ends, even if the caller is cancelled.
    pub(super) async fn run<T: Send + 'static>(
        self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, TopicError> {
        let size = self.size;
        let job = move || {
            let _turn = self;
            job()
        };
        let result = match size {
            Size::Small => spawn_blocking(job).await.ok(),
            Size::Large => in_background(job).await,
        };
        result.ok_or_else(|| {
            TopicError::NotReady(
                "the worker thread that decompresses entries failed; retry the request".into(),
            )
        })
    }
}
