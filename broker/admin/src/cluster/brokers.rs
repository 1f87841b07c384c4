//! Serves `/brokers`: the cluster's brokers, their bundles, and this broker's configuration.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::OriginalUri;
use axum::response::NoContent;
use magnetar_broker_cluster::fitness::Stance;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_message::schemas::Strategy;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::NamespaceName;
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::InPath;
use crate::http::redirect::redirect;
use crate::http::responses::Served;
use crate::http::routes::Requirement::{Login, Public, Superuser};
use crate::http::routes::{get, post};
use crate::http::targets;
use crate::{Routes, Service, plan};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/brokers", get(Superuser, list))
        .route("/brokers/{cluster}", get(Superuser, list_of_cluster))
        .route("/brokers/ready", get(Public, ready))
        .route("/brokers/leaderBroker", get(Superuser, leader))
        .route("/brokers/{cluster}/{broker}/ownedNamespaces", get(Superuser, owned))
        .route("/brokers/version", get(Login, || async { env!("CARGO_PKG_VERSION") }))
        .route("/brokers/internal-configuration", get(Superuser, internal_configuration))
        .route("/brokers/shutdown", post(Superuser, shut_down).planned(plan::writes::shut_down))
        .route("/brokers/configuration/runtime", get(Superuser, runtime_configuration))
}

/// Returns this broker's id, which is `host:port` of its HTTP port, as in Pulsar.
pub(crate) fn id(node: &Node) -> &str {
    let url = node.advertised.http_url.as_str();
    url.strip_prefix("http://").unwrap_or(url)
}

/// Returns the ids of all brokers in the cluster.
pub(crate) fn ids(node: &Node) -> Vec<String> {
    match &node.cluster {
        Some(cluster) => cluster.directory().now().keys().cloned().collect(),
        None => vec![id(node).to_owned()],
    }
}

async fn list(service: Service) -> Json<Vec<String>> {
    Json(ids(&service))
}

#[derive(Clone, Copy, Serialize, JsonSchema)]
struct OwnedBundle {
    broker_assignment: &'static str,
    is_controlled: bool,
    is_active: bool,
}

/// Lists the bundles that a broker owns. A request about another broker is redirected to that broker.
async fn owned(
    service: Service,
    InPath((name, broker)): InPath<(String, String)>,
    OriginalUri(uri): OriginalUri,
) -> AdminResult<Served<Json<BTreeMap<String, OwnedBundle>>>> {
    if name != service.config.cluster {
        return Err(AdminError::not_found(format!("a broker of cluster {name} at this address")));
    }
    let status = OwnedBundle { broker_assignment: "shared", is_controlled: false, is_active: true };
    let response = |held: Vec<(NamespaceName, BundleRange)>| {
        let owned = held.iter().map(|(namespace, range)| (format!("{namespace}/{range}"), status));
        Ok(Served::Here(Json(owned.collect())))
    };
    let Some(cluster) = &service.cluster else {
        let mut all = Vec::new();
        for namespace in service.store.all_namespaces().await? {
            let bundles = targets::bundles(&service, &namespace).await?;
            all.extend(bundles.all().map(|range| (namespace.clone(), range)));
        }
        return response(all);
    };
    if broker != cluster.id() {
        let brokers = cluster.directory().now();
        let record = brokers.get(&broker).ok_or_else(|| AdminError::not_found(format!("broker {broker}")))?;
        return Ok(Served::Elsewhere(redirect(&record.addresses(), &uri, false)));
    }
    response(cluster.held())
}

async fn list_of_cluster(
    service: Service,
    InPath(cluster): InPath<String>,
) -> AdminResult<Json<Vec<String>>> {
    if cluster != service.config.cluster {
        return Err(AdminError::not_found(format!("a broker of cluster {cluster} at this address"))
            .with_hint(format!("this broker belongs to cluster {}", service.config.cluster)));
    }
    Ok(list(service).await)
}

