//! Establishes the bookie's identity at startup. The identity files in the data directories must match the
//! bookie's cookie in the metadata store, whose `instanceId` field holds the instance id of those
//! directories.

use std::path::Path;
use std::sync::Arc;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata};
use magnetar_common::random::SharedRandom;
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::storage::Storage;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::cookie::Cookie;

use crate::bookie::{StartError, Welcome};
use crate::identity::{self, DataDir, FoundIdentity, Identity, IdentityError, InstanceId};

pub(crate) struct IdentityClaim {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) dirs: Vec<DataDir>,
    pub(crate) metadata: SharedMetadata,
    pub(crate) random: SharedRandom,
    /// The callback that runs before a bookie first starts under this id.
    pub(crate) welcome: Welcome,
}

impl IdentityClaim {
    /// Locks the data directories and checks their identity files against the cookie. On the first start,
    /// creates both. The identity files are written before the cookie, so that after a crash in between the
    /// directories still prove that no data was stored.
    pub(crate) async fn establish(
        self,
        configured: Option<BookieId>,
        advertised: &str,
    ) -> Result<(Identity, identity::Locks), StartError> {
        let IdentityClaim { storage, dirs, metadata, random, welcome } = self;
        let (locks, found, dirs) = {
            let storage = storage.clone();
            let inspect = move || {
                let dirs = Arc::new(identity::present(&*storage, dirs));
                identity::reject_foreign_dirs(&*storage, &dirs)?;
                let locks = identity::lock(&storage, &dirs)?;
                Ok::<_, IdentityError>((locks, identity::inspect(&storage, &dirs)?, dirs))
            };
            spawn_blocking(inspect).await.map_err(|_| StartError::Interrupted)??
        };
        let bookie = choose_id(configured, &found, &dirs[0].path, advertised)?;
        let known = known_instance(&metadata, &bookie).await?;
        if let Some(identity) = check_identity(&bookie, &found, known.as_deref())? {
            return Ok((identity, locks));
        }
        welcome(bookie.clone()).await.map_err(StartError::Unwelcome)?;
        let instance = match found {
            FoundIdentity::Stamped { identity, .. } => identity.instance,
            FoundIdentity::Empty => InstanceId::random(&*random),
        };
        let identity = Identity { instance, bookie };
        let stamped = (storage, dirs.clone(), identity.clone());
        let stamp = move || identity::stamp(&stamped.0, &stamped.1, &stamped.2);
        spawn_blocking(stamp).await.map_err(|_| StartError::Interrupted)??;
        put_cookie(&metadata, &dirs, &identity).await?;
        Ok((identity, locks))
    }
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
    found: &FoundIdentity,
    dir: &Path,
    advertised: &str,
) -> Result<BookieId, StartError> {
    match (configured, found) {
        (Some(expected), FoundIdentity::Stamped { identity, .. }) if identity.bookie != expected => {
            let (dir, found) = (dir.to_owned(), identity.bookie.clone());
            Err(IdentityError::WrongBookie { dir, found, expected }.into())
        }
        (Some(id), _) => Ok(id),
        (None, FoundIdentity::Stamped { identity, .. }) => Ok(identity.bookie.clone()),
        (None, FoundIdentity::Empty) => BookieId::new(advertised).map_err(|_| {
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
    let key = layout::cookie(bookie);
    let Some(value) = metadata.get(&key).await? else { return Ok(None) };
    let text = std::str::from_utf8(&value.bytes).ok();
    let cookie = text.and_then(|text| Cookie::decode(text).ok());
    let corrupt = || MetadataError::Corrupt(format!("the bookie cookie at {key} cannot be parsed"));
    Ok(Some(cookie.and_then(|cookie| cookie.instance_id).ok_or_else(corrupt)?))
}

async fn put_cookie(
    metadata: &SharedMetadata,
    dirs: &[DataDir],
    identity: &Identity,
) -> Result<(), StartError> {
    let paths: Vec<String> = dirs.iter().map(|dir| dir.path.display().to_string()).collect();
    let cookie = Cookie {
        bookie_id: identity.bookie.to_string(),
        journal_dirs: paths[..1].to_vec(),
        ledger_dirs: paths[1..].to_vec(),
        index_dirs: None,
        instance_id: Some(identity.instance.to_string()),
    };
    let put = metadata.put(&layout::cookie(&identity.bookie), cookie.encode().into(), Expect::Missing).await;
    match put {
        Ok(_) => Ok(()),
        // Another bookie has claimed the same id since the cookie was read.
        Err(MetadataError::Conflict { .. }) => {
            let expected = known_instance(metadata, &identity.bookie).await?.unwrap_or_default();
            let (bookie, found) = (identity.bookie.clone(), identity.instance);
            Err(IdentityError::Impostor { bookie, expected, found }.into())
        }
        Err(error) => Err(error.into()),
    }
}
