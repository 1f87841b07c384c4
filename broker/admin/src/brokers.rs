//! Serves `/brokers`: the cluster's brokers, their bundles, and this broker's configuration.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::OriginalUri;
use axum::response::{IntoResponse, NoContent, Response};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_message::schemas::Strategy;
use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::NamespaceName;
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::InPath;
use super::redirect::redirect;
use super::routes::Requirement::{Login, Public, Superuser};
use super::routes::{get, post};
use super::{Routes, Service, targets};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/brokers", get(Superuser, list))
        .route("/brokers/{cluster}", get(Superuser, list_of_cluster))
        .route("/brokers/ready", get(Public, ready))
        .route("/brokers/leaderBroker", get(Superuser, leader))
        .route("/brokers/{cluster}/{broker}/ownedNamespaces", get(Superuser, owned))
        .route("/brokers/version", get(Login, || async { env!("CARGO_PKG_VERSION") }))
        .route("/brokers/internal-configuration", get(Superuser, internal_configuration))
        .route("/brokers/shutdown", post(Superuser, shut_down))
        .route("/brokers/configuration/runtime", get(Superuser, runtime_configuration))
}

/// Returns this broker's id, which is `host:port` of its HTTP port, as in Pulsar.
pub(super) fn id(service: &BrokerService) -> &str {
    let url = service.advertised.http_url.as_str();
    url.strip_prefix("http://").unwrap_or(url)
}

/// Returns the ids of all brokers in the cluster.
pub(super) fn ids(service: &BrokerService) -> Vec<String> {
    match &service.cluster {
        Some(cluster) => cluster.directory().now().keys().cloned().collect(),
        None => vec![id(service).to_owned()],
    }
}

async fn list(service: Service) -> Json<Value> {
    Json(json!(ids(&service)))
}

/// Lists the bundles that a broker owns. A request about another broker is redirected to that broker.
async fn owned(
    service: Service,
    InPath((name, broker)): InPath<(String, String)>,
    OriginalUri(uri): OriginalUri,
) -> AdminResult<Response> {
    if name != service.config.cluster {
        return Err(AdminError::not_found(format!("a broker of cluster {name} at this address")));
    }
    let status = json!({ "broker_assignment": "shared", "is_controlled": false, "is_active": true });
    let response = |held: Vec<(NamespaceName, BundleRange)>| {
        let owned = held.iter().map(|(namespace, range)| (format!("{namespace}/{range}"), status.clone()));
        Ok(Json(Value::Object(owned.collect())).into_response())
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
        return Ok(redirect(&record.addresses(), &uri, false));
    }
    response(cluster.held())
}

async fn list_of_cluster(service: Service, InPath(cluster): InPath<String>) -> AdminResult<Json<Value>> {
    if cluster != service.config.cluster {
        return Err(AdminError::not_found(format!("a broker of cluster {cluster} at this address"))
            .with_hint(format!("this broker belongs to cluster {}", service.config.cluster)));
    }
    Ok(list(service).await)
}

/// Handles the readiness probe, which checks only the metadata store. Bookies are not checked, because a
/// broker that can still deliver must keep its clients so that backlogs drain. `/brokers/health` reports
/// whether messages can be stored.
async fn ready(service: Service) -> AdminResult<&'static str> {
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

async fn leader(service: Service) -> AdminResult<Json<Value>> {
    let Some(cluster) = &service.cluster else {
        let url = &service.advertised.http_url;
        return Ok(Json(json!({ "brokerId": id(&service), "serviceUrl": url })));
    };
    let leader = cluster.current_leader().await?.ok_or_else(|| AdminError::not_found("a leader broker"))?;
    Ok(Json(json!({ "brokerId": leader, "serviceUrl": format!("http://{leader}") })))
}

async fn internal_configuration() -> Json<Value> {
    Json(json!({
        "metadataStoreUrl": "magnetar",
        "configurationMetadataStoreUrl": "magnetar",
        "ledgersRootPath": "/ledgers",
        "bookkeeperMetadataServiceUri": "magnetar:/ledgers",
        "stateStorageServiceUrl": null,
    }))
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
