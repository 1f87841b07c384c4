//! Detects that the metadata store was restored from a backup, also if that happened while this bookie was stopped.
//!
//! The bookie raises a counter in the metadata store, and then stores its value in a file. A store whose counter is below
//! the file's has gone back in time. The counter is raised before the bookie drops a ledger that has moved to other
//! bookies, so the bookie notices every backup that lists it for entries that it has given away.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::restore_mode::{self, ListLedgers};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::storage::Storage;
use magnetar_proto_bookkeeper::BookieId;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::identity::Identity;
use crate::shards::Shards;
use crate::{cookie, files};

/// Name of the file in the first journal directory.
const FILE: &str = "RESTORE_CHECK";
/// The version of the formats of the file and the counter.
const VERSION: u32 = 1;
/// Minimum interval at which the counter is raised while no ledger moves.
const RAISE_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of attempts to raise the counter. Copies of a bookie that start together all raise it, before the
/// registration refuses all but one.
const ATTEMPTS_MAX: usize = 8;

/// The content of the file, which describes the metadata store at the time when the counter was last raised.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LastSeen {
    version: u32,
    count: u64,
    /// The instance id of the cluster.
    cluster: Option<String>,
    /// The bookies of the cluster, which include those that this bookie's ledgers have moved to.
    bookies: BTreeSet<String>,
}

/// The record of the counter in the metadata store.
#[derive(Serialize, Deserialize)]
struct Counter {
    version: u32,
    count: u64,
}

/// The condition under which a check raises the counter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Raise {
    IfRestored,
    IfDue,
    Always,
}

/// The extent to which the metadata store can be believed about this bookie's ledgers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreState {
    Current,
    /// The cluster is in restore mode.
    Restored,
    /// The store has no matching cookie for this bookie.
    Foreign,
}

impl LastSeen {
    /// Reads the file. A file that is missing or damaged detects no restore. Blocks on disk I/O.
    pub(crate) fn read(storage: &dyn Storage, journal_dir: &Path) -> Self {
        let content = storage.open(&journal_dir.join(FILE)).and_then(|file| files::read(&*file));
        let parsed = content.and_then(|content| Ok(serde_json::from_slice::<Self>(&content)?));
        match parsed {
            Ok(seen) if seen.version == VERSION => return seen,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            _ => tracing::warn!(
                file = FILE,
                "could not read a file in the journal directory; this start cannot detect a restore of the metadata store"
            ),
        }
        Self::default()
    }

    /// Returns whether the store belongs to the bookie's cluster, and is older than the bookie's data. That is not so
    /// for a bookie that was forgotten, because its counter stays.
    pub(crate) async fn is_ahead_of(
        &self,
        store: &SharedMetadata,
        bookie: &BookieId,
    ) -> Result<bool, MetadataError> {
        let is_same_cluster = self.cluster.is_some() && self.cluster == cluster_id(store).await?;
        Ok(is_same_cluster && read_counter(store, bookie).await?.0 < self.count)
    }
}

/// The restore check of one bookie, which all its shards share.
pub(crate) struct RestoreCheck {
    storage: Arc<dyn Storage>,
    journal_dir: PathBuf,
    store: SharedMetadata,
    clock: SharedClock,
    identity: Identity,
    /// Each check holds this lock, so that it never compares a new count with an earlier read of the counter.
    state: Mutex<State>,
}

struct State {
    seen: LastSeen,
    raised_at: Duration,
}

