//! Keeps the released way to open a topic outside a broker.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::{MlConfig, MlEnv};
use magnetar_broker_topic::{ProducerNames, Purpose, ResourceGroups, TailBudget, TopicLimits};
use magnetar_common::Environment;
use magnetar_common::topic_name::TopicName;
use tokio::sync::Semaphore;

use super::{Adapter, Handle, PolicySource, TopicError, adapt, inner};

/// Dependencies and settings that all topics of a broker share. Cheap to clone.
#[derive(Clone)]
pub struct TopicEnv {
    pub managed_ledgers: MlEnv,
    pub config: MlConfig,
    pub environment: Environment,
    pub limits: TopicLimits,
    pub names: Arc<ProducerNames>,
    /// This broker's name in stats (`ownerBroker`).
    pub broker: Arc<str>,
    pub policies: Arc<dyn PolicySource>,
    /// Memory budget for the tail caches of all topics.
    pub tail_budget: Arc<TailBudget>,
    /// Memory budget for the entries that all subscriptions read from bookies.
    pub read_budget: Arc<TailBudget>,
    /// Semaphore that limits how many topics are compacted at the same time.
    pub compactions: Arc<Semaphore>,
    /// The writer that stores dead letters in other topics.
    pub elsewhere: Arc<dyn StoreElsewhere>,
    pub groups: Arc<ResourceGroups>,
    /// Channel that receives the names of inactive topics that may be deleted.
    pub unused: tokio::sync::mpsc::UnboundedSender<Arc<str>>,
}

impl From<TopicEnv> for inner::TopicEnv {
    fn from(released: TopicEnv) -> Self {
        Self {
            managed_ledgers: released.managed_ledgers,
            config: released.config,
            environment: released.environment,
            limits: released.limits,
            large_entries: Arc::default(),
            names: released.names,
            broker: released.broker,
            policies: adapt(released.policies),
            tail_budget: released.tail_budget,
            read_budget: released.read_budget,
            accounts: Default::default(),
            compactions: released.compactions,
            groups: released.groups,
            unused: released.unused,
            dead_letters: adapt(released.elsewhere),
            coordinators: None,
            replicators: None,
            readers: None,
            storage_quotas: Arc::default(),
            backup_hold: Default::default(),
            policies_validity: Default::default(),
            tier: None,
            meters: None,
        }
    }
}

/// A writer that stores entries in other topics, whichever broker owns them.
pub trait StoreElsewhere: Send + Sync + 'static {
    /// Stores an entry (its bytes from the checksum magic 0x0e01 on) in `topic`. Resolves once the entry is
    /// durable there and a subscription of that topic retains it. After an error the entry may or may not be
    /// stored. The future has its own timeout, which allows a few seconds more than the topic needs.
    fn store(&self, topic: TopicName, entry: Bytes) -> BoxFuture<'static, Result<(), String>>;
}

impl inner::DeadLetterWriter for Adapter<dyn StoreElsewhere> {
    fn store(&self, topic: TopicName, entry: Bytes, _: bool) -> BoxFuture<'static, Result<(), String>> {
        self.0.store(topic, entry)
    }
}

/// Opens the topic's managed ledger and cursors (creating the ledger if there is none), and starts its task.
/// A non-persistent topic has neither.
///
/// Opening fences any earlier owner of the ledger, so none of its further writes are acknowledged.
pub async fn open(env: TopicEnv, name: TopicName, purpose: Purpose) -> Result<Handle, TopicError> {
    inner::open(env.into(), name, purpose).await.map(Into::into).map_err(Into::into)
}
