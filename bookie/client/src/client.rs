//! Provides the client that creates, opens, recovers and deletes ledgers.

use crate::bad_replicas::{BadReplica, BadReplicaReport, BadReplicas};
use crate::config::ClientConfig;
use crate::connection::{Context, Load};
use crate::error::LedgerError;
use crate::ids::LedgerIdAllocator;
use crate::info::{self, DiskSpace};
use crate::last_segment::LastSegment;
use crate::ledger_end::LedgerEnd;
use crate::locality::Locality;
use crate::metadata;
use crate::placement::{FreeSpaceCache, PlacementPolicy, Replacements, TopologyWatch};
use crate::pool::Pool;
use crate::protocol::quorum::Quorum;
use crate::reader::Reader;
use crate::reused_ids::{self, ReusedIds};
use crate::writer::Writer;
use crate::{health, recovery, restore};
use bytes::Bytes;
use magnetar_common::Environment;
use magnetar_common::bookies::{BookieDirectory, Bookies};
use magnetar_common::metadata::{Expect, MetadataError, SharedMetadata, version_of_put};
use magnetar_common::net::tls::TlsClient;
use magnetar_common::pools::PoolName;
use magnetar_common::sizes::FRAME_OVERHEAD_BYTES;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The options for a new ledger. The sizes must satisfy 64 >= ensemble >= write quorum >= ack quorum >= 1.
#[derive(Clone, Debug)]
pub struct LedgerOptions {
    /// The ensemble size (E): the number of bookies that the ledger is striped across.
    pub ensemble: u32,
    /// The write quorum (Qw): the number of bookies that each entry is written to.
    pub write_quorum: u32,
    /// The ack quorum (Qa): the number of bookies that must store an entry durably before it is acknowledged.
    pub ack_quorum: u32,
    /// The password from which the ledger's master key is derived. Pulsar uses an empty password.
    pub password: Bytes,
    /// Application-defined properties, which are stored in the ledger's metadata.
    pub custom: BTreeMap<String, Bytes>,
}

/// A client for all ledgers of a cluster. Cloning is cheap, and clones share their bookie connections.
#[derive(Clone, magnetar_common::ThreadSafe)]
pub struct Client {
    shared: Arc<Shared>,
}

struct Shared {
    metadata: SharedMetadata,
    directory: BookieDirectory,
    topology: TopologyWatch,
    space: FreeSpaceCache,
    replacements: Replacements,
    pool: Pool,
    env: Environment,
    config: ClientConfig,
    ids: Arc<LedgerIdAllocator>,
    probes: Arc<health::Probes>,
    reused_ids: ReusedIds,
    bad_replicas: BadReplicas,
    locality: Locality,
    restore_mode: tokio::sync::watch::Receiver<bool>,
}

