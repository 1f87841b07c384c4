//! Serves the admin REST API (`/admin/v2`, `/lookup/v2`, `/metrics`) for pulsar-admin, pulsarctl and curl.
//!
//! The broker serves [`router`] on its HTTP port. Each operation is a handler whose route is declared at the
//! top of the same file. A handler turns the arguments from [`extract`] into one call to the policy store,
//! the topic registry or a topic's handle. Handlers must not hold state of their own or access a ledger or
//! cursor directly. Requests about a topic are redirected to the topic's owner before the handler runs.

pub mod access;
pub mod browse;
pub mod cluster;
mod http;
mod messages;
mod metrics;
mod openapi;
pub mod plan;
pub mod readers;
pub mod survey;
pub mod tenancy;
#[cfg(test)]
mod tests;
mod topics;
mod websocket;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode};
use axum::response::Redirect;
use axum::{Router, middleware};
use magnetar_broker_core::service::BrokerService;

use crate::access::permissions;
use crate::cluster::{
    backups, bookies, broker_stats, brokers, clusters, connections, dynamic_configuration, failure_domains,
    fitness, health, isolation, members, replicas, resource_quotas, secrets, setup, upgrade,
};
use crate::http::error::AdminError;
pub use crate::http::guard::LatestSession;
pub use crate::http::responses::PARTIAL;
use crate::http::routes::Requirement::{Login, Metrics};
use crate::http::routes::{Routes, get, undescribed};
pub use crate::http::similar::HINTS;
use crate::http::{between_brokers, forwarding, protocols, redirect, steps, unsupported, v1};
use crate::messages::{entries, publishing};
pub use crate::readers::kafka_groups::KafkaGroup;
use crate::readers::{dead_letters, kafka_groups, replay, subscriptions};
use crate::survey::{history, overview, top};
use crate::tenancy::{
    anti_affinity, bookie_affinity, bundles, namespace_topics, namespaces, policies, resource_groups,
    storage_quotas, tenants,
};
use crate::topics::{
    lookup, offload, partitioners, partitions, scalable, schemas, transactions, views, why, xa,
};

/// Maximum size of an admin request body. Policies and schemas are only a few KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

type Service = axum::extract::State<Arc<BrokerService>>;

fn body_bytes_max(path: &str) -> usize {
    if path == backups::DEFINITIONS_PATH { backups::DEFINITIONS_BYTES_MAX } else { BODY_BYTES_MAX }
}

/// Builds the router for the whole REST API, including authentication and authorization.
pub fn router(service: Arc<BrokerService>) -> Router {
    let (router, requirements) = all_routes(&service).into_parts();
    steps::before(router.with_state(Arc::clone(&service)), service, requirements)
}

fn all_routes(service: &Arc<BrokerService>) -> Routes {
    let to_owner = middleware::from_fn_with_state(Arc::clone(service), redirect::to_owner);
    let topic_routes = || {
        Routes::new()
            .merge(topics::routes())
            .merge(subscriptions::routes())
            .merge(entries::routes())
            .merge(dead_letters::routes())
            .merge(messages::owner_routes())
            .merge(replay::routes())
            .merge(offload::topic_routes())
            .merge(why::routes())
            .merge(policies::topic_routes())
            .wrapped(|router| router.layer(to_owner.clone()))
            // Any broker can serve the following routes, because they only read metadata or query the owners
            // themselves.
            .merge(partitions::routes())
            .merge(kafka_groups::routes())
            .merge(readers::routes())
            .merge(views::routes())
            .merge(partitioners::routes())
            .merge(history::topic_routes())
            .merge(messages::routes())
            .merge(permissions::topic_routes())
    };
    // A segment can be inspected like any topic, but only its controller may change it.
    let segment_routes = Routes::new()
        .merge(topics::segment_routes())
        .merge(subscriptions::names())
        .merge(entries::routes())
        .merge(messages::pages())
        .merge(why::routes())
        .wrapped(|router| router.layer(to_owner.clone()))
        .merge(messages::routes())
        .merge(partitions::segment_routes());
    let scalable_routes =
        scalable::routes().merge(policies::topic_routes()).merge(permissions::topic_routes());
    let admin = Routes::new()
        .merge(brokers::routes())
        .merge(broker_stats::routes())
        .merge(top::routes())
        .merge(overview::routes())
        .merge(history::routes())
        .merge(dynamic_configuration::routes())
        .merge(bookies::routes())
        .merge(members::routes())
        .merge(cluster::coordinators::routes())
        .merge(cluster::pools::routes())
        .merge(cluster::sizing::routes())
        .merge(tenancy::pools::routes())
        .merge(replicas::routes())
        .merge(upgrade::routes())
        .merge(secrets::routes())
        .merge(resource_groups::routes())
        .merge(storage_quotas::routes())
        .merge(tenancy::usage::routes())
        .merge(resource_quotas::routes())
        .merge(health::routes())
        .merge(clusters::routes())
        .merge(isolation::routes())
        .merge(failure_domains::routes())
        .merge(tenants::routes())
        .merge(tenancy::self_service::routes())
        .merge(bundles::routes())
        .merge(namespaces::routes())
        .merge(bookie_affinity::routes())
        .merge(anti_affinity::routes())
        .merge(namespace_topics::routes())
        .merge(policies::namespace_routes())
        .merge(permissions::namespace_routes())
        .merge(access::routes())
        .merge(connections::routes())
        .merge(schemas::routes())
        .nest("/persistent", topic_routes())
        .nest("/non-persistent", topic_routes())
        .nest("/scalable", scalable_routes)
        .nest("/segment", segment_routes);
    Routes::new()
        .nest("/admin/v2", admin)
        .merge(v1::routes())
        .merge(transactions::routes())
        .merge(xa::routes())
        .merge(backups::routes())
        .merge(setup::routes())
        .merge(lookup::routes())
        .merge(publishing::routes())
        .merge(websocket::routes())
        .merge(between_brokers::routes())
        .merge(protocols::routes())
        .route(
            "/metrics",
            undescribed(&[Method::GET], Metrics, || async { Redirect::temporary("/metrics/") }),
        )
        .route("/metrics/", get(Metrics, metrics::scrape))
        .route("/metrics/summary", get(Metrics, metrics::scrape_summary))
        .route(openapi::PATH, get(Login, openapi::serve))
        .merge(fitness::routes())
        .wrapped(|router| {
            router
                .fallback(protocols::fallback)
                .method_not_allowed_fallback(|| async {
                    AdminError::new(
                        StatusCode::METHOD_NOT_ALLOWED,
                        "this path does not support this HTTP method",
                    )
                })
                .layer((
                    DefaultBodyLimit::max(BODY_BYTES_MAX),
                    middleware::from_fn_with_state(Arc::clone(service), forwarding::forward),
                ))
        })
        // These routes are added after the body limit, because they read and discard uploads of any length.
        .merge(unsupported::routes())
}
