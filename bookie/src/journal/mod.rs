//! The write-ahead log, which persists records in order and replays them at startup. The engine queues and
//! replays the records, and the flush thread frees the segments that a checkpoint covers. The journal must
//! never know about connections, caches, or the meaning of a record beyond an entry's ids.

mod active;
#[cfg(test)]
mod async_tests;
mod damage;
pub(crate) mod device;
#[cfg(test)]
mod fault_tests;
mod files;
#[cfg(test)]
mod measure;
mod placements;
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
mod tails;
#[cfg(test)]
mod tests;
pub(crate) mod walk;
mod writer;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use magnetar_common::runtime::chained;
use magnetar_common::storage::{Storage, is_full};
use parking_lot::Mutex;

#[cfg(test)]
pub(crate) use self::damage::Damage;
pub(crate) use self::device::DeviceOptions;
pub use self::device::JournalDevice;
pub(crate) use self::placements::{ClosedSegment, Placement, Written};
use self::preallocation::Preallocation;
pub(crate) use self::queue::Submission;
pub use self::replay::ReplayError;
pub(crate) use self::replay::{Replayed, replay};
use self::runner::Runner;
pub(crate) use self::walk::ReplayFrom;
use self::writer::Writer;
use crate::identity::InstanceId;
use crate::metrics::Metrics;

/// An open journal.
pub(crate) struct Journal<T> {
    /// The records waiting to be written, and the sequence number up to which the journal is durable.
    pub(crate) queue: Arc<queue::Queue<T>>,
    /// The live segment files and the spare files reserved for future segments.
    pub(crate) files: Arc<files::Files>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    runner: Arc<Runner<T>>,
    /// Whether the caller drives the writer instead of a thread.
    is_stepped: bool,
    /// The storage that is asked for asynchronous writes, if the journal's device allows them.
    async_storage: Option<Arc<dyn Storage>>,
}

/// The segment size and I/O settings of a journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) segment_bytes: u64,
    pub(crate) device: DeviceOptions,
    /// Whether the journal runs without threads, so that only [`Journal::step`] makes records durable.
    pub(crate) stepped: bool,
}

/// A callback that receives the tokens of each durable batch, in submission order. It runs on the journal's
/// thread or in its task, and must not block.
pub(crate) type Complete<T> = Box<dyn FnMut(&mut Vec<T>) + Send>;

/// A callback that is called once if a journal write or sync fails. No token is completed afterwards.
pub(crate) type OnFailure = Box<dyn FnOnce(io::Error) + Send>;

/// The callbacks and metrics that the journal thread uses.
pub(crate) struct Hooks<T> {
    pub(crate) complete: Complete<T>,
    pub(crate) failed: OnFailure,
    /// The registry in which the journal records its metrics.
    pub(crate) metrics: Arc<Metrics>,
}

impl<T: Send + 'static> Journal<T> {
    /// Starts the journal in a new segment, continuing after the records that [`replay`] found. If the disk
    /// is full, the first record waits for space; a stepped journal fails to start instead. Blocks on disk
    /// I/O.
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
                tracing::warn!(
                    %error,
                    "could not test direct I/O because the journal disk is full; using buffered writes \
                     until the next start"
                );
                let device = JournalDevice::Buffered;
                device::open(&*storage, dir, DeviceOptions { device, ..options.device })?
            }
            opened => opened?,
        };
        let is_async = device.is_direct() && options.device.device != JournalDevice::Direct;
        let async_storage = is_async.then(|| storage.clone());
        let queue = Arc::new(queue::Queue::new(replayed.next_sequence));
        let next_segment = replayed.last_segment + 1;
        let unused = replayed.unused;
        let files =
            Arc::new(files::Files::new(storage, dir, device.is_direct(), options.segment_bytes, replayed));
        files.remove_linked_spares()?;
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
                files.free_unused_segment(unused).and_then(|()| writer.begin_segment())
            }
            begun => begun,
        };
        match begun {
            Err(error) if !options.stepped && is_full(&error) => {
                tracing::error!(%error, "journal disk is full; the bookie is read-only until space is freed");
            }
            begun => begun?,
        }
        if !options.stepped {
            writer.wait_for_space();
            files.keep_short_spare()?;
        } else if let Some(Ok((device, _))) = async_storage.as_ref().map(|storage| storage.async_writer()) {
            writer.enable_async_writes(device);
        }
        let runner = Arc::new(Runner::new(writer, queue.clone(), hooks));
        let mut journal = Journal {
            queue,
            files,
            threads: Mutex::default(),
            runner: runner.clone(),
            is_stepped: options.stepped,
            async_storage,
        };
        if options.stepped {
            return Ok(journal);
        }
        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new().name(name.into()).spawn(run)
        };
        let threads = [
            spawn("bookie-segments", Box::new(move || preallocation.run()))?,
            spawn("bookie-journal", Box::new(move || runner.run_thread()))?,
        ];
        journal.threads = Mutex::new(threads.into());
        Ok(journal)
    }

    /// Starts the task that writes small batches asynchronously, if the device and the kernel allow it. The task ends
    /// with the journal. Needs a tokio runtime, and blocks while the journal thread is writing.
    pub(crate) fn start_task(&self) {
        let Some(storage) = self.async_storage.as_ref().filter(|_| !self.is_stepped) else { return };
        match storage.async_writer() {
            Ok((device, completions)) => {
                let runner = self.runner.clone();
                runner.enable_async_writes(device);
                tokio::spawn(chained(async move { runner.run_task(completions).await }));
            }
            Err(error) => {
                tracing::info!(%error, "asynchronous I/O is not available; a thread writes all of the journal");
            }
        }
    }

    /// Writes and syncs some queued records, and completes their tokens. Returns false if
    /// nothing is queued, the journal has failed, or the journal has its own thread. Blocks on disk I/O.
    pub(crate) fn step(&self) -> bool {
        self.is_stepped && self.runner.step()
    }

    /// Writes the queued records, stops the journal's threads and waits for them to exit. Idempotent.
    pub(crate) fn stop(&self) {
        self.queue.stop();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            // If the thread panicked, the panic hook has already reported it, and nothing can be recovered
            // here.
            let _ = thread.join();
        }
    }
}

impl<T> Drop for Journal<T> {
    fn drop(&mut self) {
        self.queue.stop();
    }
}
