//! The admin REST (`/admin/v2`, `/lookup/v2`, `/metrics`) as pulsar-admin, pulsarctl and curl call it.
//!
//! Called by the service, which serves [`router`] on the HTTP port. A verb is a handler, with its route at the top of the same file:
//! it turns the arguments of [`extract`] into one call of the policy store, the topic registry or a topic's handle. It must never
//! hold state of its own, nor touch a ledger or a cursor. Calls about a topic reach the topic's owner before the handler runs.
//!
//! This crate is internal: its interface may change in any release. `magnetar-broker` re-exports the released paths.

mod anti_affinity;
mod applied;
mod backlog;
mod bookie_affinity;
mod bookies;
mod broker_stats;
mod brokers;
pub mod browse;
mod bundles;
mod clusters;
pub mod console;
mod dead_letters;
mod detached;
mod dynamic_configuration;
mod entries;
mod error;
mod extract;
mod failure_domains;
mod fan_out;
mod forwarding;
mod guard;
mod header_names;
mod health;
mod internal_info;
mod isolation;
mod kafka_groups;
mod lookup;
mod merged_stats;
mod message_id;
mod messages;
mod metrics;
mod namespace_topics;
mod namespaces;
mod overview;
mod partitions;
mod permissions;
mod policies;
mod publishing;
mod redirect;
mod replay;
mod request_body;
mod resource_groups;
mod resource_quotas;
mod routes;
mod scalable;
mod scalable_stats;
mod schemas;
mod similar;
mod streaming;
mod subscription_changes;
mod subscriptions;
pub mod survey;
mod targets;
mod tenants;
#[cfg(test)]
mod tests;
mod top;
mod topics;
mod unsupported;
mod v1;
mod why;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::response::Redirect;
use axum::{Router, middleware};
use magnetar_broker_core::service::BrokerService;

use error::AdminError;
pub use kafka_groups::KafkaGroup;
use routes::Need::{Metrics, Public};
use routes::{Routes, get};
pub use similar::HINTS;

/// No admin body is larger: policies and schemas are a few KiB.
const BODY_BYTES_MAX: usize = 1 << 20;

type Service = axum::extract::State<Arc<BrokerService>>;

/// Every path of the REST.
pub fn router(service: Arc<BrokerService>) -> Router {
    let (router, needs) = all_routes(&service).into_parts();
    router
        .layer(middleware::from_fn_with_state(Arc::clone(&service), similar::suggest))
        .layer(middleware::from_fn_with_state((Arc::clone(&service), Arc::new(needs)), guard::check))
        .layer(middleware::from_fn(detached::detached))
        .with_state(service)
}

fn all_routes(service: &Arc<BrokerService>) -> Routes {
    let to_owner = middleware::from_fn_with_state(Arc::clone(service), redirect::to_owner);
    let of_topics = || {
        Routes::new()
            .merge(topics::routes())
            .merge(subscriptions::routes())
            .merge(entries::routes())
            .merge(dead_letters::routes())
            .merge(messages::of_owner())
            .merge(replay::routes())
            .merge(why::routes())
            .merge(policies::of_topics())
            .wrapped(|router| router.layer(to_owner.clone()))
            // Any broker answers these: they are about records, or ask the owners themselves.
            .merge(partitions::routes())
            .merge(kafka_groups::routes())
            .merge(messages::routes())
            .merge(permissions::of_topics())
    };
    // A segment is looked at like any topic, and changed by its controller only.
    let of_segments = Routes::new()
        .merge(topics::of_segments())
        .merge(subscriptions::names())
        .merge(entries::routes())
        .merge(messages::pages())
        .merge(why::routes())
        .wrapped(|router| router.layer(to_owner.clone()))
        .merge(messages::routes())
        .merge(partitions::of_segments());
    let of_scalable = scalable::routes().merge(policies::of_topics()).merge(permissions::of_topics());
    let admin = Routes::new()
        .merge(brokers::routes())
        .merge(broker_stats::routes())
        .merge(top::routes())
        .merge(overview::routes())
        .merge(dynamic_configuration::routes())
        .merge(bookies::routes())
        .merge(resource_groups::routes())
        .merge(resource_quotas::routes())
        .merge(health::routes())
        .merge(clusters::routes())
        .merge(isolation::routes())
        .merge(failure_domains::routes())
        .merge(tenants::routes())
        .merge(bundles::routes())
        .merge(kafka_groups::of_brokers())
        .merge(namespaces::routes())
        .merge(bookie_affinity::routes())
        .merge(anti_affinity::routes())
        .merge(namespace_topics::routes())
        .merge(policies::of_namespaces())
        .merge(permissions::of_namespaces())
        .merge(schemas::routes())
        .nest("/persistent", of_topics())
        .nest("/non-persistent", of_topics())
        .nest("/scalable", of_scalable)
        .nest("/segment", of_segments);
    Routes::new()
        .nest("/admin/v2", admin)
        .merge(v1::routes())
        .merge(lookup::routes())
        .merge(publishing::routes())
        .route("/metrics", get(Metrics, || async { Redirect::temporary("/metrics/") }))
        .route("/metrics/", get(Metrics, metrics::scrape))
        .route("/metrics/summary", get(Metrics, metrics::scrape_summary))
        .route("/status.html", get(Public, || async { "OK" }))
        .wrapped(|router| {
            router
                .fallback(|| async {
                    AdminError::not_found("this path of the admin REST v2")
                        .with_hint("paths begin with /admin/v2/, and the console is at /console/")
                })
                .method_not_allowed_fallback(|| async {
                    AdminError::new(StatusCode::METHOD_NOT_ALLOWED, "this path does not take this method")
                })
                .layer(middleware::from_fn_with_state(Arc::clone(service), forwarding::forward))
                .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        })
        // What is uploaded to these is read to its end, however long it is.
        .merge(unsupported::routes())
}
