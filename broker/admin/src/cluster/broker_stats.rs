//! Serves `/broker-stats`: this broker's load report, metrics and topic statistics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Json;
use axum::http::Method;
use magnetar_broker_cluster::balance::{BrokerRecord, BundleStats, Parts};
use magnetar_broker_topic::TopicStats;
use magnetar_common::topic_name::TopicName;
use magnetar_common::usage;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::cluster::brokers;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Body, InPath};
use crate::http::responses::JsonOf;
use crate::http::routes::Requirement::{self, Superuser};
use crate::http::routes::{for_brokers, get};
use crate::http::targets;
use crate::metrics;
use crate::tenancy::policies::object_at;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/broker-stats/load-report", get(Superuser, load_report))
        .route("/broker-stats/metrics", get(Requirement::Metrics, metrics))
        .route("/broker-stats/mbeans", get(Superuser, process))
        .route("/broker-stats/topics", get(Superuser, topics))
        .route("/broker-stats/destinations", get(Superuser, topics))
        .route("/broker-stats/allocator-stats/{allocator}", get(Superuser, allocator))
        .route("/broker-stats/resource-groups/{broker}", for_brokers(Method::POST, divide_rates))
}

/// The metrics that share one set of labels, in the JSON form that Pulsar's tools read.
#[derive(Serialize, JsonSchema)]
struct Metrics {
    metrics: BTreeMap<String, f64>,
    dimensions: BTreeMap<String, String>,
}

/// Returns this broker's load report, including each of its bundles. The leader requests it every few
/// seconds.
async fn load_report(service: Service) -> AdminResult<JsonOf<BrokerRecord>> {
    let record = match &service.cluster {
        Some(cluster) => cluster.report(),
        None => standalone_report(&service).await,
    };
    let Value::Object(mut report) = serde_json::to_value(record).map_err(AdminError::internal)? else {
        return Err(AdminError::internal("the load report did not serialize to a JSON object"));
    };
    let cores = usage::cores();
    let cpu = cpu_percent(service.clock.now());
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let memory = usage::resident_bytes().map_or(0.0, mib);
    report.insert("cpu".into(), json!({ "usage": cpu, "limit": cores * 100 }));
    report
        .insert("memory".into(), json!({ "usage": memory, "limit": mib(magnetar_common::memory::limit()) }));
    Ok(JsonOf::new(report))
}

/// Returns the process's CPU usage in percent of one core, averaged since a sample that is renewed at most
/// once per `WINDOW`.
fn cpu_percent(now: Duration) -> f64 {
    const WINDOW: Duration = Duration::from_secs(5);
    static BEFORE: Mutex<(Duration, Duration)> = Mutex::new((Duration::ZERO, Duration::ZERO));
    let spent = usage::cpu_time().unwrap_or_default();
    let mut before = BEFORE.lock();
    let (began, had) = *before;
    let seconds = now.saturating_sub(before.0).as_secs_f64();
    if now >= began + WINDOW {
        *before = (now, spent);
    }
    spent.saturating_sub(had).as_secs_f64() / seconds.max(0.001) * 100.0
}

/// Builds the load report of a single-broker deployment, which does not maintain one in the background.
async fn standalone_report(service: &Service) -> BrokerRecord {
    let handles = service.topics.loaded();
    let mut record = BrokerRecord {
        broker_id: brokers::id(service).to_owned(),
        broker_version_string: format!("magnetar-{}", magnetar_common::version::full()),
        persistent_topics_enabled: true,
        load_report_type: "LocalBrokerData".into(),
        web_service_url: service.advertised.http_url.clone(),
        pulsar_service_url: service.advertised.broker_url.clone(),
        last_update: service.clock.unix_ms(),
        num_topics: handles.len() as u64,
        ..BrokerRecord::default()
    };
    let mut all = BundleStats::default();
    for (_, stats) in &metrics::stats_of(handles).await {
        all.add(&BundleStats::of_topic(stats));
    }
    record.add(&all);
    record
}