impl RestoreCheck {
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        journal_dir: PathBuf,
        store: SharedMetadata,
        clock: SharedClock,
        identity: Identity,
        seen: LastSeen,
    ) -> Arc<Self> {
        let state = Mutex::new(State { seen, raised_at: clock.now() });
        Arc::new(Self { storage, journal_dir, store, clock, identity, state })
    }

    /// Returns the state of the metadata store. Begins the restore mode if the store has gone back in time.
    pub(crate) async fn check(&self, raise: Raise) -> Result<StoreState, MetadataError> {
        let mut state = self.state.lock().await;
        let counter = layout::restore_counter(&self.identity.bookie);
        for _ in 1..ATTEMPTS_MAX {
            match self.attempt(&mut state, raise).await {
                Err(MetadataError::Conflict { key }) if key == counter => {}
                outcome => return outcome,
            }
        }
        self.attempt(&mut state, raise).await
    }

    async fn attempt(&self, state: &mut State, raise: Raise) -> Result<StoreState, MetadataError> {
        let (count, expect) = read_counter(&self.store, &self.identity.bookie).await?;
        // Without its cookie, the bookie must leave the counter behind, which lets its next start rejoin the cluster.
        let known = cookie::known_instance(&self.store, &self.identity.bookie).await?;
        if known != Some(self.identity.instance.to_string()) {
            return Ok(StoreState::Foreign);
        }
        let is_restored = count < state.seen.count;
        if is_restored {
            restore_mode::begin(&self.store, &self.clock, &state.seen.bookies).await?;
        }
        let mode = restore_mode::read(&self.store, &self.clock).await?;
        let is_due = raise == Raise::IfDue && self.clock.now() >= state.raised_at + RAISE_INTERVAL;
        if is_restored || is_due || raise == Raise::Always {
            let bookies = match &mode {
                Some(mode) => mode.bookies(&self.store).await?,
                None => BTreeSet::from_iter(self.store.children(layout::COOKIES).await?),
            };
            let cluster = cluster_id(&self.store).await?;
            let count = count.max(state.seen.count) + 1;
            let key = layout::restore_counter(&self.identity.bookie);
            self.store.put(&key, encode(&Counter { version: VERSION, count }).into(), expect).await?;
            state.seen = LastSeen { version: VERSION, count, cluster, bookies };
            state.raised_at = self.clock.now();
            self.save(&state.seen).await;
        }
        Ok(if mode.is_some() { StoreState::Restored } else { StoreState::Current })
    }

    /// Writes the file. A failure is only logged, because a bookie with a full disk must still start and drop ledgers.
    async fn save(&self, seen: &LastSeen) {
        let storage = self.storage.clone();
        let dir = self.journal_dir.clone();
        let content = encode(seen);
        if let Ok(Err(error)) = spawn_blocking(move || files::replace(&*storage, &dir, FILE, &content)).await
        {
            tracing::warn!(
                file = FILE,
                %error,
                "could not write a file in the journal directory; the next start may not detect a restore of the \
                 metadata store"
            );
        }
    }

    /// Returns the function that lists the bookie's ledgers for the restore mode. It runs a check first, so that the
    /// mode also waits for the bookies that only this bookie remembers.
    pub(crate) fn lister(self: Arc<Self>, shards: Shards) -> ListLedgers {
        Box::new(move || {
            let check = self.clone();
            let shards = shards.clone();
            Box::pin(async move {
                if check.check(Raise::IfRestored).await? == StoreState::Foreign {
                    return Err(MetadataError::NotFound { key: layout::cookie(&check.identity.bookie) });
                }
                Ok(shards.all().iter().flat_map(|shard| shard.ledgers()).collect())
            })
        })
    }
}

/// Returns the bookie's counter, and the precondition for replacing it. A missing or damaged counter counts as 0.
async fn read_counter(store: &SharedMetadata, bookie: &BookieId) -> Result<(u64, Expect), MetadataError> {
    let Some(value) = store.get(&layout::restore_counter(bookie)).await? else {
        return Ok((0, Expect::Missing));
    };
    let count = serde_json::from_slice::<Counter>(&value.bytes).map_or(0, |counter| counter.count);
    Ok((count, Expect::Version(value.version)))
}

async fn cluster_id(store: &SharedMetadata) -> Result<Option<String>, MetadataError> {
    let value = store.get(layout::INSTANCE_ID).await?;
    Ok(value.map(|value| String::from_utf8_lossy(&value.bytes).into_owned()))
}

fn encode(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("the record has only strings and numbers")
}
