//! Exports the state of the ledgers' replicas, the reads from them, and the state and the disk space of a standalone's bookies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::losses::Census;

use crate::survey::{BookieState, Storage, recent_replicas, restore_mode};

/// The numbers of replicas up to this one are reported even if no ledger has them, so that their series always exist.
const REPLICAS_ALWAYS_REPORTED: usize = 3;

/// Returns the metrics. In a cluster only the leader counts the replicas, and the bookies export their own disks.
pub(super) async fn metrics(service: &Arc<BrokerService>) -> Vec<Metric> {
    let mut metrics = match &service.cluster {
        Some(cluster) if cluster.is_leader() => replicas(recent_replicas(service).await.ok()),
        Some(_) => Vec::new(),
        None => {
            let (census, storage) = tokio::join!(recent_replicas(service), Storage::read(service));
            replicas(census.ok()).into_iter().chain(disks(&storage)).collect()
        }
    };
    metrics.push(restore_mode::metric(service));
    metrics.extend(traffic_by_rack(service));
    metrics
}

/// Returns the counters of the bytes that cross racks, if the broker has a rack.
fn traffic_by_rack(node: &Node) -> Vec<Metric> {
    let counts = node.ledgers.as_ref().and_then(|ledgers| ledgers.bytes_read().zip(ledgers.bytes_written()));
    let Some((read, written)) = counts else { return Vec::new() };
    let by_rack = |name, help, own: u64, other: u64| Metric {
        name,
        help,
        values: [("own", own), ("other", other)]
            .map(|(rack, bytes)| (vec![("rack", rack.to_owned())], bytes))
            .into(),
    };
    vec![
        by_rack(
            "magnetar_bookie_read_bytes_total",
            "Bytes that this broker has read from the bookies of its own rack and of others",
            read.in_own_rack,
            read.in_other_racks,
        ),
        by_rack(
            "magnetar_bookie_written_bytes_total",
            "Bytes that this broker has stored on the bookies of its own rack and of others",
            written.in_own_rack,
            written.in_other_racks,
        ),
        by_rack(
            "magnetar_kafka_fetched_bytes_total",
            "Bytes that Kafka's consumers with a client.rack have fetched, from this broker's rack and from others",
            node.meters.fetched_in_own_rack.load(Ordering::Relaxed),
            node.meters.fetched_in_other_racks.load(Ordering::Relaxed),
        ),
    ]
}

fn gauge(name: &'static str, help: &'static str, value: u64) -> Metric {
    Metric { name, help, values: vec![(Vec::new(), value)] }
}

fn replicas(census: Option<Census>) -> Vec<Metric> {
    let is_known = census.as_ref().is_some_and(|census| census.undecodable == 0);
    let known = gauge(
        "magnetar_replicas_known",
        "1 if the replicas of all ledgers could be counted",
        is_known.into(),
    );
    let Some(census) = census else { return vec![known] };
    let mut by_replicas = BTreeMap::from_iter((0..=REPLICAS_ALWAYS_REPORTED).map(|replicas| (replicas, 0)));
    by_replicas.extend(&census.ledgers_by_replicas);
    let labelled = |(replicas, ledgers): (usize, u64)| (vec![("replicas", replicas.to_string())], ledgers);
    let mut metrics = vec![
        known,
        Metric {
            name: "magnetar_ledgers",
            help: "Ledgers, by the number of good replicas of the entry that has the fewest",
            values: by_replicas.into_iter().map(labelled).collect(),
        },
        gauge("magnetar_ledgers_under_replicated", "Ledgers that lack replicas", census.under_replicated),
        gauge(
            "magnetar_ledgers_unrecoverable",
            "Open ledgers that have lost their quorum",
            census.unrecoverable,
        ),
        gauge("magnetar_ledgers_misplaced", "Ledgers that span too few racks", census.misplaced),
        gauge("magnetar_ledgers_being_repaired", "Ledgers that a bookie is copying", census.being_repaired),
        gauge(
            "magnetar_repair_bytes_left",
            "Estimate of the bytes that remain to be copied",
            census.bytes_to_copy,
        ),
        gauge("magnetar_repair_paused", "1 if an operator has paused auto-recovery", census.is_paused.into()),
    ];
    if let Some(seconds) = census.seconds_left {
        metrics.push(gauge(
            "magnetar_repair_seconds_left",
            "Estimate of the time that the copying takes",
            seconds,
        ));
    }
    metrics
}

fn disks(storage: &Storage) -> [Metric; 3] {
    let mut free = Vec::new();
    let mut total = Vec::new();
    for bookie in storage.bookies.iter().filter(|bookie| bookie.total_bytes > 0) {
        free.push((vec![("bookie", bookie.id.clone())], bookie.free_bytes));
        total.push((vec![("bookie", bookie.id.clone())], bookie.total_bytes));
    }
    let mut writable = Vec::new();
    for bookie in &storage.bookies {
        writable
            .push((vec![("bookie", bookie.id.clone())], u64::from(bookie.state == BookieState::Writable)));
    }
    [
        Metric {
            name: "magnetar_disk_writable",
            help: "1 if a standalone's bookie accepts writes, otherwise 0",
            values: writable,
        },
        Metric {
            name: "magnetar_disk_free_bytes",
            help: "Free space on a standalone bookie's disk",
            values: free,
        },
        Metric {
            name: "magnetar_disk_size_bytes",
            help: "Size of a standalone bookie's disk",
            values: total,
        },
    ]
}