/// Returns the metrics of `/metrics/` as JSON, grouped by their labels.
async fn metrics(service: Service) -> AdminResult<Json<Vec<Metrics>>> {
    let text = metrics::exposition(&service).await.map_err(AdminError::internal)?;
    let mut by_labels: BTreeMap<BTreeMap<String, String>, BTreeMap<String, f64>> = BTreeMap::new();
    for (name, labels, value) in text.lines().filter_map(metrics::parse_line) {
        by_labels.entry(labels).or_default().insert(name, value);
    }
    Ok(Json(by_labels.into_iter().map(|(dimensions, metrics)| Metrics { metrics, dimensions }).collect()))
}

/// Returns the process's CPU time and resident memory. Pulsar returns JVM metrics at this path.
async fn process(service: Service) -> Json<Vec<Metrics>> {
    let cpu = usage::cpu_time().map(|time| ("process_cpu_seconds_total".to_owned(), time.as_secs_f64()));
    let memory =
        usage::resident_bytes().map(|bytes| ("process_resident_memory_bytes".to_owned(), bytes as f64));
    let dimensions = [("cluster".to_owned(), service.config.cluster.clone())].into();
    Json(vec![Metrics { metrics: cpu.into_iter().chain(memory).collect(), dimensions }])
}

type ByName<T> = BTreeMap<String, T>;

/// Returns the stats of every loaded topic, grouped by namespace, bundle and topic scheme.
async fn topics(service: Service) -> AdminResult<JsonOf<ByName<ByName<ByName<ByName<TopicStats>>>>>> {
    let mut all = Map::new();
    let of_topics: Vec<(TopicName, TopicStats)> = metrics::stats_of(service.topics.loaded()).await;
    let namespaces = BTreeSet::from_iter(of_topics.iter().map(|(topic, _)| topic.namespace().clone()));
    let mut by_namespace = BTreeMap::new();
    for namespace in namespaces {
        // A broker's health check topic belongs to no stored namespace and is skipped.
        if service.store.namespace(&namespace).await?.is_some() {
            let bundles = targets::bundles(&service, &namespace).await?;
            by_namespace.insert(namespace, bundles);
        }
    }
    for (topic, stats) in of_topics {
        let Some(bundles) = by_namespace.get(topic.namespace()) else { continue };
        let place =
            [topic.namespace().to_string(), bundles.find(topic.bundle_hash()), topic.scheme().to_owned()];
        let mut at = &mut all;
        for part in &place {
            at = object_at(at, part);
        }
        at.insert(topic.to_string(), serde_json::to_value(stats).map_err(AdminError::internal)?);
    }
    Ok(JsonOf::new(all))
}

/// Handles a broker's resource group usage report at the leader, and returns that broker's share of each
/// group's rates.
async fn divide_rates(
    service: Service,
    InPath(broker): InPath<String>,
    body: Body,
) -> AdminResult<Json<BTreeMap<String, Parts>>> {
    let used: BTreeMap<String, Parts> = body.json()?;
    if used.values().flatten().any(|part| !part.is_finite()) {
        return Err(AdminError::bad_request("resource group usage values must be finite numbers"));
    }
    Ok(Json(service.rates.divide(&broker, used)))
}

#[derive(Default, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AllocatorStats {
    num_direct_arenas: u32,
    num_heap_arenas: u32,
    used_direct_memory: u64,
    used_heap_memory: u64,
    direct_arenas: Vec<Value>,
    heap_arenas: Vec<Value>,
}

/// Returns Pulsar's allocator statistics. Magnetar has no Netty arenas, so it reports the process's resident
/// memory instead.
async fn allocator() -> Json<AllocatorStats> {
    let resident = usage::resident_bytes().unwrap_or_default();
    Json(AllocatorStats { used_heap_memory: resident, ..AllocatorStats::default() })
}
