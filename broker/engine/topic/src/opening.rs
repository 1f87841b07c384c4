//! Opens a topic: defines its dependencies, and takes over the ledgers and cursors of earlier owners.

use std::fmt::Display;
use std::sync::Arc;

use futures::future::{OptionFuture, join, join4};
use magnetar_broker_log::cursor::{CursorStore, StoredCursor, TakenOver};
use magnetar_broker_log::managed_ledger::{Conditions, ManagedLedger, MlConfig, MlEnv, SharedSetting};
use magnetar_broker_log::offload::Tier;
use magnetar_common::Environment;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::metadata::{MetadataError, SilenceWatch};
use magnetar_common::runtime::chained;
use magnetar_common::topic_name::{Domain, SYSTEM_TENANT, TopicName};
use tokio::sync::{Semaphore, mpsc};

use super::accounts::{self, Accounts};
use super::actor::{TOPIC_FAILURES, Topic, run};
use super::compaction;
use super::counting::Counts;
use super::cut_off::find_cut_off;
use super::delivery::{TailBudget, TailCache};
use super::error::TopicError;
use super::event::Events;
use super::gauges::{GaugeWriter, SharedStatus};
use super::handle::Handle;
use super::log::Log;
use super::mailbox::mailbox;
use super::memory_log::MemoryLog;
use super::operation::Operations;
use super::publishing::{DEDUPLICATION_CURSOR, DeduplicationRecovery, ProducerNames, Publishing};
use super::rates::ResourceGroups;
use super::request::Name;
use super::state::{PendingWork, TopicState};
use super::subscription::{DeadLetterWriter, Subscriptions, take_over_cursors};
use super::upkeep::{StorageTimes, Upkeep};
use crate::dispatch::Limits;
use crate::meters::Meters;
use crate::policies::{PolicySource, TopicPolicies};
use crate::replication::Replicators;
use crate::retention::TopicRecord;
use crate::storage_quota::StorageQuotas;
use crate::termination::SEALED_PROPERTY;
use crate::transactions::{self, Coordinators};
use crate::{BackupHold, ReaderRegistry};

/// The memory that is charged for a loaded topic.
const TOPIC_BYTES: usize = 32 << 10;
/// The size of the tail cache and of a read of a topic in memory. Both only save a wake-up there.
const MEMORY_TOPIC_CACHE_BYTES: usize = 256 << 10;

/// Dependencies and settings that all topics of a broker share. Cheap to clone.
#[derive(Clone, magnetar_common::ThreadSafe)]
pub struct TopicEnv {
    pub managed_ledgers: MlEnv,
    pub config: MlConfig,
    pub environment: Environment,
    pub limits: TopicLimits,
    /// The broker's message size limit.
    pub message_bytes_max: usize,
    pub names: Arc<ProducerNames>,
    /// This broker's name in stats (`ownerBroker`).
    pub broker: Arc<str>,
    pub policies: Arc<dyn PolicySource>,
    /// Memory budget for the tail caches of all topics.
    pub tail_budget: Arc<TailBudget>,
    /// Memory budget for the entries that all subscriptions read from bookies.
    pub read_budget: Arc<TailBudget>,
    pub accounts: Accounts,
    /// Semaphore that limits how many topics are compacted at the same time.
    pub compactions: Arc<Semaphore>,
    /// The writer that stores dead letters in other topics.
    pub dead_letters: Arc<dyn DeadLetterWriter>,
    /// The transaction coordinators. Without them, topics reject transactions.
    pub coordinators: Option<Arc<dyn Coordinators>>,
    /// The broker's replicators. Without them, topics are not replicated.
    pub replicators: Option<Arc<dyn Replicators>>,
    /// The records of readers and the offsets of Kafka's groups. Without them, every reader is a subscription.
    pub readers: Option<Arc<dyn ReaderRegistry>>,
    pub storage_quotas: Arc<StorageQuotas>,
    pub backup_hold: Arc<BackupHold>,
    /// The time until which the topics may remove messages by the policies that they have.
    pub policies_validity: Arc<crate::Validity>,
    pub metadata_silence: SilenceWatch,
    /// The broker's object stores, if it has any.
    pub tier: Option<Arc<Tier>>,
    /// The broker's measurements, to which topics add their own.
    pub meters: Option<Arc<Meters>>,
    pub groups: Arc<ResourceGroups>,
    /// Channel that receives the names of inactive topics that may be deleted.
    pub unused: mpsc::UnboundedSender<Name>,
}