/// Handles the readiness probe, which fails if this broker has stepped aside or cannot read the metadata store. It passes
/// while all brokers lack the bookies, because a broker that can still deliver must keep its clients so that backlogs drain.
/// `/brokers/health` reports whether messages can be stored.
async fn ready(service: Service) -> AdminResult<&'static str> {
    crate::cluster::fitness::fail_if_aside(
        &service,
        &[Stance::HandingOver, Stance::Relaying, Stance::Closed],
    )?;
    crate::cluster::fitness::fail_while_loading(&service)?;
    match service.store.cluster(&service.config.cluster).await? {
        Some(_) => Ok("ok"),
        None => Err(AdminError::not_found(format!("the record of cluster {}", service.config.cluster))),
    }
}

/// Shuts this process down as SIGTERM does; the broker hands over its bundles first.
async fn shut_down() -> AdminResult<NoContent> {
    magnetar_common::shutdown::end_this_process().map_err(AdminError::internal)?;
    Ok(NoContent)
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Leader {
    broker_id: String,
    service_url: String,
}

async fn leader(service: Service) -> AdminResult<Json<Leader>> {
    let Some(cluster) = &service.cluster else {
        let service_url = service.advertised.http_url.clone();
        return Ok(Json(Leader { broker_id: id(&service).to_owned(), service_url }));
    };
    let leader = cluster.current_leader().await?.ok_or_else(|| AdminError::not_found("a leader broker"))?;
    Ok(Json(Leader { service_url: format!("http://{leader}"), broker_id: leader }))
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct InternalConfiguration {
    metadata_store_url: &'static str,
    configuration_metadata_store_url: &'static str,
    ledgers_root_path: &'static str,
    bookkeeper_metadata_service_uri: &'static str,
    state_storage_service_url: Option<String>,
}

async fn internal_configuration() -> Json<InternalConfiguration> {
    Json(InternalConfiguration {
        metadata_store_url: "magnetar",
        configuration_metadata_store_url: "magnetar",
        ledgers_root_path: "/ledgers",
        bookkeeper_metadata_service_uri: "magnetar:/ledgers",
        state_storage_service_url: None,
    })
}

/// Returns the effective configuration as strings under Pulsar's setting names. Admin consoles use these
/// values to show or hide features.
async fn runtime_configuration(service: Service) -> AdminResult<Json<BTreeMap<String, String>>> {
    let config = &service.config;
    let fixed: &[(&str, &(dyn ToString + Sync))] = &[
        ("acknowledgmentAtBatchIndexLevelEnabled", &true),
        ("advertisedAddress", &config.advertised_host()),
        ("authenticationEnabled", &config.auth.is_some()),
        ("authorizationEnabled", &config.auth.is_some()),
        ("bindAddress", &config.bind),
        ("clusterName", &config.cluster),
        ("defaultNumberOfNamespaceBundles", &config.default_bundles),
        ("delayedDeliveryEnabled", &true),
        ("enableNonPersistentTopics", &true),
        ("enablePackagesManagement", &false),
        ("enablePersistentTopics", &true),
        ("enableReplicatedSubscriptions", &true),
        ("forceDeleteNamespaceAllowed", &true),
        ("forceDeleteTenantAllowed", &true),
        ("functionsWorkerEnabled", &false),
        ("keepAliveIntervalSeconds", &config.keep_alive.as_secs()),
        ("loadBalancerEnabled", &service.cluster.is_some()),
        ("managedLedgerDefaultAckQuorum", &config.ack_quorum),
        ("managedLedgerDefaultEnsembleSize", &config.ensemble),
        ("managedLedgerDefaultWriteQuorum", &config.write_quorum),
        ("managedLedgerMaxEntriesPerLedger", &config.ledger_entries_max),
        ("managedLedgerMaxLedgerRolloverTimeMinutes", &(config.ledger_age_max.as_secs() / 60)),
        ("maxMessageSize", &config.max_message_bytes),
        ("maxNumPartitionsPerPartitionedTopic", &config.max_partitions),
        ("scalableTopicsEnabled", &true),
        ("schemaCompatibilityStrategy", &Strategy::default().name()),
        // Topic policies are stored in the metadata store, so no system topic is needed.
        ("systemTopicEnabled", &false),
        ("tlsEnabled", &config.tls.is_some()),
        ("topicLevelPoliciesEnabled", &true),
        ("transactionCoordinatorEnabled", &true),
        ("webSocketServiceEnabled", &false),
    ];
    let mut values = service.store.broker_settings().await?.with_defaults().into_texts();
    values.extend(fixed.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())));
    Ok(Json(values))
}
