//! Summaries of the cluster, a tenant or a namespace, over all brokers. Pulsar does not have these paths.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::OriginalUri;
use axum::http::{Method, StatusCode};
use axum::{Extension, Json};
use futures::future::join;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::balance::BrokerRecord;
use magnetar_broker_core::service::{BrokerService, THIS_BROKER};

use super::error::{AdminError, AdminResult};
use super::extract::{Namespace, Params, Tenant};
use super::routes::Need::{List, Metrics, TenantAdmin};
use super::routes::get;
use super::{Routes, Service, brokers, targets};
use crate::survey::{Broker, Choice, Overview, Storage, Summary};

const ROWS: usize = 50;
const ROWS_MAX: usize = 1_000;
const BROKERS_AT_A_TIME: usize = 16;
/// For another broker.
const PATIENCE: Duration = Duration::from_secs(3);
/// What the bookies have told is used for so long for each of them: asking one takes a connection.
const KEPT: Duration = Duration::from_millis(20);

/// With the time until which it is used.
type LastStorage = Arc<tokio::sync::Mutex<(Storage, Duration)>>;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/broker-stats/overview", get(Metrics, overview))
        .wrapped(|router| router.layer(Extension(LastStorage::default())))
        .route("/broker-stats/summary", get(Metrics, of_cluster))
        .route("/tenants/{tenant}/summary", get(TenantAdmin, of_tenant))
        .route("/namespaces/{tenant}/{namespace}/summary", get(List, of_namespace))
}

async fn overview(
    service: Service,
    Extension(last): Extension<LastStorage>,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Json<Overview>> {
    let storage = async {
        let asked = service.clock.now();
        let mut last = last.lock().await;
        if asked >= last.1 {
            last.0 = Storage::read(&service).await;
            last.1 = service.clock.now() + KEPT * last.0.bookies.len() as u32;
        }
        last.0.clone()
    };
    let (summary, storage) = join(of_cluster(service.clone(), uri, params), storage).await;
    Ok(Json(Overview::new(summary?.0, storage)))
}

async fn of_cluster(service: Service, uri: OriginalUri, params: Params) -> AdminResult<Json<Summary>> {
    summary(&service, choice(&params)?, "broker-stats", &uri, &params).await
}

async fn of_tenant(
    service: Service,
    Tenant(tenant): Tenant,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Json<Summary>> {
    service.store.tenant(&tenant).await?.ok_or_else(|| AdminError::not_found(format!("tenant {tenant}")))?;
    let (_place, of) = (service.searches.admit(&tenant, "summary")?, format!("tenants/{tenant}"));
    summary(&service, Choice { tenant: Some(tenant), ..choice(&params)? }, &of, &uri, &params).await
}

async fn of_namespace(
    service: Service,
    Namespace(name): Namespace,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Json<Summary>> {
    targets::policies(&service, &name).await?;
    let (_place, of) = (service.searches.admit(name.tenant(), "summary")?, format!("namespaces/{name}"));
    summary(&service, Choice { namespace: Some(name.to_string()), ..choice(&params)? }, &of, &uri, &params)
        .await
}

fn choice(params: &Params) -> AdminResult<Choice> {
    let limit =
        params.get("limit").map_or(Some(ROWS), |limit| limit.parse().ok()).filter(|limit| *limit <= ROWS_MAX);
    Ok(Choice {
        tenant: None,
        namespace: None,
        text: params.get("match").unwrap_or_default().to_owned(),
        sort: params.get("sort").unwrap_or("backlog").parse().map_err(AdminError::bad_request)?,
        limit: limit
            .ok_or_else(|| AdminError::bad_request(format!("limit takes a whole number up to {ROWS_MAX}")))?,
    })
}

/// `of` is the beginning of the path under which other brokers answer the same.
async fn summary(
    service: &Arc<BrokerService>,
    choice: Choice,
    of: &str,
    uri: &OriginalUri,
    params: &Params,
) -> AdminResult<Json<Summary>> {
    let mut others = Vec::new();
    if let Some(cluster) = service.cluster.as_ref().filter(|_| !params.flag(THIS_BROKER)) {
        others.extend(
            cluster.directory().now().values().filter(|broker| broker.broker_id != cluster.id()).cloned(),
        );
    }
    let path = format!("/admin/v2/{of}/summary?{}&{THIS_BROKER}=true", uri.query().unwrap_or_default());
    let others =
        stream::iter(others).map(|broker| ask(service, broker, &path)).buffer_unordered(BROKERS_AT_A_TIME);
    let others = others.fold(Summary::default(), |all, one| ready(all.merge(one, &choice)));
    let (own, others) = join(own(service, choice.clone()), others).await;
    let own = own.ok_or_else(|| {
        AdminError::new(StatusCode::SERVICE_UNAVAILABLE, "the topics could not be counted; try again")
    })?;
    Ok(Json(own.merge(others, &choice)))
}

async fn own(service: &Arc<BrokerService>, choice: Choice) -> Option<Summary> {
    let (census, time_ms) = (service.census().await?, service.clock.unix_ms());
    let is_of_operator = choice.tenant.is_none() && choice.namespace.is_none();
    let count = move || Summary::of(&census, &choice, time_ms);
    // An operator needs the answer most when the cores are busy.
    let summary = match is_of_operator {
        true => tokio::task::spawn_blocking(count).await.ok()?,
        false => service.searches.counting.compute(count).await?,
    };
    let (id, version) = (brokers::id(service).into(), env!("CARGO_PKG_VERSION").into());
    Some(Summary {
        brokers: vec![Broker { id, version, time_ms, usage: summary.total, error: None }],
        ..summary
    })
}

async fn ask(service: &BrokerService, broker: BrokerRecord, path: &str) -> Summary {
    let answer =
        match tokio::time::timeout(PATIENCE, service.peers.call(&broker.addresses(), Method::GET, path, ""))
            .await
        {
            Ok(answer) => answer.map_err(|error| error.to_string()).and_then(|answer| answer.json()),
            Err(_) => Err(format!("no answer in {PATIENCE:?}")),
        };
    answer.unwrap_or_else(|error| Summary {
        brokers: vec![Broker { id: broker.broker_id, error: Some(error), ..Broker::default() }],
        ..Summary::default()
    })
}