/// Memory limits of one topic.
#[derive(Clone, Copy, Debug)]
pub struct TopicLimits {
    /// Maximum size of the tail cache, which holds the newest entries for consumers that keep up.
    pub tail_cache_bytes: usize,
    /// Maximum bytes that a subscription reads from bookies ahead of its consumers.
    pub read_ahead_bytes: usize,
    /// Maximum memory in which a compaction finds the superseded messages, if its tenant's share is not lower. A table
    /// whose keys need more takes several passes.
    pub compaction_bytes: usize,
    pub dispatch: Limits,
}

impl TopicLimits {
    /// Returns the limits for a broker whose tail caches have `total_bytes` together.
    pub fn with_tail_cache(total_bytes: usize) -> Self {
        let defaults = TopicLimits::default();
        TopicLimits { tail_cache_bytes: defaults.tail_cache_bytes.max(total_bytes / 16), ..defaults }
    }
}

impl Default for TopicLimits {
    fn default() -> Self {
        TopicLimits {
            tail_cache_bytes: 16 * 1024 * 1024,
            read_ahead_bytes: 4 * 1024 * 1024,
            compaction_bytes: usize::MAX,
            dispatch: Limits::default(),
        }
    }
}

/// The reason for loading a topic. It only tunes the load; every loaded topic serves all requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Read,
    /// A producer is about to connect, so the load also opens a ledger for writing if it can.
    Publish,
    /// Maintenance is due on a topic that has had no client for a long time, so trimming does not wait for
    /// readers to reconnect.
    Tidy,
}

/// Opens the topic's managed ledger and cursors (creating the ledger if there is none), and starts its task.
/// A non-persistent topic has neither.
///
/// Opening fences any earlier owner of the ledger, so none of its further writes are acknowledged.
#[magnetar_common::boxed]
pub async fn open(env: TopicEnv, name: TopicName, purpose: Purpose) -> Result<Handle, TopicError> {
    open_if(env, name, purpose, Conditions::NONE).await
}

