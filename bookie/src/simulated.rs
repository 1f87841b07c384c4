//! Bookies without threads, for simulations. The journal is synced and the write cache is flushed only when the caller
//! asks for it. This module is not part of the crate's stable interface.
//!
//! [`SteppedBookie`] is only the storage engine and the request handlers. [`ThreadlessBookie`] is a complete bookie.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use magnetar_common::Environment;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::random::Random;
use magnetar_common::storage::Storage;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::v2::{Request, Response, encode_request};

use crate::bookie::{Bookie, StartError};
use crate::config::Config;
use crate::cookie;
use crate::engine::{Disk, Engine, Limits, Lookup};
use crate::identity::{self, FoundIdentity, Identity, InstanceId, Locks};
use crate::journal::DeviceOptions;
use crate::metrics::Metrics;
use crate::server::{Call, SteppedServer, complete};
use crate::shards::layout::{self, ShardDirs};

/// Path of the journal directory in the simulated bookie's storage.
pub(crate) const JOURNAL: &str = "/journal";
/// Path of the entry log directory in the simulated bookie's storage.
pub const LEDGERS: &str = "/ledgers";

const WRITE_CACHE_BYTES: usize = 1 << 20;
const READ_CACHE_BYTES: usize = 64 << 10;
const JOURNAL_BYTES: u64 = 64 << 20;
/// Journal segment size. The size is small so that segments roll over during a short simulation.
const SEGMENT_BYTES: u64 = 8 << 10;

/// A bookie that a simulation drives step by step on its own thread. Dropping the value simulates a process
/// crash; the storage implementation decides what the crash does to unsynced data.
pub struct SteppedBookie {
    server: SteppedServer,
    /// Requests that have no response yet, each with the caller's tag.
    waiting: Vec<(u64, Call)>,
    _locks: Locks,
}

impl SteppedBookie {
    /// Starts the bookie with the id `bookie` on the data in `storage`.
    ///
    /// `cookie` stands in for the cookie in the metadata store. The first start sets it to the instance id,
    /// and later starts reject directories of a different instance. If `synced` is false, a power failure
    /// loses acknowledged entries, as with `journal_unsafe_no_sync`.
    pub fn start(
        storage: Arc<dyn Storage>,
        bookie: &BookieId,
        cookie: &mut Option<String>,
        synced: bool,
        clock: SharedClock,
        random: &dyn Random,
    ) -> Result<Self, StartError> {
        let ledger_dirs = vec![PathBuf::from(LEDGERS)];
        let dirs = identity::data_dirs(Path::new(JOURNAL), &ledger_dirs);
        let dirs = identity::present(&*storage, dirs);
        let locks = identity::lock(&storage, &dirs)?;
        let found = identity::inspect(&storage, &dirs)?;
        let identity = match cookie::check_identity(bookie, &found, cookie.as_deref())? {
            Some(identity) => identity,
            None => {
                let instance = match found {
                    FoundIdentity::Stamped { identity, .. } => identity.instance,
                    FoundIdentity::Empty => InstanceId::random(random),
                };
                let identity = Identity { instance, bookie: bookie.clone() };
                identity::stamp(&storage, &dirs, &identity)?;
                *cookie = Some(instance.to_string());
                identity
            }
        };
        let disk = Disk { storage, journal_dir: JOURNAL.into(), ledger_dirs, instance: identity.instance };
        let limits = Limits {
            write_cache_bytes: WRITE_CACHE_BYTES,
            read_cache_bytes: READ_CACHE_BYTES,
            journal_bytes: JOURNAL_BYTES,
            segment_bytes: SEGMENT_BYTES,
            journal_device: DeviceOptions { unsafe_no_sync: !synced, ..DeviceOptions::default() },
            free_bytes_min: 0,
        };
        let metrics = Metrics::new(clock.clone());
        let counting = metrics.clone();
        let complete = Box::new(move |tokens: &mut Vec<_>| complete(tokens, &counting));
        let engine = Engine::open_stepped(disk, limits, metrics, complete)?;
        Ok(Self { server: SteppedServer::new(engine, clock), waiting: Vec::new(), _locks: locks })
    }

    /// Handles a request. Returns `None` if the response is not ready; a later [`sync`](Self::sync) may then
    /// return the response under `tag`.
    pub fn handle(&mut self, tag: u64, request: &Request) -> Option<Response> {
        let mut frame = BytesMut::new();
        encode_request(request, &mut frame);
        frame.advance(size_of::<u32>());
        let call = self.server.call(frame.freeze())?;
        let reply = self.server.reply(&call);
        if reply.is_none() {
            self.waiting.push((tag, call));
        }
        reply
    }

