//! A whole bookie in the caller's thread, for simulations: the journal is synced and the write cache flushed only when
//! the caller says so. Not part of the crate's interface: it may change at any time.
//!
//! It has no sockets, threads, garbage collection, control ports and registration.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use magnetar_common::clock::SharedClock;
use magnetar_common::random::Random;
use magnetar_common::storage::Storage;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::v2::{Request, Response, encode_request};

use crate::bookie::StartError;
use crate::cookie;
use crate::engine::{Disk, Engine, Limits};
use crate::identity::{self, Found, Identity, InstanceId, Locks};
use crate::journal::DeviceOptions;
use crate::metrics::Metrics;
use crate::server::{Call, SteppedServer, complete};

/// Where the journal lies in the bookie's storage.
pub const JOURNAL: &str = "/journal";
/// Where the entry logs lie.
pub const LEDGERS: &str = "/ledgers";

const WRITE_CACHE_BYTES: usize = 1 << 20;
const READ_CACHE_BYTES: usize = 64 << 10;
const JOURNAL_BYTES: u64 = 64 << 20;
/// Small, so that segments end within a short run.
const SEGMENT_BYTES: u64 = 8 << 10;

/// See the module. Dropping it is a crash of the process; what that does to the disk is up to the storage.
pub struct SteppedBookie {
    server: SteppedServer,
    /// Requests without an answer, each with its tag.
    waiting: Vec<(u64, Call)>,
    _locks: Locks,
}

impl SteppedBookie {
    /// Starts on what `storage` holds, as `bookie`. `cookie` is what the cluster remembers of this bookie: its instance,
    /// set at the first start. Directories that are not that instance's are refused. Not `synced`: what is acknowledged
    /// is lost in a power cut, as with the setting `journal_unsafe_no_sync`.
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
        let identity = match cookie::judge(bookie, &found, cookie.as_deref())? {
            Some(identity) => identity,
            None => {
                let instance = match found {
                    Found::Stamped { identity, .. } => identity.instance,
                    Found::Empty => InstanceId::random(random),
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

    /// Takes a request. `None`: it is answered under `tag` by a later [`sync`](Self::sync), if ever.
    pub fn handle(&mut self, tag: u64, request: &Request) -> Option<Response> {
        let mut frame = BytesMut::new();
        encode_request(request, &mut frame);
        frame.advance(size_of::<u32>());
        let call = self.server.call(frame.freeze())?;
        let answer = self.server.answer(&call);
        if answer.is_none() {
            self.waiting.push((tag, call));
        }
        answer
    }

    /// Whether requests wait for a sync.
    pub fn is_owing(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Writes and syncs what has been accepted, and gives the answers that waited for it. After a failed write or sync
    /// there are none, ever: see [`has_failed`](Self::has_failed).
    pub fn sync(&mut self) -> Vec<(u64, Response)> {
        while self.server.engine().step_journal() {}
        let mut answers = Vec::new();
        self.waiting.retain(|(tag, call)| {
            let answer = self.server.answer(call).map(|answer| (*tag, answer));
            let waits = answer.is_none();
            answers.extend(answer);
            waits
        });
        answers
    }

    /// Writes the write cache into an entry log, checkpoints and frees journal segments. Syncs the journal first, which
    /// must not have failed.
    pub fn flush(&mut self) -> Vec<(u64, Response)> {
        let answers = self.sync();
        if !self.has_failed()
            && let Err(error) = self.server.engine().flush_now()
        {
            self.server.engine().fail(error);
        }
        answers
    }

    /// The process must end.
    pub fn has_failed(&self) -> bool {
        self.server.engine().failure().borrow().is_some()
    }
}
