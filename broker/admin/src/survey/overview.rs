//! Serves summaries of the cluster, a tenant or a namespace, aggregated over all brokers. Pulsar does not
//! have these paths.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::OriginalUri;
use axum::http::StatusCode;
use futures::future::{join, join3, join5};
use futures::stream::StreamExt;
use magnetar_broker_cluster::balance::BrokerRecord;
use magnetar_broker_cluster::calls::{Answer, routes};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::inventory::TROUBLED_MAX;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::FailingJob;
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::NamespaceName;

use crate::cluster::{broker_pools, brokers};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Namespace, Params, Tenant};
use crate::http::responses::Collected;
use crate::http::routes::Requirement::{List, Metrics, TenantAdmin};
use crate::http::routes::get;
use crate::http::targets;
use crate::http::targets::other_brokers;
use crate::survey::consumers::{self, Tallies};
use crate::survey::{
    Broker, LedgerQuorums, Overview, RecentDemands, Storage, Summary, SummaryQuery, backlogs, object_stores,
    recent_replicas, restore_mode,
};
use crate::topics::why::restrict_errors;
use crate::{Routes, Service};

const ROWS_DEFAULT: usize = 50;
const ROWS_MAX: usize = 1_000;
/// Timeout for fetching another broker's summary.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// Cache lifetime of the storage report, per bookie. Larger clusters cache it longer, because querying each
/// bookie takes a connection.
const STORAGE_TTL_PER_BOOKIE: Duration = Duration::from_millis(20);

/// The cached storage report and its expiry time.
type StorageCache = Arc<tokio::sync::Mutex<(Storage, Duration)>>;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/broker-stats/overview", get(Metrics, overview).query(&["limit", "match", "sort", "whole"]))
        .wrapped(|router| router.layer(Extension(StorageCache::default())))
        .wrapped(|router| router.layer(Extension(Arc::new(RecentDemands::default()))))
        .route(
            "/broker-stats/summary",
            get(Metrics, cluster_summary).query(&["limit", "match", "sort", "whole"]),
        )
        .route(
            "/tenants/{tenant}/summary",
            get(TenantAdmin, tenant_summary).query(&["limit", "match", "sort", "whole"]),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/summary",
            get(List, namespace_summary).query(&["limit", "match", "sort", "whole"]),
        )
}

