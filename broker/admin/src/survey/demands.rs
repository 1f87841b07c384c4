//! Finds the namespaces and topics whose policies decide how many bookies their ledgers need, and which ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{StoreError, TOPIC_POLICIES};
use magnetar_common::layout;
use magnetar_common::pools::{Layer, PoolName, ServerSet};
use magnetar_common::topic_name::{TopicName, decode};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Bookie;

/// The parent keys of the policy records, each with a text that a record has if it sets quorums or bookie groups.
const RECORDS: [(&str, &str); 3] = [
    (layout::POLICIES, "bookkeeperEnsemble"),
    (layout::LOCAL_POLICIES, "bookkeeperAffinityGroupPrimary"),
    (TOPIC_POLICIES, "bookkeeperEnsemble"),
];
const PAGE_RECORDS: usize = 500;
/// Maximum number of different demands.
const DEMANDS_MAX: usize = 1_000;
/// The primary group that stands for all bookies.
const ANY_GROUP: &str = "*";

/// A scan is reused for this many times its own duration.
const REUSE_FACTOR: u32 = 20;
/// Time for which a caller waits for a scan, before it takes the previous one.
const SCAN_WAIT: Duration = Duration::from_secs(2);
/// Time for which an expired scan is still returned while the next one is running.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

/// The ensemble size and the quorums of a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct LedgerQuorums {
    pub ensemble: u32,
    pub write: u32,
    pub ack: u32,
}

impl LedgerQuorums {
    pub(crate) fn of(config: &BrokerConfig) -> Self {
        LedgerQuorums { ensemble: config.ensemble, write: config.write_quorum, ack: config.ack_quorum }
    }
}

/// The bookies that the new ledgers of some namespaces or topics need.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BookieDemand")]
pub struct Demand {
    /// The first holder of this demand, as in `namespace shop/eu`.
    pub holder: String,
    /// Number of further holders.
    pub others: u64,
    pub quorums: LedgerQuorums,
    /// The pool of the bookies.
    #[serde(default)]
    pub pool: PoolName,
    /// The groups of the bookie affinity. Without any, all bookies of the pool may be used.
    pub groups: BTreeSet<String>,
}

impl Demand {
    /// Returns the demand of the topics that follow a broker's flags in the default pool, as the cluster's own do.
    pub fn of_broker(id: &str, quorums: LedgerQuorums) -> Demand {
        Demand {
            holder: format!("broker {id}"),
            others: 0,
            quorums,
            pool: PoolName::default(),
            groups: BTreeSet::new(),
        }
    }

    /// Names the holders, as in `namespace shop/eu and 2 more`.
    pub fn holders(&self) -> String {
        match self.others {
            0 => self.holder.clone(),
            others => format!("{} and {others} more", self.holder),
        }
    }

    /// Counts the bookies that can take a new ledger. As in placement, a bookie without a group serves every affinity.
    pub fn count_usable<'a>(&self, bookies: impl IntoIterator<Item = &'a Bookie>) -> usize {
        let set = ServerSet { primary: self.groups.clone(), ..ServerSet::of(self.pool.clone()) };
        let is_allowed = |bookie: &Bookie| {
            set.tier(&self.pool, !bookie.groups.is_empty(), |group| bookie.groups.contains(group)).is_some()
        };
        bookies.into_iter().filter(|bookie| bookie.is_writable_in(&self.pool) && is_allowed(bookie)).count()
    }
}

/// The demands of all policies.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "BookieDemands")]
pub struct Demands {
    pub known: Vec<Demand>,
    /// The reason why some demands may be missing.
    pub error: Option<String>,
}

impl Demands {
    /// Scans all policy records.
    pub(crate) async fn read(node: &Node) -> Demands {
        let mut found = Found::default();
        if let Err(error) = found.scan_all(node).await {
            found.error = Some(error.to_string());
        }
        Demands { known: found.demands.into_values().collect(), error: found.error }
    }
}

#[derive(Default)]
struct Found {
    demands: BTreeMap<(LedgerQuorums, PoolName, BTreeSet<String>), Demand>,
    /// Whether a tenant or a namespace names a pool of bookies.
    has_pools: bool,
    /// The namespaces that were counted. One can have a record below two parents.
    namespaces: BTreeSet<String>,
    error: Option<String>,
}

impl Found {
    async fn scan_all(&mut self, node: &Node) -> Result<(), StoreError> {
        for (parent, marker) in RECORDS {
            self.scan(node, parent, marker).await?;
        }
        // A namespace can inherit its pool, which its own record then does not show.
        if self.has_pools {
            for (namespace, choice) in node.store.pool_choices().await?.namespaces {
                if choice.bookies.is_some() {
                    self.add(node, &namespace).await?;
                }
            }
        }
        Ok(())
    }

