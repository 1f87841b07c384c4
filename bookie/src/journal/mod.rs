//! Write-ahead log: persists records in order, and replays them on start.
//! The engine queues records and replays them; the flush thread frees segments that a checkpoint covers.
//! It must never know of connections, caches or what a record means beyond its bytes.

mod active;
mod damage;
pub(crate) mod device;
#[cfg(test)]
mod fault_tests;
mod files;
#[cfg(test)]
mod measure;
mod preallocation;
#[cfg(test)]
mod preallocation_tests;
mod queue;
pub(crate) mod reader;
pub(crate) mod record;
mod replay;
mod runner;
pub(crate) mod segment;
#[cfg(test)]
mod space_tests;
mod sync_time;
#[cfg(test)]
mod tests;
pub(crate) mod walk;
mod writer;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use magnetar_common::storage::{Storage, is_full};
use parking_lot::Mutex;

#[cfg(test)]
pub(crate) use self::damage::Damage;
pub(crate) use self::device::DeviceOptions;
pub use self::device::JournalDevice;
use self::preallocation::Preallocation;
pub(crate) use self::queue::Submission;
pub use self::replay::ReplayError;
pub(crate) use self::replay::{ReplayFrom, Replayed, replay};
use self::runner::Runner;
use self::writer::Writer;
use crate::identity::InstanceId;
use crate::metrics::Metrics;

/// A journal that is open.
pub(crate) struct Journal<T> {
    /// What is to be written, and how far that has come.
    pub(crate) queue: Arc<queue::Queue<T>>,
    /// The segments, and the space that is kept for them.
    pub(crate) files: Arc<files::Files>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Instead of the threads, where the caller steps the journal.
    stepped: Option<Mutex<Runner<T>>>,
}

/// How a journal is written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) segment_bytes: u64,
    pub(crate) device: DeviceOptions,
    /// Without threads: only [`Journal::step`] makes records durable.
    pub(crate) stepped: bool,
}

/// Gets the tokens of a durable batch, in submission order, on the journal thread: must not block.
pub(crate) type Complete<T> = Box<dyn FnMut(&mut Vec<T>) + Send>;

/// Called once when a write or sync failed; nothing completes afterwards.
pub(crate) type Failed = Box<dyn FnOnce(io::Error) + Send>;

/// What the journal thread calls.
pub(crate) struct Hooks<T> {
    pub(crate) complete: Complete<T>,
    pub(crate) failed: Failed,
    /// Where batches are counted.
    pub(crate) metrics: Arc<Metrics>,
}

impl<T: Send + 'static> Journal<T> {
    /// Goes on behind what [`replay`] found, in a new segment. On a full disk the first record waits for space, or, of a
    /// stepped journal, the start fails. Blocks.
    pub(crate) fn start(
        storage: Arc<dyn Storage>,
        dir: &Path,
        instance: InstanceId,
        options: Options,
        replayed: Replayed,
        hooks: Hooks<T>,
    ) -> io::Result<Self> {
        let device = match device::open(&*storage, dir, options.device) {
            Err(error) if is_full(&error) => {
                tracing::warn!(%error, "no space to try direct writes in: writing the journal through the page cache until the next start");
                let device = JournalDevice::Buffered;
                device::open(&*storage, dir, DeviceOptions { device, ..options.device })?
            }
            opened => opened?,
        };
        let queue = Arc::new(queue::Queue::new(replayed.next_sequence));
        let (next_segment, unused) = (replayed.last_segment + 1, replayed.unused);
        let files =
            Arc::new(files::Files::new(storage, dir, device.is_direct(), options.segment_bytes, replayed));
        let preallocation = Arc::new(Preallocation::new(files.clone(), !options.stepped));
        let mut writer = Writer::new(
            queue.clone(),
            files.clone(),
            preallocation.clone(),
            device,
            instance,
            next_segment,
            hooks.metrics.clone(),
        );
        let begun = match writer.begin_segment() {
            Err(error) if is_full(&error) => {
                files.give_back_unused(unused).and_then(|()| writer.begin_segment())
            }
            begun => begun,
        };
        match begun {
            Err(error) if !options.stepped && is_full(&error) => {
                tracing::error!(%error, "the bookie only reads until then");
            }
            begun => begun?,
        }
        let mut journal =
            Journal { queue: queue.clone(), files: files.clone(), threads: Mutex::default(), stepped: None };
        if options.stepped {
            journal.stepped = Some(Mutex::new(Runner::new(writer, queue, hooks)));
            return Ok(journal);
        }
        writer.wait_for_space();
        files.keep_short_spare()?;
        let runner = Runner::new(writer, queue, hooks);
        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new().name(name.into()).spawn(run)
        };
        let threads = [
            spawn("bookie-segments", Box::new(move || preallocation.run()))?,
            spawn("bookie-journal", Box::new(move || runner.run()))?,
        ];
        journal.threads = Mutex::new(threads.into());
        Ok(journal)
    }

    /// Makes durable what is queued now, at most a batch, and completes its tokens; false when nothing is queued, after
    /// a failure, and when a thread does it. Blocks.
    pub(crate) fn step(&self) -> bool {
        let stepped = self.stepped.as_ref();
        stepped.is_some_and(|runner| runner.lock().step())
    }

    /// Writes what is queued, ends the threads and waits for them. Blocks. Idempotent.
    pub(crate) fn stop(&self) {
        self.queue.stop();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            // A panic of the thread has been reported by the panic hook; there is nothing left to save here.
            let _ = thread.join();
        }
    }
}

impl<T> Drop for Journal<T> {
    fn drop(&mut self) {
        self.queue.stop();
    }
}
