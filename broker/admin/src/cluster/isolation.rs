//! Serves `/clusters/{cluster}/namespaceIsolationPolicies`, which control the brokers that may serve each
//! namespace.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_metadata::isolation::{InvalidPattern, Isolation, IsolationPolicies, IsolationPolicy};
use schemars::JsonSchema;
use serde::Serialize;

use crate::cluster::brokers;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody};
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::plan::{self, Planned};
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    let path = "/clusters/{cluster}/namespaceIsolationPolicies";
    Routes::new()
        .route(path, get(Superuser, list))
        .route(&format!("{path}/brokers"), get(Superuser, list_assignments))
        .route(&format!("{path}/brokers/{{broker}}"), get(Superuser, read_assignment))
        .route(
            &format!("{path}/{{policy}}"),
            get(Superuser, read).post(Superuser, write).planned(plan_write).delete(Superuser, remove),
        )
}

/// The namespaces that isolation policies assign to one broker.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BrokerAssignment {
    broker_name: String,
    policy_name: Option<String>,
    primary: bool,
    namespace_regex: Vec<String>,
}

fn assignment_of(broker: String, policies: &IsolationPolicies) -> AdminResult<BrokerAssignment> {
    let mut given = BrokerAssignment {
        broker_name: broker,
        policy_name: None,
        primary: false,
        namespace_regex: Vec::new(),
    };
    for (name, policy) in policies {
        let named = |patterns: &[String]| Isolation::names(patterns, &given.broker_name);
        let invalid = |error: InvalidPattern| AdminError::precondition(error.to_string());
        let primary = named(&policy.primary).map_err(invalid)?;
        if primary || named(&policy.secondary).map_err(invalid)? {
            given.namespace_regex.extend(policy.namespaces.iter().cloned());
            given.policy_name = Some(name.clone());
            given.primary = primary;
        }
    }
    Ok(given)
}

async fn list_assignments(
    service: Service,
    InPath(cluster): InPath<String>,
) -> AdminResult<Json<Vec<BrokerAssignment>>> {
    let policies = service.store.isolation(&cluster).await?;
    let all = brokers::ids(&service).into_iter().map(|broker| assignment_of(broker, &policies));
    Ok(Json(all.collect::<AdminResult<_>>()?))
}

async fn read_assignment(
    service: Service,
    InPath((cluster, broker)): InPath<(String, String)>,
) -> AdminResult<Json<BrokerAssignment>> {
    Ok(Json(assignment_of(broker, &service.store.isolation(&cluster).await?)?))
}

async fn list(service: Service, InPath(cluster): InPath<String>) -> AdminResult<Json<IsolationPolicies>> {
    Ok(Json(service.store.isolation(&cluster).await?))
}

async fn read(
    service: Service,
    InPath((cluster, policy)): InPath<(String, String)>,
) -> AdminResult<Json<IsolationPolicy>> {
    let found = service.store.isolation(&cluster).await?.remove(&policy);
    found.map(Json).ok_or_else(|| AdminError::not_found(format!("isolation policy {policy}")))
}

/// Creates or replaces an isolation policy. The leader then moves the bundles that are on other brokers.
async fn write(
    service: Service,
    InPath((cluster, policy)): InPath<(String, String)>,
    body: JsonBody<IsolationPolicy>,
) -> AdminResult<NoContent> {
    let wanted = body.json()?;
    check(&policy, &wanted)?;
    let change = |policies: &mut IsolationPolicies| drop(policies.insert(policy.clone(), wanted.clone()));
    service.store.change_isolation(&cluster, change).await?;
    Ok(NoContent)
}

async fn plan_write(
    service: Service,
    InPath((cluster, policy)): InPath<(String, String)>,
    body: JsonBody<IsolationPolicy>,
) -> Planned {
    let wanted = body.json()?;
    check(&policy, &wanted)?;
    plan::placement::isolation_policy(&service, &cluster, policy, wanted).await.map(Json)
}

fn check(name: &str, policy: &IsolationPolicy) -> AdminResult<()> {
    if policy.namespaces.is_empty() || policy.primary.is_empty() {
        return Err(AdminError::precondition("an isolation policy needs namespaces and primary brokers"));
    }
    let alone = IsolationPolicies::from([(name.to_owned(), policy.clone())]);
    Isolation::compile(&alone).map(drop).map_err(|error| AdminError::precondition(error.to_string()))
}

async fn remove(
    service: Service,
    InPath((cluster, policy)): InPath<(String, String)>,
) -> AdminResult<NoContent> {
    service.store.change_isolation(&cluster, |policies| drop(policies.remove(&policy))).await?;
    Ok(NoContent)
}