async fn overview(
    service: Service,
    Extension(last): Extension<StorageCache>,
    Extension(recent): Extension<Arc<RecentDemands>>,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Collected<Overview>> {
    let storage = async {
        let asked = service.clock.now();
        let mut last = last.lock().await;
        if asked >= last.1 {
            last.0 = Storage::read(&service).await;
            last.1 = service.clock.now() + STORAGE_TTL_PER_BOOKIE * last.0.bookies.len() as u32;
        }
        last.0.clone()
    };
    let stores = object_stores::reports(&service, other_brokers(&service, &params));
    let summary = cluster_summary(service.clone(), uri, params);
    let further = join5(
        recent.get(&service),
        restore_mode::alert(&service),
        crate::cluster::fitness::alerts(&service),
        crate::topics::transactions::alerts(&service),
        crate::cluster::sizing::alerts(&service),
    );
    let storage = join3(storage, super::metadata_space::alert(&service), broker_pools::alerts(&service));
    let (
        summary,
        (storage, of_space, of_pools),
        replicas,
        stores,
        (demands, restore, mut further, of_transactions, of_sizing),
    ) = join5(summary, storage, recent_replicas(&service), stores, further).await;
    // A metadata store that cannot be read has its own alert.
    further.extend(of_pools.into_iter().filter(|alert| alert.is_failure || storage.error.is_none()));
    match of_transactions {
        Ok(alerts) => further.extend(alerts),
        Err(unknown) if storage.error.is_none() => further.push(unknown),
        Err(_) => {}
    }
    further.extend(of_sizing);
    further.extend(of_space.filter(|_| storage.error.is_none()));
    let Collected { is_partial, body: summary } = summary?;
    Ok(Collected {
        is_partial,
        body: Overview::new(summary, storage, &demands, &replicas, &stores, further, restore),
    })
}

pub(crate) async fn cluster_summary(
    service: Service,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Collected<Summary>> {
    summary(&service, query(&params)?, "broker-stats", &uri, &params).await
}

async fn tenant_summary(
    service: Service,
    Extension(caller): Extension<Caller>,
    Tenant(tenant): Tenant,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Collected<Summary>> {
    service.store.tenant(&tenant).await?.ok_or_else(|| AdminError::not_found(format!("tenant {tenant}")))?;
    let _permit = service.searches.admit(&tenant, "summary")?;
    let of = format!("tenants/{tenant}");
    let query = SummaryQuery { tenant: Some(tenant), ..query(&params)? };
    let mut found = summary(&service, query, &of, &uri, &params).await?;
    restrict_errors(&service, &caller, &mut found.body.failing_jobs).await?;
    Ok(found)
}

async fn namespace_summary(
    service: Service,
    Extension(caller): Extension<Caller>,
    Namespace(name): Namespace,
    uri: OriginalUri,
    params: Params,
) -> AdminResult<Collected<Summary>> {
    targets::policies(&service, &name).await?;
    let _permit = service.searches.admit(name.tenant(), "summary")?;
    let of = format!("namespaces/{name}");
    let query = SummaryQuery { namespace: Some(name.to_string()), ..query(&params)? };
    let mut found = summary(&service, query, &of, &uri, &params).await?;
    restrict_errors(&service, &caller, &mut found.body.failing_jobs).await?;
    Ok(found)
}

fn query(params: &Params) -> AdminResult<SummaryQuery> {
    let limit = params
        .get("limit")
        .map_or(Some(ROWS_DEFAULT), |limit| limit.parse().ok())
        .filter(|limit| *limit <= ROWS_MAX);
    Ok(SummaryQuery {
        tenant: None,
        namespace: None,
        is_whole: params.flag("whole"),
        text: params.get("match").unwrap_or_default().to_owned(),
        sort: params.get("sort").unwrap_or("backlog").parse().map_err(AdminError::bad_request)?,
        limit: limit.ok_or_else(|| {
            AdminError::bad_request(format!("limit must be a whole number up to {ROWS_MAX}"))
        })?,
    })
}

/// Builds this broker's summary and merges in those of the other brokers. `of` is the path prefix under which
/// they serve the same summary.
async fn summary(
    service: &Arc<BrokerService>,
    query: SummaryQuery,
    of: &str,
    uri: &OriginalUri,
    params: &Params,
) -> AdminResult<Collected<Summary>> {
    let call = routes::own_summary(of, uri.query()).within(PEER_TIMEOUT);
    let others = service
        .calls
        .call_each(other_brokers(service, params), &call)
        .map(|(broker, answer)| summary_of(broker, answer));
    let others = others.fold(Summary::default(), |all, one| ready(all.merge(one, &query)));
    let unowned = async {
        if params.flag(routes::THIS_BROKER) {
            return Some(0);
        }
        let namespaces = service.inventory.unowned_bundles().await?;
        Some(namespaces.iter().filter(|name| query.includes_namespace(name)).count())
    };
    let (own, others, unowned) = join3(own(service, query.clone()), others, unowned).await;
    let own = own.ok_or_else(|| {
        AdminError::new(StatusCode::SERVICE_UNAVAILABLE, "the topics could not be counted; retry the request")
    })?;
    let mut body = own.merge(others, &query);
    body.add_unreported(unowned);
    if !params.flag(routes::THIS_BROKER) {
        body.count_clients_once();
        body.add_partitioned(service, &query).await;
    }
    Ok(Collected { is_partial: body.is_partial(), body })
}

async fn own(service: &Arc<BrokerService>, query: SummaryQuery) -> Option<Summary> {
    let is_selected = |name: &NamespaceName| query.includes_namespace(name);
    let (census, uninspected) = service.inventory.census_with_gaps(is_selected).await?;
    let time_ms = service.clock.unix_ms();
    let is_cluster_wide = query.tenant.is_none() && query.namespace.is_none();
    let skipped = service.meters.skipped(time_ms);
    let counted = query.clone();
    let count = move || {
        let summary = Summary::of(&census, &counted, time_ms).with_skipped(&skipped, &counted);
        let attached = consumers::attached(&census, &counted, &summary.topics);
        let listed = backlogs::listed(&census, &summary.topics);
        (summary, attached, listed)
    };
    // A cluster-wide summary bypasses the shared CPU queue, because operators need it most when the CPU is
    // busy.
    let (mut summary, attached, listed) = if is_cluster_wide {
        spawn_blocking(count).await.ok()?
    } else {
        service.inventory.counting.compute(count).await?
    };
    let (tallies, messages) =
        join(Tallies::read(service, &query, attached), backlogs::count(service, listed)).await;
    summary.add_counted(&messages);
    summary.add_unreported(uninspected);
    let id: String = brokers::id(service).into();
    let failing = service.failing_jobs.all().into_iter().filter(|job| query.includes_job(job));
    let mut failing_jobs =
        Vec::from_iter(failing.map(|job| FailingJob { broker: id.clone(), ..FailingJob::from(job) }));
    let failing_count = failing_jobs.len() as u64;
    FailingJob::keep_worst(&mut failing_jobs, TROUBLED_MAX);
    let version = env!("CARGO_PKG_VERSION").into();
    let quorums = Some(LedgerQuorums::of(&service.config));
    Some(Summary {
        brokers: vec![Broker {
            id,
            version,
            rack: service.config.rack.clone(),
            pool: service.config.pool.clone(),
            time_ms,
            usage: summary.total,
            quorums,
            failing_jobs: Some(failing_count),
            error: None,
        }],
        failing_jobs,
        tallies,
        ..summary
    })
}

fn summary_of(broker: BrokerRecord, answer: Answer<Summary>) -> Summary {
    answer.required().unwrap_or_else(|error| Summary {
        brokers: vec![Broker { id: broker.broker_id, error: Some(error.to_string()), ..Broker::default() }],
        ..Summary::default()
    })
}