    async fn scan(&mut self, node: &Node, parent: &str, marker: &str) -> Result<(), StoreError> {
        let prefix = format!("{parent}/");
        let mut last = None;
        loop {
            let page = node.metadata.scan(&prefix, last.as_deref(), PAGE_RECORDS).await?;
            for (key, record) in &page {
                self.has_pools |=
                    memchr::memmem::find(&record.bytes, Layer::Bookies.property().as_bytes()).is_some();
                if memchr::memmem::find(&record.bytes, marker.as_bytes()).is_none() {
                    continue;
                }
                match self.add(node, &key[prefix.len()..]).await {
                    Ok(()) => {}
                    Err(error @ StoreError::Metadata(_)) => return Err(error),
                    Err(error) => self.error = Some(error.to_string()),
                }
            }
            if page.len() < PAGE_RECORDS {
                return Ok(());
            }
            last = page.last().map(|(key, _)| key.clone());
        }
    }

    /// Adds the demand of the namespace or the topic whose record has this path below its parent.
    async fn add(&mut self, node: &Node, path: &str) -> Result<(), StoreError> {
        let topic_in = |tenant: &str, namespace: &str, local: &str| {
            format!("persistent://{tenant}/{namespace}/{local}").parse::<TopicName>().ok()
        };
        let (holder, policies) = match Vec::from_iter(path.split('/'))[..] {
            [tenant, namespace] if self.namespaces.insert(path.to_owned()) => {
                let Some(topic) = topic_in(tenant, namespace, "any") else { return Ok(()) };
                (format!("namespace {path}"), node.policies.with_own(&topic, &Default::default()).await?)
            }
            [tenant, namespace, "persistent", local] => {
                let topic = decode(local).and_then(|local| topic_in(tenant, namespace, &local));
                let Some(topic) = topic else { return Ok(()) };
                (format!("topic {topic}"), node.policies.of(&topic).await?)
            }
            _ => return Ok(()),
        };
        let quorums = match policies.quorums {
            Some(own) => LedgerQuorums { ensemble: own.ensemble, write: own.write, ack: own.ack },
            None => LedgerQuorums::of(&node.config),
        };
        let ServerSet { pool, primary, secondary } = policies.isolation.servers;
        let mut groups = BTreeSet::new();
        if !primary.is_empty() && !primary.contains(ANY_GROUP) {
            groups = &primary | &secondary;
        }
        let key = (quorums, pool.clone(), groups.clone());
        if let Some(demand) = self.demands.get_mut(&key) {
            demand.others += 1;
        } else if self.demands.len() < DEMANDS_MAX {
            self.demands.insert(key, Demand { holder, others: 0, quorums, pool, groups });
        } else {
            self.error = Some(format!("there are more than {DEMANDS_MAX} different policies"));
        }
        Ok(())
    }
}

/// The latest scan, so that each open console does not scan all policies itself.
#[derive(Default)]
pub(crate) struct RecentDemands {
    /// The demands, and the time at which they expire.
    last: Mutex<Option<(Demands, Duration)>>,
    scanning: Arc<tokio::sync::Mutex<()>>,
}

impl RecentDemands {
    pub(crate) async fn get(self: &Arc<Self>, service: &Arc<BrokerService>) -> Demands {
        let asked = service.clock.now();
        if let Some(demands) = self.valid_at(asked) {
            return demands;
        }
        // The scan has its own task, because in a large cluster it outlasts every caller.
        if let Ok(turn) = Arc::clone(&self.scanning).try_lock_owned() {
            let recent = Arc::clone(self);
            let service = Arc::clone(service);
            tokio::spawn(async move {
                let demands = Demands::read(&service).await;
                let now = service.clock.now();
                let reuse = REUSE_FACTOR * now.saturating_sub(asked);
                let reuse = if demands.error.is_some() { reuse.min(SCAN_WAIT) } else { reuse };
                *recent.last.lock() = Some((demands, now + reuse));
                drop(turn);
            });
        }
        tokio::select! {
            biased;
            _ = self.scanning.lock() => {}
            () = service.clock.sleep(service.inventory.timeout(SCAN_WAIT)) => {}
        }
        let pending = || Demands { known: Vec::new(), error: Some("they are still being read".to_owned()) };
        self.valid_at(asked.saturating_sub(GRACE_PERIOD)).unwrap_or_else(pending)
    }

    fn valid_at(&self, time: Duration) -> Option<Demands> {
        let last = self.last.lock();
        last.as_ref().filter(|(_, expires)| time <= *expires).map(|(demands, _)| demands.clone())
    }
}
