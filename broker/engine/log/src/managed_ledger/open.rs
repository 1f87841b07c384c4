//! Opens a managed ledger: fences and recovers the ledgers that an earlier owner left open.

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Value, Version, version_of_put};
use magnetar_ledger::{Draft, LedgerError};
use magnetar_proto_base::ids::LedgerId;

use super::config::{MlConfig, MlEnv};
use super::error::MlError;
use super::info::Record;
use super::info_store::InfoStore;
use super::ledger_list::LedgerState;
use super::pages::{Encoded, PageChanges, Pages};
use super::resuming::is_resumable;
use super::shell::ManagedLedger;
use super::tally::Tally;

/// Maximum number of attempts to take a managed ledger over. Brokers that open it concurrently force each
/// other to retry. More consecutive conflicts than this indicate another problem.
const TAKE_OVER_ATTEMPTS: usize = 8;

/// Returns whether the managed ledger exists.
#[magnetar_common::boxed]
pub async fn exists(metadata: &SharedMetadata, name: &str) -> Result<bool, MlError> {
    Ok(metadata.get(&layout::managed_ledger(name)).await?.is_some())
}

/// Metadata checks that are part of the transaction that takes a managed ledger over. They keep a topic from being opened
/// or created once its deletion has begun or another broker owns it, however long ago the caller decided to open it.
#[derive(Clone, Debug)]
pub struct Conditions {
    pub to_open: Vec<Op>,
    /// Additional checks for a managed ledger that does not exist yet. If this is `None`, the managed ledger
    /// is not created.
    pub to_create: Option<Vec<Op>>,
}

impl Conditions {
    /// Conditions that open or create the managed ledger without any check.
    pub const NONE: Conditions = Conditions { to_open: Vec::new(), to_create: Some(Vec::new()) };

    /// Conditions that open the managed ledger only if it already exists.
    pub const EXISTING: Conditions = Conditions { to_open: Vec::new(), to_create: None };

