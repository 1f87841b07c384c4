//! Serves the settings that the production checklist is about. Pulsar does not have this path.

use std::collections::BTreeSet;

use axum::Json;
use futures::future::join4;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::{Gathered, routes};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::storage_quotas::QUOTA_FIELD;
use magnetar_broker_metadata::namespace::{SYSTEM_TENANT, StoreError};
use magnetar_common::layout;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cluster::brokers;
use crate::http::error::AdminResult;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::{for_brokers, get};
use crate::http::targets::TENANTS_AT_A_TIME;
use crate::survey::{Demands, LedgerQuorums, Storage};
use crate::{Routes, Service};

const OWN_PATH: &str = "/admin/v2/broker-stats/own-setup";

/// The response to `GET /admin/v2/broker-stats/setup`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Setup {
    pub is_standalone: bool,
    pub brokers: Gathered<BrokerSetup>,
    pub storage: Storage,
    pub demands: Demands,
    /// The tenants that have no storage quota of their own or of the cluster.
    pub tenants_without_quota: Vec<String>,
}

/// The flags of one broker.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BrokerSetup {
    pub id: String,
    pub quorums: LedgerQuorums,
    pub has_authentication: bool,
    /// Whether a client without credentials gets a role.
    pub allows_anonymous: bool,
    pub requires_tls: bool,
    /// Whether the broker connects to brokers and bookies only with TLS.
    pub has_peer_tls: bool,
    /// The broker's listeners and object stores.
    pub services: BTreeSet<String>,
}

pub(crate) fn routes() -> Routes {
    let own = |service: Service| async move { Json([own(&service)]) };
    Routes::new()
        .route("/admin/v2/broker-stats/setup", get(Superuser, setup))
        .route(OWN_PATH, for_brokers(axum::http::Method::GET, own))
}

async fn setup(service: Service) -> AdminResult<Json<Setup>> {
    let brokers = service.calls.gather(vec![own(&service)], routes::own_part(OWN_PATH, None));
    let (brokers, storage, demands, tenants) =
        join4(brokers, Storage::read(&service), Demands::read(&service), tenants_without_quota(&service))
            .await;
    let is_standalone = service.cluster.is_none();
    Ok(Json(Setup { is_standalone, brokers, storage, demands, tenants_without_quota: tenants? }))
}

fn own(service: &BrokerService) -> BrokerSetup {
    let config = &service.config;
    let mut services = BTreeSet::new();
    for protocol in service.protocols.iter().map(|protocol| protocol.name()) {
        if service.serves(protocol) {
            services.insert(format!("{protocol} listener"));
        }
    }
    for store in service.tier.iter().flat_map(|tier| tier.stores()) {
        services.insert(format!("object store {}", store.info.bucket));
    }
    BrokerSetup {
        id: brokers::id(service).to_owned(),
        quorums: LedgerQuorums::of(config),
        has_authentication: config.auth.is_some(),
        allows_anonymous: config.auth.as_ref().is_none_or(|auth| auth.roles.anonymous.is_some()),
        requires_tls: config.tls.as_ref().is_some_and(|tls| tls.required),
        has_peer_tls: config.peer_tls.is_some(),
        services,
    }
}

async fn tenants_without_quota(node: &Node) -> Result<Vec<String>, StoreError> {
    if has_quota(node, &format!("cluster:{}", node.config.cluster)).await? {
        return Ok(Vec::new());
    }
    let check = |tenant: String| async move {
        let lacks_quota = tenant != SYSTEM_TENANT && !has_quota(node, &format!("tenant:{tenant}")).await?;
        Ok::<_, StoreError>(lacks_quota.then_some(tenant))
    };
    let tenants = node.store.tenants().await?;
    let checked: Vec<_> = stream::iter(tenants).map(check).buffered(TENANTS_AT_A_TIME).try_collect().await?;
    Ok(checked.into_iter().flatten().collect())
}

async fn has_quota(node: &Node, group: &str) -> Result<bool, StoreError> {
    let record: Option<Value> = node.store.setting(&layout::resource_group(group)).await?;
    Ok(record.is_some_and(|record| record[QUOTA_FIELD].as_u64() > Some(0)))
}
