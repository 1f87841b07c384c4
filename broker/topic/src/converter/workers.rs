//! The threads on which entries are decompressed, and the order in which tenants get them.
//!
//! Ordinary and very large entries have separate lanes, so that an ordinary entry never waits for a large one. A lane serves its
//! queue in order, and a tenant has only a few places in that queue. Tenants therefore take turns, however many readers each has.

use std::sync::Arc;

use magnetar_broker_message::expansion::Expansion;
use magnetar_common::memory;
use magnetar_common::runtime::in_background;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::TopicError;

/// Selects the lane of a job, and the pool of a converted entry.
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

/// Both lanes, indexed by [`Size`].
pub(super) struct Lanes([Lane; 2]);

struct Lane {
    threads: usize,
    /// One permit for each thread. All tenants share it.
    running: Arc<Semaphore>,
    /// One tenant's places in the queue of `running`, or on its threads.
    queued: Arc<Semaphore>,
}

/// Permission to run one job.
pub(super) struct Turn {
    size: Size,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Lanes {
    /// Small jobs get half of the cores. Large jobs get one thread for every 4 GiB, because each may take
    /// [`Expansion::LARGEST_BYTES`].
    pub(super) fn of_broker() -> Self {
        let small = (std::thread::available_parallelism().map_or(1, usize::from) / 2).max(2);
        let large = usize::try_from(memory::limit() >> 32).unwrap_or(small).clamp(1, small);
        Lanes([small, large].map(|threads| Lane::new(threads, Arc::new(Semaphore::new(threads)))))
    }

    /// Returns the same lanes, with places in their queues for another tenant.
    pub(super) fn for_tenant(&self) -> Self {
        Lanes(self.0.each_ref().map(|lane| Lane::new(lane.threads, Arc::clone(&lane.running))))
    }

    /// Waits for a free thread. Cancel-safe.
    pub(super) async fn turn(&self, size: Size) -> Turn {
        let lane = &self.0[size as usize];
        let queued = Arc::clone(&lane.queued).acquire_owned().await.expect("lanes are never closed");
        let running = Arc::clone(&lane.running).acquire_owned().await.expect("lanes are never closed");
        Turn { size, _permits: [running, queued] }
    }
}

impl Lane {
    /// One tenant leaves a thread to the others, if there are several.
    fn new(threads: usize, running: Arc<Semaphore>) -> Lane {
        Lane { threads, running, queued: Arc::new(Semaphore::new((threads - 1).max(1))) }
    }
}

impl Turn {
    /// Runs the job, a large one at a low priority. The turn lasts as long as the job, even if the caller is cancelled.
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
            Size::Small => tokio::task::spawn_blocking(job).await.ok(),
            Size::Large => in_background(job).await,
        };
        result.ok_or_else(|| {
            TopicError::NotReady("the thread that decompresses entries failed; try again".into())
        })
    }
}