/// Opens a topic like [`open`], but fails with [`TopicError::NotFound`] if one of the conditions does not
/// hold.
#[magnetar_common::boxed]
pub async fn open_if(
    mut env: TopicEnv,
    name: TopicName,
    purpose: Purpose,
    conditions: Conditions,
) -> Result<Handle, TopicError> {
    let not_ready =
        |what: &str, error: &dyn Display| TopicError::NotReady(format!("could not {what}: {error}"));
    let mut record = TopicRecord::default();
    let (log, policies, cursors) = if name.domain() == Domain::NonPersistent {
        check_non_persistent(&env, conditions).await?;
        let policies = env.policies.of(&name).await;
        let policies = policies.map_err(|error| not_ready("read the topic's policies", &error))?;
        (Log::nothing(None), policies, Vec::new())
    } else {
        let ml_name = name.managed_ledger_name();
        // These reads precede the takeover and run concurrently. They also reserve the next ledger's id if
        // the topic is loaded for publishing.
        let (policies, read, found, cursors) = join4(
            env.policies.of(&name),
            OptionFuture::from(env.readers.as_ref().map(|readers| readers.read(name.as_str()))),
            ManagedLedger::look(&env.managed_ledgers, &ml_name, purpose == Purpose::Publish),
            CursorStore::list(&env.managed_ledgers, &ml_name),
        )
        .await;
        let policies = policies.map_err(|error| not_ready("read the topic's policies", &error))?;
        let cursors = cursors.map_err(|error| not_ready("list the cursors", &error))?;
        if let Some(read) = read {
            record = read.map_err(|error| not_ready("read the record of the topic's readers", &error))?;
        }
        let unopened = |error| not_ready("open the managed ledger", &error);
        let mut found = found.map_err(unopened)?;
        // No cursor is touched before the conditions are known to hold. Cursors with ledgers are recovered together with
        // the log, and need a check of their own. Others follow the log's takeover, which includes the check.
        let recovers_cursors = cursors.iter().any(StoredCursor::has_ledger);
        if recovers_cursors {
            let holds = found.check(&conditions, &env.managed_ledgers.metadata).await;
            if !holds.map_err(|error| not_ready("check that this broker may load the topic", &error))? {
                return Err(TopicError::NotFound);
            }
        }
        crash_points::reached(CrashPoint::TopicRead).await;
        // Cursor ledgers use the same pool, bookie groups and quorums as the topic's ledgers.
        let quorums = policies.quorums.unwrap_or(env.config.quorums);
        env.config.isolation = SharedSetting::new(policies.isolation.clone());
        env.config.cursor_quorums = SharedSetting::new(Some(quorums));
        let config = MlConfig { quorums, ..env.config.clone() };
        let taking = take_over_cursors(&env.managed_ledgers, &config, &ml_name, cursors, &conditions);
        let opening =
            ManagedLedger::open_if(env.managed_ledgers.clone(), &ml_name, config.clone(), found, &conditions);
        let opening = async { opening.await.map_err(unopened)?.ok_or(TopicError::NotFound) };
        let (mut ml, cursors) = if recovers_cursors {
            let (ml, cursors) = join(opening, taking).await;
            (ml?, cursors?)
        } else {
            let ml = opening.await?;
            (ml, taking.await?)
        };
        if let Some(tier) = &env.tier {
            ml.set_tier(Arc::clone(tier));
        }
        (Log::Stored(Box::new(ml)), policies, cursors)
    };
    start(env, name, purpose, log, policies, record, cursors).await
}

/// Starts a topic that keeps its entries in memory until its only subscription, a queue, has acknowledged them. No
/// registry knows the topic, so the caller must pass on changes of its policies. It ends with its last handle.
#[magnetar_common::boxed]
pub async fn open_in_memory(mut env: TopicEnv, name: TopicName) -> Result<(Handle, MemoryLog), TopicError> {
    let kept = MemoryLog::new(
        env.accounts.of_tenant(name.namespace().tenant()).charge(accounts::Purpose::Queues, 0),
    );
    // A stored topic may have the same name, and must not be taken for this one.
    env.unused = mpsc::unbounded_channel().0;
    env.replicators = None;
    env.limits.tail_cache_bytes = MEMORY_TOPIC_CACHE_BYTES;
    env.limits.read_ahead_bytes = MEMORY_TOPIC_CACHE_BYTES;
    let handle = start(
        env,
        name,
        Purpose::Publish,
        Log::nothing(Some(kept.clone())),
        TopicPolicies::default(),
        TopicRecord::default(),
        Vec::new(),
    )
    .await?;
    Ok((handle, kept))
}