impl Client {
    /// Creates a client that watches the bookie registrations and connects to bookies on demand. Must be
    /// called within a tokio runtime.
    #[magnetar_common::boxed]
    pub async fn new(
        metadata: SharedMetadata,
        env: Environment,
        config: ClientConfig,
    ) -> Result<Self, LedgerError> {
        let tls = config.tls.clone().map(TlsClient::load).transpose();
        let tls = tls.map_err(|error| LedgerError::Tls(error.to_string()))?.map(Arc::new);
        let directory = BookieDirectory::follow(metadata.clone()).await?;
        let topology = TopologyWatch::follow(metadata.clone()).await?;
        let restore_mode = restore::follow(metadata.clone(), env.clock.clone()).await?;
        let space = FreeSpaceCache::default();
        let load = Arc::new(Load::new(config.lag_bytes_max));
        let context = Context { directory: directory.clone(), env: env.clone(), tls, load };
        let pool = Pool::new(context, config.slow);
        let ids = Arc::new(LedgerIdAllocator::new(metadata.clone(), env.clock.clone()));
        let probes = Arc::new(health::Probes::new(ids.clone()));
        health::spawn_latency_monitor(&pool, probes.clone());
        let shared = Shared {
            metadata,
            directory,
            topology,
            space,
            replacements: Replacements::default(),
            pool,
            env,
            config,
            ids,
            probes,
            reused_ids: ReusedIds::default(),
            bad_replicas: BadReplicas::default(),
            locality: Locality::default(),
            restore_mode,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Creates an open ledger on `ensemble` writable bookies, which [`placement`](crate::placement) chooses.
    /// The ledger's metadata is durable when this returns. Cancelling the call may leave an empty ledger
    /// behind.
    #[magnetar_common::boxed]
    pub async fn create(&self, options: LedgerOptions) -> Result<Writer, LedgerError> {
        loop {
            let id = self.reserve_id().await?;
            if let Some(writer) = self.create_as(id, options.clone()).await? {
                return Ok(writer);
            }
            tracing::warn!(ledger = %id, "the ledger id may already be in use; retrying with a new id");
        }
    }

    /// Allocates an unused ledger id for [`Self::create_as`]. The bookies are checked too, because a metadata
    /// store that was restored from a backup can repeat ids: no bookie that responds has a ledger with the
    /// returned id.
    #[magnetar_common::boxed]
    pub async fn new_id(&self) -> Result<LedgerId, LedgerError> {
        reused_ids::new_id(self).await
    }

    /// Allocates a ledger id for [`Self::create_as`] or [`Self::draft_reserved`]. Unlike [`Self::new_id`], this
    /// does not ask every bookie of a large cluster, because those functions ask the ledger's ensemble.
    #[magnetar_common::boxed]
    pub async fn reserve_id(&self) -> Result<LedgerId, LedgerError> {
        reused_ids::reserve_id(self).await
    }

    /// Makes sure that every ledger of the cluster that is created from now on gets a higher id than `id`.
    pub async fn skip_ids_up_to(&self, id: LedgerId) -> Result<(), LedgerError> {
        if self.shared.ids.allocate().await? <= id {
            self.shared.ids.start_new_range(id).await?;
        }
        Ok(())
    }

    /// Creates a ledger like [`Self::create`], but with an id from [`Self::new_id`]. A caller that stores the
    /// id first can find the ledger again after a crash. Returns `None` if the id is in use or cannot be
    /// shown to be unused.
    #[magnetar_common::boxed]
    pub async fn create_as(
        &self,
        id: LedgerId,
        options: LedgerOptions,
    ) -> Result<Option<Writer>, LedgerError> {
        if !reused_ids::wait_for_eligible(self, id, &options).await? {
            return Ok(None);
        }
        let draft = self.draft(id, options)?;
        match self.metadata_store().transact(vec![draft.put()]).await {
            Ok(versions) => Ok(Some(self.begin(draft, version_of_put(versions.first())?))),
            Err(MetadataError::Conflict { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Opens a ledger for reading without fencing its writer. If the ledger is not closed, the reader ends at
    /// the last add confirmed (LAC) that the bookies currently report, which may be a few entries behind the
    /// writer.
    #[magnetar_common::boxed]
    pub async fn open(&self, id: LedgerId, password: &[u8]) -> Result<Reader, LedgerError> {
        let record = metadata::read(self.metadata_store(), id).await?.metadata;
        check_password(id, &record, password)?;
        let reader = Reader::from_metadata(self.clone(), id, record.clone())?;
        if !matches!(record.state, LedgerState::Closed { .. })
            && let Some(last) = LastSegment::plain(self, id, &record)?.last_add_confirmed().await?
        {
            let (header, _) = reader.read_one(last).await?;
            reader.advance(last, header.length);
        }
        Ok(reader)
    }

    /// Recovers a ledger: fences its writer, finds its last entry, makes every entry up to that one durable
    /// on an ack quorum, and closes the ledger. The call is idempotent, and concurrent recoveries all get the
    /// same last entry. After an error the ledger is not closed, and recovery can be retried.
    #[magnetar_common::boxed]
    pub async fn recover(&self, id: LedgerId, password: &[u8]) -> Result<Reader, LedgerError> {
        self.find_end(id, password).await?.close().await
    }

    /// Recovers a ledger like [`Self::recover`], but leaves the last step to the caller, who can close or delete the
    /// ledger in its own transaction. If the caller does neither, the ledger can be recovered again.
    #[magnetar_common::boxed]
    pub async fn find_end(&self, id: LedgerId, password: &[u8]) -> Result<LedgerEnd, LedgerError> {
        let versioned = metadata::read(self.metadata_store(), id).await?;
        check_password(id, &versioned.metadata, password)?;
        recovery::find_end(self, id, versioned).await
    }

    /// Deletes a ledger's metadata. The bookies garbage-collect its entries later. Returns
    /// [`LedgerError::NoSuchLedger`] if the ledger does not exist.
    #[magnetar_common::boxed]
    pub async fn delete(&self, id: LedgerId) -> Result<(), LedgerError> {
        match self.metadata_store().delete(&ledger_path(id), Expect::Any).await {
            Err(MetadataError::NotFound { .. }) => Err(LedgerError::NoSuchLedger(id)),
            other => Ok(other?),
        }
    }

    /// Reads a ledger's metadata from the metadata store.
    #[magnetar_common::boxed]
    pub async fn metadata(&self, id: LedgerId) -> Result<LedgerMetadata, LedgerError> {
        Ok(metadata::read(self.metadata_store(), id).await?.metadata)
    }

    /// Returns whether every bookie reports that it does not have the ledger. This happens when the metadata
    /// store is restored from a backup that predates the ledger's deletion: the metadata is back, but the
    /// entries are gone. Returns false if any bookie is unavailable or has lost data, and in restore mode.
    #[magnetar_common::boxed]
    pub async fn is_gone(&self, id: LedgerId) -> Result<bool, LedgerError> {
        reused_ids::is_gone(self, id).await
    }

    /// Returns the corrupt replicas that this client has read. Each of those reads fell back to another
    /// replica or failed.
    pub fn bad_replicas(&self) -> BadReplicaReport {
        self.shared.bad_replicas.snapshot()
    }

    /// Queries the disk space of the bookie at `host:port`. Returns `None` if the bookie does not respond or
    /// does not report its space. Cancel-safe.
    pub async fn disk_space(&self, address: &str) -> Option<DiskSpace> {
        info::disk_space(self.pool().context(), address).await.ok()
    }

    /// Writes a small entry that belongs to no ledger to a bookie, and returns the time until it was durable. Returns `None`
    /// if the write fails. Cancel-safe.
    pub async fn write_latency(&self, bookie: &BookieId) -> Option<std::time::Duration> {
        self.shared.probes.probe(self.pool(), bookie).await
    }

    /// Returns the sum of the disk space of a pool's running bookies that report it, and their number. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn space_of_pool(&self, pool: &PoolName) -> Option<(DiskSpace, u64)> {
        let bookies = self.directory().now();
        let addresses = Vec::from_iter(
            bookies
                .writable()
                .chain(bookies.read_only())
                .filter(|(_, info)| info.pool == *pool)
                .map(|(_, info)| info.address()),
        );
        let reports =
            futures::future::join_all(addresses.iter().map(|address| self.disk_space(address))).await;
        let mut sum = DiskSpace { free_bytes: 0, total_bytes: 0 };
        let mut count = 0;
        for space in reports.into_iter().flatten().filter(|space| space.total_bytes > 0) {
            sum.free_bytes = sum.free_bytes.saturating_add(space.free_bytes);
            sum.total_bytes = sum.total_bytes.saturating_add(space.total_bytes);
            count += 1;
        }
        (count > 0).then_some((sum, count))
    }

    /// Returns a pool's writable bookie that accepts the least, with the size of its largest entry. Any of them may come to
    /// replace one of a ledger's own.
    pub fn lowest_entry_limit(&self, pool: &PoolName) -> Option<(usize, BookieId)> {
        let bookies = self.directory().now();
        let limits = bookies.writable_in(pool).filter_map(|(id, _)| Some((bookies.frame_bytes_max(id)?, id)));
        let (frame_bytes, bookie) = limits.min()?;
        Some((frame_bytes.saturating_sub(FRAME_OVERHEAD_BYTES), bookie.clone()))
    }

    /// Returns the registered bookies, as this client last saw them.
    pub fn bookies(&self) -> Arc<Bookies> {
        self.directory().now()
    }

    /// Returns whether an operator has put any bookie into a group.
    pub fn has_bookie_groups(&self) -> bool {
        !self.topology().now().is_empty()
    }

    pub(crate) fn report_bad(&self, bad: BadReplica) {
        self.shared.bad_replicas.report(bad);
    }

    pub(crate) fn config(&self) -> &ClientConfig {
        &self.shared.config
    }

    pub(crate) fn locality(&self) -> &Locality {
        &self.shared.locality
    }

    pub(crate) fn ids(&self) -> &LedgerIdAllocator {
        &self.shared.ids
    }

    pub(crate) fn restore_mode(&self) -> &tokio::sync::watch::Receiver<bool> {
        &self.shared.restore_mode
    }

    pub(crate) fn reused_ids(&self) -> &ReusedIds {
        &self.shared.reused_ids
    }

    /// Returns the metadata store that this client uses.
    pub fn metadata_store(&self) -> &SharedMetadata {
        &self.shared.metadata
    }

    pub(crate) fn directory(&self) -> &BookieDirectory {
        &self.shared.directory
    }

    pub(crate) fn topology(&self) -> &TopologyWatch {
        &self.shared.topology
    }

    pub(crate) fn space(&self) -> &FreeSpaceCache {
        &self.shared.space
    }

    pub(crate) fn replacements(&self) -> &Replacements {
        &self.shared.replacements
    }

    pub(crate) fn placement_policy(&self) -> &PlacementPolicy {
        &self.shared.config.placement
    }

    pub(crate) fn pool(&self) -> &Pool {
        &self.shared.pool
    }

    /// Returns the clock and the network that the client uses.
    pub fn env(&self) -> &Environment {
        &self.shared.env
    }
}

fn check_password(id: LedgerId, record: &LedgerMetadata, password: &[u8]) -> Result<(), LedgerError> {
    if record.password.as_ref() == password { Ok(()) } else { Err(LedgerError::Unauthorized(id)) }
}

/// Returns the quorum sizes from a ledger's metadata, or a `DamagedMetadata` error if they are out of range.
pub(crate) fn quorum_of(id: LedgerId, record: &LedgerMetadata) -> Result<Quorum, LedgerError> {
    Quorum::new(record.ensemble_size, record.write_quorum, record.ack_quorum)
        .map_err(|error| LedgerError::DamagedMetadata { ledger: id, reason: error.to_string() })
}
