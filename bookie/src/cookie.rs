//! Establishes the bookie's identity at startup. The identity files in the data directories must match the
//! bookie's cookie in the metadata store, whose `instanceId` field holds the instance id of those
//! directories.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Value};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::storage::Storage;
use magnetar_common::{Environment, layout};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::cookie::Cookie;

use crate::bookie::StartError;
use crate::identity::{self, FoundIdentity, Identity, IdentityError, InstanceId};
use crate::restore_check::LastSeen;
use crate::shards::claim::{self, ShardClaim};
use crate::shards::layout::shard_dirs;

pub(crate) struct IdentityClaim {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) journal_dirs: Vec<PathBuf>,
    pub(crate) ledger_dirs: Vec<PathBuf>,
    pub(crate) metadata: SharedMetadata,
    pub(crate) env: Environment,
}

/// The identity of a bookie whose directories match its cookie.
pub(crate) struct Established {
    pub(crate) identity: Identity,
    pub(crate) locks: Vec<identity::Locks>,
    pub(crate) last_seen: LastSeen,
}

/// A bookie's cookie, as the metadata store has it.
struct StoredCookie {
    value: Value,
    instance: String,
    journal_dirs: usize,
    ledger_dirs: usize,
}

impl IdentityClaim {
    /// Locks the data directories and checks their identity files against the cookie. On the first start,
    /// creates both. The identity files are written before the cookie, so that after a crash in between the
    /// directories still prove that no data was stored.
    ///
    /// An empty directory is accepted only if the cookie does not count it yet, or if an operator has readmitted the
    /// bookie. Any other empty directory may be the mount point of a disk that is not mounted.
    ///
    /// A bookie with data needs its cookie, unless the metadata store was restored to a time before the bookie joined.
    pub(crate) async fn establish(
        &self,
        configured: Option<BookieId>,
        advertised: &str,
    ) -> Result<Established, StartError> {
        let shards = shard_dirs(&self.journal_dirs, &self.ledger_dirs);
        let mut shards = Vec::from_iter(shards.into_iter().map(ShardClaim::new));
        let peeking = shards.clone();
        let peeked =
            self.on_disk(move |storage| Ok(peeking.iter().find_map(|shard| shard.peek(&**storage)))).await?;
        let peeked_instance = peeked.as_ref().map(|identity| identity.instance.to_string());
        let bookie = choose_id(configured, peeked, &self.journal_dirs[0], advertised)?;
        let mut cookie = read_cookie(&self.metadata, &bookie).await?;
        let journal_dir = self.journal_dirs[0].clone();
        let last_seen = self.on_disk(move |storage| Ok(LastSeen::read(&**storage, &journal_dir))).await?;
        let is_rejoining = cookie.is_none() && last_seen.is_ahead_of(&self.metadata, &bookie).await?;
        let readmission = self.metadata.get(&layout::readmission(&bookie)).await?;
        let mut is_readmitted = false;
        if let Some(cookie) = &cookie {
            is_readmitted = readmission.as_ref().is_some_and(|found| found.bytes == cookie.value.bytes);
            // The count alone proves nothing, because the cookie counts a path with a comma as two.
            let is_other = peeked_instance.as_ref().is_some_and(|instance| *instance != cookie.instance);
            if is_other && cookie.journal_dirs != shards.len() {
                return Err(StartError::Config(format!(
                    "bookie {bookie} was created with {} journal directories, not {}; list them with \
                     --journal-dir and --extra-journal-dir as at its first start",
                    cookie.journal_dirs,
                    shards.len()
                )));
            }
            for shard in &mut shards {
                shard.allow_new_dirs(is_readmitted, cookie.ledger_dirs);
            }
        }
        let has_cookie = cookie.is_some() || is_rejoining;
        let inspect = move |storage: &Arc<dyn Storage>| {
            let (locks, found) = claim::inspect(storage, &mut shards, has_cookie)?;
            Ok((shards, locks, found))
        };
        let (shards, locks, found) = self.on_disk(inspect).await?;
        if let Some(old) = cookie.take_if(|_| is_readmitted && found == FoundIdentity::Empty) {
            self.delete_cookie(&bookie, &old).await?;
        }

        let expected = if is_rejoining {
            peeked_instance.as_ref()
        } else {
            cookie.as_ref().map(|cookie| &cookie.instance)
        };
        let known = check_identity(&bookie, &found, expected.map(String::as_str))?;
        let has_lost_all =
            known.is_none() && !assigned_ledgers(&self.metadata, &self.env, &bookie).await?.is_empty();
        let identity = match found {
            FoundIdentity::Stamped { identity, .. } => identity,
            FoundIdentity::Empty => Identity { instance: InstanceId::random(&*self.env.random), bookie },
        };
        let is_known = known.is_some();
        let stamps_new_dirs = !is_known || shards.iter().any(ShardClaim::may_have_new_dirs);
        let stamped = identity.clone();
        let stamp = move |storage: &Arc<dyn Storage>| {
            // Every loss is recorded before any directory counts as initialised.
            for shard in &shards {
                if is_known {
                    shard.admit_journal(&**storage, is_readmitted)?;
                } else if has_lost_all {
                    shard.mark_data_lost(&**storage)?;
                }
            }
            shards.iter().try_for_each(|shard| shard.stamp(storage, &stamped))
        };
        self.on_disk(stamp).await?;
        if stamps_new_dirs {
            crash_points::reached(CrashPoint::DirectoriesStamped).await;
        }
        // The cookie counts a new directory before any entry is stored in it.
        match cookie {
            None => self.put_cookie(&identity, Expect::Missing).await?,
            Some(cookie) if cookie.ledger_dirs < self.ledger_dirs.len() => {
                self.put_cookie(&identity, Expect::Version(cookie.value.version)).await?;
            }
            Some(_) => {}
        }
        // A confirmation that stayed would let a later start take an unmounted disk for a new one.
        if readmission.is_some() {
            match self.metadata.delete(&layout::readmission(&identity.bookie), Expect::Any).await {
                Ok(()) | Err(MetadataError::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Established { identity, locks, last_seen })
    }

    /// Runs `work` on a thread that may block.
    async fn on_disk<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Arc<dyn Storage>) -> Result<R, IdentityError> + Send + 'static,
    ) -> Result<R, StartError> {
        let storage = self.storage.clone();
        Ok(spawn_blocking(move || work(&storage)).await.map_err(|_| StartError::Interrupted)??)
    }