async fn start(
    env: TopicEnv,
    name: TopicName,
    purpose: Purpose,
    log: Log,
    policies: TopicPolicies,
    record: TopicRecord,
    cursors: Vec<TakenOver>,
) -> Result<Handle, TopicError> {
    let (sender, mailbox) = mailbox();
    let (events, mut reported) = Events::new();
    let is_sealing =
        log.stored().is_ok_and(|ml| ml.terminated().is_none() && ml.property(SEALED_PROPERTY).is_some());
    let state = TopicState {
        name: Arc::from(name.as_str()),
        partition: name.partition().and_then(|n| i32::try_from(n).ok()),
        cache: TailCache::new(env.limits.tail_cache_bytes, Arc::clone(&env.tail_budget)),
        policies: TopicPolicies::default(),
        record: Box::new(record),
        storage: log.is_stored().then(|| env.storage_quotas.meter(&name)),
        retention_pause: None,
        restored_ms: crate::backup::restore_times(&log).map_or(0, |(_, restore_ms)| restore_ms),
        terminated: is_sealing || log.stored().is_ok_and(|ml| ml.terminated().is_some()),
        is_sealing,
        transactions: None,
        replicators: Box::default(),
        replicators_retry_at: None,
        operations: Operations::default(),
        unstable_from: None,
        meters: env.meters.clone().filter(|_| name.namespace().tenant() != SYSTEM_TENANT),
        traffic: env.meters.as_ref().and_then(|meters| meters.traffic.of(&name)),
        cut_off: None,
        counts: Counts::new(log.ledgers()),
        log,
        index: None,
        converter: std::sync::OnceLock::new(),
        shared_reads: std::sync::OnceLock::new(),
        ages: StorageTimes::default(),
        events,
        // The previous owner may have stopped before it finished trimming.
        due: PendingWork { trim: true, expire_groups: true, ..PendingWork::default() },
        failed: None,

        quorums: env.config.quorums,
        charge: env
            .accounts
            .of_tenant(name.namespace().tenant())
            .charge(accounts::Purpose::Topics, TOPIC_BYTES),
        env,
    };
    let status = SharedStatus::new(state.name.clone());
    let mut topic = Topic {
        meter: GaugeWriter::new(Arc::clone(&status)),
        publishing: Publishing::new(&state, mailbox.gate()),
        subscriptions: Subscriptions::new(&state),
        compaction: None,
        is_indexing: false,
        upkeep: Upkeep::new(&state, purpose),
        loaded_ms: state.now_ms(),
        state,
    };
    topic.meter.set_terminated(topic.state.terminated);
    topic.set_policies(policies);
    topic.upkeep.resume_backoff(&topic.state);
    topic.recover(cursors).await?;
    Box::pin(topic.recover_index()).await?;
    if let Some(search) = topic.state.unlocated_transactions() {
        topic.state.set_first_indexes(Box::pin(search.run()).await?);
    }
    topic.end_restored_transactions();
    topic.keep_log_for_recovery();
    Box::pin(topic.recover_replicators(&mut reported)).await?;
    topic.publish_bounds();
    if topic.state.terminated && !topic.state.is_sealing {
        let log = topic.state.log_snapshot()?;
        topic.state.cut_off = Box::pin(find_cut_off(&log, &topic.state.name)).await;
    }
    topic.measure_storage();
    if let Some(storage) = &topic.state.storage {
        storage.note_change();
    }
    topic.write_gauges(None);
    let handle = Handle::new(status, sender);
    TOPIC_FAILURES.succeeded();
    tokio::spawn(chained(run(Box::new(topic), mailbox, reported)));
    Ok(handle)
}

/// Checks the conditions for opening a non-persistent topic. Such a topic writes no metadata record, so the
/// check needs its own transaction.
async fn check_non_persistent(env: &TopicEnv, conditions: Conditions) -> Result<(), TopicError> {
    let checks = [conditions.to_open, conditions.to_create.unwrap_or_default()].concat();
    if checks.is_empty() {
        return Ok(());
    }
    match env.managed_ledgers.metadata.transact(checks).await {
        Ok(_) => Ok(()),
        Err(MetadataError::Conflict { .. }) => Err(TopicError::NotFound),
        Err(error) => {
            Err(TopicError::NotReady(format!("could not check whether the topic is being deleted: {error}")))
        }
    }
}

impl Topic {
    /// Restores subscriptions, deduplication, transactions and compaction from the cursors of earlier owners.
    async fn recover(&mut self, cursors: Vec<TakenOver>) -> Result<(), TopicError> {
        let mut of_transactions = None;
        for taken in cursors {
            let name = Name::from(taken.name());
            let (store, cursor, properties) = taken.restore(self.state.log.ledgers());
            match &*name {
                DEDUPLICATION_CURSOR => {
                    let recovery = DeduplicationRecovery::new(&self.state)?;
                    self.publishing.set_deduplication(Box::pin(recovery.run(store, cursor)).await?);
                }
                compaction::CURSOR => self.recover_compaction(store, cursor),
                transactions::CURSOR => of_transactions = Some((store, cursor)),
                _ => {
                    let stored = (store, cursor, properties);
                    self.subscriptions.restore(&name, stored, &mut self.state)?;
                }
            }
        }
        Box::pin(self.state.recover_transactions(of_transactions)).await
    }
}