    /// Returns whether the checks of `to_open` hold now.
    ///
    /// Fencing a ledger cannot be part of a transaction. A caller therefore reads a record, then calls this method, and
    /// then fences only the ledgers in that record. Those cannot belong to a later owner.
    #[magnetar_common::boxed]
    pub async fn hold(&self, metadata: &SharedMetadata) -> Result<bool, MetadataError> {
        if self.to_open.is_empty() {
            return Ok(true);
        }
        match metadata.transact(self.to_open.clone()).await {
            Ok(_) => Ok(true),
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The use for which a managed ledger is taken over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Serving,
    /// Open ledgers are not recovered, and a corrupt record counts as empty.
    Deletion,
}

/// The result of [`ManagedLedger::look`]: the stored record, if there is one, and an id reserved for the next
/// ledger.
#[derive(Debug)]
pub struct Found {
    pub(super) record: Option<Value>,
    id: Option<LedgerId>,
    /// Whether the conditions were seen to hold after the record was read.
    is_checked: bool,
}

impl Found {
    /// Returns whether the conditions [hold](Conditions::hold). If they do, the takeover fences the ledgers of this record
    /// without asking again, so it must get the same conditions.
    #[magnetar_common::boxed]
    pub async fn check(
        &mut self,
        conditions: &Conditions,
        metadata: &SharedMetadata,
    ) -> Result<bool, MetadataError> {
        self.is_checked = conditions.hold(metadata).await?;
        Ok(self.is_checked)
    }
}

impl ManagedLedger {
    /// Reopens the managed ledger after [`MlEvent::Failed`](super::MlEvent::Failed). Unconfirmed entries may
    /// or may not have survived, and existing readers must be replaced. If this fails, the managed ledger
    /// stays in the failed state.
    #[magnetar_common::boxed]
    pub(crate) async fn reopen(&mut self) -> Result<(), MlError> {
        *self = Self::open(self.env.clone(), &self.name, self.config.clone()).await?;
        Ok(())
    }

    /// Opens the managed ledger, and creates it if it does not exist.
    ///
    /// Afterwards every entry that was ever confirmed is readable. A previous owner cannot get more entries
    /// confirmed, because its ledgers are fenced and it cannot change the list. No ledger is opened for
    /// appends; see [`Self::start_writing`].
    #[magnetar_common::boxed]
    pub async fn open(env: MlEnv, name: &str, config: MlConfig) -> Result<Self, MlError> {
        let found = Self::look(&env, name, false).await?;
        Self::open_found(env, name, config, found).await
    }

    /// Reads the metadata that [`open_found`](Self::open_found) needs. It does not change the managed ledger,
    /// so it may run concurrently with other reads.
    ///
    /// With `for_writing`, `open_found` also creates a ledger for appends, unless the managed ledger is
    /// terminated, there are too few bookies or the last ledger may be resumed. In that case
    /// [`Self::start_writing`] opens the ledger later.
    #[magnetar_common::boxed]
    pub async fn look(env: &MlEnv, name: &str, for_writing: bool) -> Result<Found, MlError> {
        let record = env.metadata.get(&layout::managed_ledger(name)).await?;
        // The id is reserved after the list was read, and is used only if the list has not changed since. It
        // is therefore higher than the id of every ledger that the list ever had, including deleted ones. A
        // cursor may point into a deleted ledger, and would treat the entries of a ledger with a lower id as
        // consumed.
        let may_resume = |value: &Value| is_resumable(name, &value.bytes, env.clock.unix_ms());
        let id = if for_writing && !record.as_ref().is_some_and(may_resume) {
            env.ledgers.reserve_id().await.inspect_err(|error| log_create_failure(name, error)).ok()
        } else {
            None
        };
        Ok(Found { record, id, is_checked: false })
    }

    /// Opens like [`open`](Self::open), using the metadata that [`look`](Self::look) has read. Reads the
    /// metadata again if it has changed since.
    #[magnetar_common::boxed]
    pub(crate) async fn open_found(
        env: MlEnv,
        name: &str,
        config: MlConfig,
        found: Found,
    ) -> Result<Self, MlError> {
        let opened = Self::open_if(env, name, config, found, &Conditions::NONE).await?;
        Ok(opened.expect("opening without conditions always returns a managed ledger"))
    }

    /// Does the same as [`open_found`](Self::open_found), but returns `None` if one of the conditions does not hold.
    #[magnetar_common::boxed]
    pub async fn open_if(
        env: MlEnv,
        name: &str,
        config: MlConfig,
        found: Found,
        conditions: &Conditions,
    ) -> Result<Option<Self>, MlError> {
        let Some((info, draft)) = take_over(&env, name, &config, found, conditions, Use::Serving).await?
        else {
            return Ok(None);
        };
        let mut opened = Self::from_parts(env, name, config, info);
        if let Some((draft, version)) = draft {
            let writer = opened.env.ledgers.begin(draft, version);
            opened.start_using(writer);
        }
        Ok(Some(opened))
    }

    /// Takes the managed ledger over without a request to a bookie, so that it can be [deleted](Self::delete) even if
    /// it cannot be opened. The result must not be read or appended to. Returns `None` if a condition does not hold.
    #[magnetar_common::boxed]
    pub async fn open_for_deletion(
        env: MlEnv,
        name: &str,
        config: MlConfig,
        conditions: &Conditions,
    ) -> Result<Option<Self>, MlError> {
        let found = Self::look(&env, name, false).await?;
        let taken = take_over(&env, name, &config, found, conditions, Use::Deletion).await?;
        Ok(taken.map(|(info, _)| Self::from_parts(env, name, config, info)))
    }
}

/// Recovers the open ledgers and writes the record as the new owner. Returns the record, and the ledger
/// created for appends with its metadata version. Returns `None` if a condition does not hold.
///
/// One transaction writes the list, closes the recovered ledgers or deletes the empty ones, and creates the new
/// ledger. A crash therefore leaves neither an orphan nor a listed ledger that does not exist.
async fn take_over(
    env: &MlEnv,
    name: &str,
    config: &MlConfig,
    mut found: Found,
    conditions: &Conditions,
    intended: Use,
) -> Result<Option<(InfoStore, Option<(Draft, Version)>)>, MlError> {
    let key = layout::managed_ledger(name);
    for _ in 0..TAKE_OVER_ATTEMPTS {
        let mut checks = conditions.to_open.clone();
        let expect = found.record.as_ref().map_or(Expect::Missing, |value| Expect::Version(value.version));
        if found.record.is_none() {
            let Some(to_create) = &conditions.to_create else { return Ok(None) };
            checks.extend_from_slice(to_create);
        }
        let Recovered { mut record, pages, unused_pages, endings } =
            match recover(env, name, config, &found, conditions, intended).await {
                Ok(Some(recovered)) => recovered,
                Ok(None) => return Ok(None),
                // The previous owner deletes an empty ledger or a page when it removes it from the record. If the record has
                // changed since it was read, that explains why one is missing, so the takeover is retried with the new record.
                Err(error @ (MlError::Ledger(LedgerError::NoSuchLedger(_)) | MlError::Corrupt { .. })) => {
                    let version = |found: &Found| found.record.as_ref().map(|value| value.version);
                    let again = ManagedLedger::look(env, name, found.id.is_some()).await?;
                    if version(&again) == version(&found) {
                        return Err(error);
                    }
                    found = again;
                    continue;
                }
                Err(error) => return Err(error),
            };
        let draft = match found.id {
            Some(id) => draft(env, name, config, &record, id).await,
            None => None,
        };
        if let Some(draft) = &draft {
            if record.list.is_empty() {
                record.list.begin(env.clock.unix_ms());
            }
            record.list.push_open(draft.id());
        }
        // The record is always written. Its new version keeps the previous owner from adding a ledger, and
        // the new owner id keeps other owners from mistaking this write for their own.
        record.owner = env.random.next_u64();
        // The new owner may have clients and then crash, so the stored record must not say that the topic is unused.
        let unused = record.unused.take();
        let Encoded { record: value, pages, changes } = pages.encode(name, &record);
        let put = Op::Put { key: key.clone(), value, expect, lease: None };
        let ops =
            [put].into_iter().chain(checks.clone()).chain(endings).chain(draft.as_ref().map(Draft::put));
        let ops = ops.collect();
        let written = async {
            changes.write(&env.metadata, &Op::Check { key: key.clone(), expect }).await?;
            env.metadata.transact(ops).await
        };
        match written.await {
            Ok(versions) => {
                // A page that stays is deleted by the next owner, or with the managed ledger.
                _ = unused_pages.clean_up(&env.metadata).await;

                // The first operation wrote the list, and the last one wrote the new ledger's metadata.
                let version = version_of_put(versions.first())?;
                let mut info =
                    InfoStore::new(env.metadata.clone(), env.clock.clone(), name, record, pages, version);
                info.recovered_unused = unused;
                let draft = match draft {
                    Some(draft) => Some((draft, version_of_put(versions.last())?)),
                    None => None,
                };
                return Ok(Some((info, draft)));
            }
            Err(MetadataError::Conflict { key } | MetadataError::NotFound { key })
                if checks.iter().any(|check| check.key() == key) =>
            {
                return Ok(None);
            }
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {
                found = ManagedLedger::look(env, name, found.id.is_some()).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(MlError::Fenced(name.to_owned()))
}

/// A record whose ledgers are all closed, unless it is about to be deleted.
struct Recovered {
    record: Record,
    pages: Pages,
    unused_pages: PageChanges,
    /// The operations that close or delete the recovered ledgers. They must be applied together with the record.
    endings: Vec<Op>,
}

/// Returns `None` if a condition does not hold. No ledger is fenced in that case.
async fn recover(
    env: &MlEnv,
    name: &str,
    config: &MlConfig,
    found: &Found,
    conditions: &Conditions,
    intended: Use,
) -> Result<Option<Recovered>, MlError> {
    let (mut record, pages) = match &found.record {
        Some(value) => match Pages::read(&env.metadata, name, &value.bytes).await {
            Err(error @ MlError::Corrupt { .. }) if intended == Use::Deletion => {
                tracing::warn!(%error, "deleting a topic whose record is corrupt; its ledgers stay on the bookies");
                (Record::default(), Pages::default())
            }
            read => read?,
        },
        None => (Record { incarnation: Some(env.random.next_u64()), ..Record::default() }, Pages::default()),
    };
    let mut unused_pages = PageChanges::default();
    if pages.may_have_unused(found.record.as_ref().map_or(0, |value| value.bytes.len())) {
        unused_pages = pages.unused(&env.metadata, name).await?;
    }
    let mut endings = Vec::new();
    if intended == Use::Serving && record.list.iter().any(|(_, info)| info.state == LedgerState::Open) {
        if !found.is_checked && !conditions.hold(&env.metadata).await? {
            return Ok(None);
        }
        endings = recover_open_ledgers(env, config, &mut record).await?;
    }
    Ok(Some(Recovered { record, pages, unused_pages, endings }))
}

/// Prepares the metadata of a new ledger for appends. Returns `None` if no ledger can be created now.
async fn draft(env: &MlEnv, name: &str, config: &MlConfig, record: &Record, id: LedgerId) -> Option<Draft> {
    if record.terminated.is_some() || !record.list.may_follow(id) {
        return None;
    }
    let drafted = env.ledgers.draft_reserved(id, config.ledger_options(name, None)).await;
    drafted.inspect_err(|error| log_create_failure(name, error)).ok()
}

fn log_create_failure(managed_ledger: &str, error: &LedgerError) {
    tracing::debug!(managed_ledger, %error, "could not create a ledger while opening the topic; one is created before the first append");
}

/// Recovers the open ledgers, oldest first. A crashed owner may have left two: the full ledger and its
/// successor. Removes the empty ones from the list. Returns the operations that delete those and close the others.
async fn recover_open_ledgers(
    env: &MlEnv,
    config: &MlConfig,
    record: &mut Record,
) -> Result<Vec<Op>, MlError> {
    let open: Vec<LedgerId> =
        record.list.iter().filter(|(_, info)| info.state == LedgerState::Open).map(|(id, _)| id).collect();
    let mut endings = Vec::new();
    for id in open {
        let end = env.ledgers.find_end(id, &config.password).await?;
        match end.last_entry() {
            None => {
                record.list.remove(id);
                endings.push(end.deletion());
            }
            Some(last) => {
                let state = LedgerState::Closed {
                    entries: last.0 + 1,
                    size: end.length(),
                    closed_at_ms: env.clock.unix_ms(),
                };
                record.list.set_state(id, state);
                endings.extend(end.closing());
                record.list.confirm(magnetar_proto_base::ids::Position::new(id, last));
                // After a failed read, the ledger is counted when its tally is first needed.
                if let Ok(Some(stored)) = end.last_payload().await
                    && let Some(tally) = Tally::of_last(&stored)
                {
                    record.list.set_tally(id, tally);
                }
            }
        }
    }
    Ok(endings)
}
