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

use crate::bookie::{StartError, Welcome};
use crate::identity::{self, DataDir, FoundIdentity, Identity, IdentityError, InstanceId, data_dirs};

/// The way in which a bookie that lacks data is made safe.
pub(crate) enum LossPolicy {
    /// The caller does it. The callback runs before a bookie first starts under its id.
    Welcome(Welcome),
    /// The bookie records the ledgers that may have lost entries, and re-replication restores them.
    Repair,
}

pub(crate) struct IdentityClaim {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) journal_dir: PathBuf,
    pub(crate) ledger_dirs: Vec<PathBuf>,
    pub(crate) metadata: SharedMetadata,
    pub(crate) env: Environment,
}

/// A bookie's cookie, as the metadata store has it.
struct StoredCookie {
    value: Value,
    instance: String,
    ledger_dirs: usize,
}

impl IdentityClaim {
    /// Locks the data directories and checks their identity files against the cookie. On the first start,
    /// creates both. The identity files are written before the cookie, so that after a crash in between the
    /// directories still prove that no data was stored.
    ///
    /// An empty directory is accepted only if the cookie does not count it yet, or if an operator has readmitted the
    /// bookie. Any other empty directory may be the mount point of a disk that is not mounted.
    pub(crate) async fn establish(
        &self,
        configured: Option<BookieId>,
        advertised: &str,
        policy: LossPolicy,
    ) -> Result<(Identity, identity::Locks), StartError> {
        let mut dirs = data_dirs(&self.journal_dir, &self.ledger_dirs);
        let peeked = self.with_dirs(&dirs, |storage, dirs| Ok(identity::peek(&**storage, dirs))).await?;
        let bookie = choose_id(configured, peeked, &self.journal_dir, advertised)?;
        let mut cookie = read_cookie(&self.metadata, &bookie).await?;
        let readmission = match policy {
            LossPolicy::Repair => self.metadata.get(&layout::readmission(&bookie)).await?,
            LossPolicy::Welcome(_) => None,
        };
        let mut is_readmitted = false;
        if let Some(cookie) = &cookie {
            is_readmitted = readmission.as_ref().is_some_and(|found| found.bytes == cookie.value.bytes);
            for (at, dir) in dirs.iter_mut().enumerate() {
                dir.may_be_new = is_readmitted || at > cookie.ledger_dirs;
            }
        }
        let has_cookie = cookie.is_some();
        let inspect = move |storage: &Arc<dyn Storage>, dirs: &[DataDir]| {
            let dirs = identity::present(&**storage, dirs.to_vec());
            identity::reject_foreign_dirs(&**storage, &dirs)?;
            let locks = identity::lock(storage, &dirs)?;
            let found = identity::inspect(storage, &dirs)?;
            let mut has_journal = true;
            for (at, dir) in dirs.iter().enumerate() {
                if dir.inspect(&**storage)?.0.is_some() {
                    continue;
                }
                // The cookie is written last, so this is no interrupted first start, even if the others hold no data.
                if has_cookie && !dir.may_be_new && found != FoundIdentity::Empty {
                    return Err(IdentityError::Missing { dir: dir.path.clone() });
                }
                has_journal &= at > 0;
            }
            Ok((dirs, locks, found, has_journal))
        };
        let (dirs, locks, found, has_journal) = self.with_dirs(&dirs, inspect).await?;
        if let Some(old) = cookie.take_if(|_| is_readmitted && found == FoundIdentity::Empty) {
            self.delete_cookie(&bookie, &old).await?;
        }

        let known = check_identity(&bookie, &found, cookie.as_ref().map(|cookie| cookie.instance.as_str()))?;
        let has_lost_data = match (&known, policy) {
            (Some(_), _) => is_readmitted && !has_journal,
            (None, LossPolicy::Repair) => {
                !assigned_ledgers(&self.metadata, &self.env, &bookie).await?.is_empty()
            }
            (None, LossPolicy::Welcome(welcome)) => {
                welcome(bookie.clone()).await.map_err(StartError::Unwelcome)?;
                false
            }
        };
        let identity = match found {
            FoundIdentity::Stamped { identity, .. } => identity,
            FoundIdentity::Empty => Identity { instance: InstanceId::random(&*self.env.random), bookie },
        };
        let stamps_new_dirs = known.is_none() || dirs.iter().any(|dir| dir.may_be_new);
        let stamped = identity.clone();
        let stamp = move |storage: &Arc<dyn Storage>, dirs: &[DataDir]| {
            if has_lost_data {
                identity::mark_data_lost(&**storage, &dirs[0])?;
            }
            identity::stamp(storage, dirs, &stamped)
        };
        self.with_dirs(&dirs, stamp).await?;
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
        Ok((identity, locks))
    }

    /// Runs `work` on a thread that may block.
    async fn with_dirs<R: Send + 'static>(
        &self,
        dirs: &[DataDir],
        work: impl FnOnce(&Arc<dyn Storage>, &[DataDir]) -> Result<R, IdentityError> + Send + 'static,
    ) -> Result<R, StartError> {
        let storage = self.storage.clone();
        let dirs = dirs.to_vec();
        Ok(spawn_blocking(move || work(&storage, &dirs)).await.map_err(|_| StartError::Interrupted)??)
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
            journal_dirs: vec![self.journal_dir.display().to_string()],
            ledger_dirs: self.ledger_dirs.iter().map(|dir| dir.display().to_string()).collect(),
            index_dirs: None,
            instance_id: Some(identity.instance.to_string()),
        };
        match self.metadata.put(&layout::cookie(&identity.bookie), cookie.encode().into(), expect).await {
            Ok(_) => Ok(()),
            // Another bookie has claimed the same id since the cookie was read.
            Err(MetadataError::Conflict { .. }) => {
                let expected = known_instance(&self.metadata, &identity.bookie).await?.unwrap_or_default();
                let (bookie, found) = (identity.bookie.clone(), identity.instance);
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
            let (dir, found) = (dir.to_owned(), identity.bookie);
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
    Ok(Some(StoredCookie { value, instance, ledger_dirs: cookie.ledger_dirs.len() }))
}