    /// Returns whether any request is waiting for a journal sync.
    pub fn is_owing(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Writes and syncs all accepted records, and returns the responses that were waiting for the sync. After
    /// a failed write or sync, no such response is ever returned; see [`has_failed`](Self::has_failed).
    pub fn sync(&mut self) -> Vec<(u64, Response)> {
        while self.server.engine().step_journal() {}
        let mut replies = Vec::new();
        self.waiting.retain(|(tag, call)| {
            let reply = self.server.reply(call).map(|reply| (*tag, reply));
            let waits = reply.is_none();
            replies.extend(reply);
            waits
        });
        replies
    }

    /// Syncs the journal and, unless the bookie has failed, flushes the write cache to an entry log, writes a
    /// checkpoint and frees journal segments. Returns the responses that were waiting for the sync.
    pub fn flush(&mut self) -> Vec<(u64, Response)> {
        let replies = self.sync();
        if !self.has_failed()
            && let Err(error) = self.server.engine().flush_now()
        {
            self.server.engine().fail(error);
        }
        replies
    }

    /// Returns whether the bookie has had a fatal error, after which a real process would exit.
    pub fn has_failed(&self) -> bool {
        self.server.engine().failure().borrow().is_some()
    }
}

/// A complete bookie, with its listener, registration and garbage collection, but without journal and flush threads.
pub struct ThreadlessBookie(Bookie);

impl ThreadlessBookie {
    /// Starts the bookie as [`Bookie::start`] does.
    #[magnetar_common::boxed]
    pub async fn start(
        config: Config,
        metadata: SharedMetadata,
        env: Environment,
    ) -> Result<Self, StartError> {
        Bookie::start_with(config, metadata, env, Engine::open_stepped).await.map(Self)
    }

    /// Makes the scrubber verify every entry log now, instead of in its next daily pass.
    pub fn scrub(&self) {
        for shard in self.0.shards.all() {
            for log in shard.log_ids() {
                shard.findings.suspect(log);
            }
        }
    }

    /// Returns the running bookie.
    pub fn bookie(&self) -> &Bookie {
        &self.0
    }

    /// Does the work of the journal thread: writes and syncs all queued records, and sends their responses.
    pub fn sync_journal(&self) {
        for shard in self.0.shards.all() {
            while shard.step_journal() {}
        }
    }

    /// Does the work of the flush thread: writes the write cache to an entry log, and writes a checkpoint.
    pub fn flush(&self) {
        // A failed flush has failed the bookie.
        let _ = self.0.shards.flush_now();
    }
}

/// A reader of the entries that a bookie would find on its disks after a restart.
pub struct StoredEntries(Vec<Option<Arc<Engine<()>>>>);

impl StoredEntries {
    /// Opens a copy of a bookie's disks, which this changes. Returns `None` if they hold no bookie.
    pub fn open(storage: &Arc<dyn Storage>, config: &Config, clock: &SharedClock) -> Option<Self> {
        let journal_dirs = config.journal_dirs();
        let mut engines = Vec::new();
        for dirs in layout::shard_dirs(&journal_dirs, &config.ledger_dirs) {
            engines.push(Self::open_shard(storage.clone(), config, dirs, clock.clone()));
        }
        engines.iter().any(Option::is_some).then_some(Self(engines))
    }

    fn open_shard(
        storage: Arc<dyn Storage>,
        config: &Config,
        ShardDirs { journal_dir, ledger_dirs, .. }: ShardDirs,
        clock: SharedClock,
    ) -> Option<Arc<Engine<()>>> {
        let instance = identity::peek(&*storage, &identity::data_dirs(&journal_dir, &ledger_dirs))?.instance;
        storage.create_dir_all(&journal_dir).ok()?;
        let limits = Limits {
            write_cache_bytes: config.write_cache_bytes,
            read_cache_bytes: 0,
            journal_bytes: config.journal_bytes,
            segment_bytes: config.segment_bytes,
            journal_device: DeviceOptions::default(),
            free_bytes_min: 0,
        };
        let disk = Disk { storage, journal_dir, ledger_dirs, instance };
        Engine::open_stepped(disk, limits, Metrics::new(clock), Box::new(Vec::clear)).ok()
    }

    /// Reads an entry and verifies its checksum. Returns `None` if it is absent or unreadable.
    pub fn read(&self, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
        let engine = self.0[layout::shard_of(ledger, self.0.len())].as_ref()?;
        let found = engine.turn().lookup(ledger, Some(entry));
        match found {
            Lookup::Cached(body) => Some(body.into_bytes()),
            Lookup::OnDisk(place) => place.read(1, 0).ok()?.pop(),
            Lookup::NoEntry | Lookup::NoLedger | Lookup::Unknown => None,
        }
    }
}