    /// Deletes the cookie of a bookie that has lost every disk, so that it gets a new instance id. Its old disks are
    /// then rejected if they return, because they would lack everything that was stored meanwhile.
    async fn delete_cookie(&self, bookie: &BookieId, cookie: &StoredCookie) -> Result<(), MetadataError> {
        let ops = vec![
            Op::Check { key: layout::bookie(bookie), expect: Expect::Missing },
            Op::Check { key: layout::bookie_read_only(bookie), expect: Expect::Missing },
            Op::Delete { key: layout::cookie(bookie), expect: Expect::Version(cookie.value.version) },
        ];
        self.metadata.transact(ops).await.map(drop)
    }

    async fn put_cookie(&self, identity: &Identity, expect: Expect) -> Result<(), StartError> {
        let cookie = Cookie {
            bookie_id: identity.bookie.to_string(),
            journal_dirs: self.journal_dirs.iter().map(|dir| dir.display().to_string()).collect(),
            ledger_dirs: self.ledger_dirs.iter().map(|dir| dir.display().to_string()).collect(),
            index_dirs: None,
            instance_id: Some(identity.instance.to_string()),
        };
        match self.metadata.put(&layout::cookie(&identity.bookie), cookie.encode().into(), expect).await {
            Ok(_) => Ok(()),
            // Another bookie has claimed the same id since the cookie was read.
            Err(MetadataError::Conflict { .. }) => {
                let expected = known_instance(&self.metadata, &identity.bookie).await?.unwrap_or_default();
                let bookie = identity.bookie.clone();
                let found = identity.instance;
                Err(IdentityError::Impostor { bookie, expected, found }.into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the ledgers whose metadata lists the bookie, and those whose metadata cannot be decoded.
pub(crate) async fn assigned_ledgers(
    metadata: &SharedMetadata,
    env: &Environment,
    bookie: &BookieId,
) -> Result<Vec<LedgerId>, MetadataError> {
    let mut scan = LedgerScan::new(metadata.clone(), env.clock.clone());
    let mut assigned = Vec::new();
    while let Some(page) = scan.next().await? {
        for (ledger, record) in page {
            if record.segments.values().any(|ensemble| ensemble.contains(bookie)) {
                assigned.push(ledger);
            }
        }
    }
    assigned.extend_from_slice(scan.undecodable());
    Ok(assigned)
}

/// Checks the identity found in the data directories against the instance id in the bookie's cookie
/// (`known`). Returns the identity, or `None` if this is the bookie's first start.
pub(crate) fn check_identity(
    bookie: &BookieId,
    found: &FoundIdentity,
    known: Option<&str>,
) -> Result<Option<Identity>, IdentityError> {
    let bookie = bookie.clone();
    match (found, known) {
        (FoundIdentity::Stamped { identity, .. }, Some(known)) if known == identity.instance.to_string() => {
            Ok(Some(identity.clone()))
        }
        (FoundIdentity::Stamped { identity, .. }, Some(expected)) => {
            Err(IdentityError::Impostor { bookie, expected: expected.to_owned(), found: identity.instance })
        }
        (FoundIdentity::Stamped { data: true, .. }, None) => Err(IdentityError::UnknownToCluster { bookie }),
        (FoundIdentity::Empty, Some(_)) => Err(IdentityError::DataLost { bookie }),
        (FoundIdentity::Empty | FoundIdentity::Stamped { data: false, .. }, None) => Ok(None),
    }
}

/// Selects the bookie id: the configured id if there is one, otherwise the id in the identity files,
/// otherwise the advertised address.
fn choose_id(
    configured: Option<BookieId>,
    found: Option<Identity>,
    dir: &Path,
    advertised: &str,
) -> Result<BookieId, StartError> {
    match (configured, found) {
        (Some(expected), Some(identity)) if identity.bookie != expected => {
            let dir = dir.to_owned();
            let found = identity.bookie;
            Err(IdentityError::WrongBookie { dir, found, expected }.into())
        }
        (Some(id), _) => Ok(id),
        (None, Some(identity)) => Ok(identity.bookie),
        (None, None) => BookieId::new(advertised).map_err(|_| {
            StartError::Config(format!(
                "advertised address '{advertised}' is not a valid bookie id; set one with --bookie-id"
            ))
        }),
    }
}

/// Returns the instance id from the bookie's cookie in the metadata store, or `None` if there is no cookie.
pub(crate) async fn known_instance(
    metadata: &SharedMetadata,
    bookie: &BookieId,
) -> Result<Option<String>, MetadataError> {
    Ok(read_cookie(metadata, bookie).await?.map(|cookie| cookie.instance))
}

async fn read_cookie(
    metadata: &SharedMetadata,
    bookie: &BookieId,
) -> Result<Option<StoredCookie>, MetadataError> {
    let key = layout::cookie(bookie);
    let Some(value) = metadata.get(&key).await? else { return Ok(None) };
    let corrupt = || MetadataError::Corrupt(format!("the bookie cookie at {key} cannot be parsed"));
    let text = std::str::from_utf8(&value.bytes).map_err(|_| corrupt())?;
    let cookie = Cookie::decode(text).map_err(|_| corrupt())?;
    let instance = cookie.instance_id.ok_or_else(corrupt)?;
    Ok(Some(StoredCookie {
        value,
        instance,
        journal_dirs: cookie.journal_dirs.len(),
        ledger_dirs: cookie.ledger_dirs.len(),
    }))
}
