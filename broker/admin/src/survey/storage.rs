//! Reports the state of the bookies, their disk usage, and the under-replicated ledgers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::losses::{Census, Replicas};
use magnetar_common::bookies::{Bookies, ServiceInfo};
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_common::pools::PoolName;
use magnetar_proto_bookkeeper::underreplication::{marks_path, parse_mark_path};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Timeout for querying one bookie, and for reading the metadata store.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_BOOKIES: usize = 32;
const LEDGERS_MAX: usize = 1_000;

/// The placement of each bookie, by group and then by bookie id.
type Racks = BTreeMap<String, BTreeMap<String, Value>>;

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    pub bookies: Vec<Bookie>,
    /// The ids of the under-replicated ledgers, limited to the first 1,000.
    pub under_replicated_ledgers: Vec<u64>,
    /// An explanation with advice if too few bookies of the default pool are writable to create a ledger.
    pub lack: Option<String>,
    /// The error if the metadata store could not be read. The other fields are then empty.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Bookie {
    pub id: String,
    pub state: BookieState,
    /// Free space on the bookie's ledger disks. This and `total_bytes` are 0 if the bookie did not respond.
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The rack that an operator has set, or else the one that the bookie announces.
    #[serde(default)]
    pub rack: Option<String>,
    /// The pool that the bookie announces. It is null while the bookie is not registered.
    #[serde(default)]
    pub pool: Option<PoolName>,
    /// The groups by which a namespace's bookie affinity selects the bookie.
    #[serde(default)]
    pub groups: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum BookieState {
    Writable,
    ReadOnly,
    /// The bookie is registered but does not respond.
    Silent,
    /// The bookie is known to the cluster but is not currently registered.
    Away,
}

impl Bookie {
    /// Returns whether the bookie can take a new ledger of a pool. A broker of an earlier release reports no pools.
    pub fn is_writable_in(&self, pool: &PoolName) -> bool {
        self.state == BookieState::Writable && self.pool.as_ref().map_or(pool.is_default(), |own| own == pool)
    }

    pub fn used_percent(&self) -> Option<u64> {
        self.total_bytes.saturating_sub(self.free_bytes).saturating_mul(100).checked_div(self.total_bytes)
    }
}

/// Returns a recent count of the cluster's replicas, or the reason why they are unknown.
pub(crate) async fn recent_replicas(service: &BrokerService) -> Result<Census, String> {
    service.replicas.recent(service.inventory.timeout(Replicas::WAIT)).await
}

/// Returns an explanation with advice if fewer than `needed` of a pool's bookies are writable, and `None` otherwise.
pub(crate) fn too_few_bookies(bookies: &Bookies, pool: &PoolName, needed: u32) -> Option<String> {
    let writable = bookies.writable_in(pool).count();
    let read_only = bookies.read_only().filter(|(_, info)| info.pool == *pool).count();
    let has_pools = !pool.is_default() || writable < bookies.writable().count();
    let place = if has_pools { format!(" in the pool {pool}") } else { String::new() };
    let advice = match read_only {
        0 => "start bookies",
        _ => {
            "free or add disk space on the read-only bookies, end a drain with `magnetar bookie drain ID --cancel`, or start \
             more bookies"
        }
    };
    (writable < needed as usize).then(|| format!("a ledger needs {needed} writable bookies and there are {writable}{place} ({read_only} read-only); {advice}"))
}

/// A bookie that has crashed or is cut off stays registered as writable until its session ends.
fn too_few_responding(bookies: &[Bookie], needed: u32) -> Option<String> {
    let responding = bookies.iter().filter(|bookie| bookie.is_writable_in(&PoolName::default())).count();
    (responding < needed as usize).then(|| {
        format!("a ledger needs {needed} writable bookies and {responding} respond; check the others, or start more bookies")
    })
}

impl Storage {
    /// Reads the bookie registry and the under-replicated ledgers from the metadata store, and queries each
    /// registered bookie for its disk space.
    pub(crate) async fn read(node: &Node) -> Storage {
        let store = &node.metadata;
        let records = async {
            let marks = store.scan(&format!("{}/", marks_path()), None, LEDGERS_MAX).await?;
            Ok::<_, MetadataError>((
                Bookies::read(store).await?,
                store.children(layout::COOKIES).await?,
                marks,
                store.get(layout::BOOKIE_RACKS).await?,
            ))
        };
        let (registered, known, marks, racks) = match tokio::time::timeout(QUERY_TIMEOUT, records).await {
            Ok(Ok(records)) => records,
            Ok(Err(error)) => return Storage { error: Some(error.to_string()), ..Storage::default() },
            Err(_) => {
                return Storage {
                    error: Some(format!("no response within {QUERY_TIMEOUT:?}")),
                    ..Storage::default()
                };
            }
        };
        let mut all: BTreeMap<_, _> = known.into_iter().map(|id| (id, None)).collect();
        all.extend(
            registered
                .writable()
                .map(|(id, info)| (id.to_string(), Some((BookieState::Writable, info.clone())))),
        );
        all.extend(
            registered
                .read_only()
                .map(|(id, info)| (id.to_string(), Some((BookieState::ReadOnly, info.clone())))),
        );
        // Placement ignores a malformed record too.
        let racks: Racks =
            racks.and_then(|record| serde_json::from_slice(&record.bytes).ok()).unwrap_or_default();
        let bookies: Vec<Bookie> = stream::iter(all)
            .map(|(id, registration)| query_bookie(node, id, registration, &racks))
            .buffered(CONCURRENT_BOOKIES)
            .collect()
            .await;
        let needed = node.config.ensemble;
        Storage {
            lack: too_few_bookies(&registered, &PoolName::default(), needed)
                .or_else(|| too_few_responding(&bookies, needed)),
            bookies,
            under_replicated_ledgers: marks
                .iter()
                .filter_map(|(key, _)| Some(parse_mark_path(key)?.0))
                .collect(),
            error: None,
        }
    }
}

async fn query_bookie(
    node: &Node,
    id: String,
    registration: Option<(BookieState, ServiceInfo)>,
    racks: &Racks,
) -> Bookie {
    let groups = racks
        .iter()
        .filter(|(_, members)| members.contains_key(&id))
        .map(|(group, _)| group.clone())
        .collect();
    let configured = racks.values().find_map(|members| members.get(&id)?["rack"].as_str());
    let announced = registration.as_ref().and_then(|(_, info)| info.rack.as_deref());
    let path = configured.or(announced).map(|rack| rack.trim().trim_matches('/'));
    let rack = path.filter(|path| !path.is_empty()).map(|path| format!("/{path}"));
    let pool = registration.as_ref().map(|(_, info)| info.pool.clone());
    let unknown = Bookie { id, state: BookieState::Away, free_bytes: 0, total_bytes: 0, rack, pool, groups };
    let (Some((state, info)), Some(ledgers)) = (registration, &node.ledgers) else { return unknown };
    match tokio::time::timeout(QUERY_TIMEOUT, ledgers.disk_space(&info.address())).await {
        Ok(Some(disk)) => {
            Bookie { state, free_bytes: disk.free_bytes, total_bytes: disk.total_bytes, ..unknown }
        }
        _ => Bookie { state: BookieState::Silent, ..unknown },
    }
}
