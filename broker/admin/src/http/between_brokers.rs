//! Serves the [`Endpoint`]s, which only other brokers call.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::http::Method;
use magnetar_broker_backup as backup;
use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_cluster::groups::{GROUP_USAGE, Groups, PURGE_GROUPS};
use magnetar_broker_cluster::node::indexing;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::{clients, coordinator, transactions};
use magnetar_broker_maintenance::deletion::{CLOSE_NAMESPACE, DELETION_PROGRESS};
use magnetar_broker_maintenance::inventory::group_lag;
use magnetar_broker_maintenance::readers::groups;
use magnetar_broker_maintenance::storage_quotas;
use magnetar_broker_maintenance::usage::LOADED_SIZES;
use magnetar_broker_metadata::access::Refusal;
use magnetar_broker_scalable as controller;
use magnetar_broker_topic::ConsumerUsage;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Body;
use crate::http::routes::for_brokers;
use crate::http::targets;
use crate::metrics::tenant;
use crate::readers::{self, kafka_groups};
use crate::survey::object_stores;
use crate::{Routes, Service};

/// The route at which a broker lists its own refusals.
pub(crate) const REFUSALS: Endpoint<(), Vec<Refusal>> = Endpoint::new(Route::Refusals);

type Broker = Arc<BrokerService>;

pub(crate) fn routes() -> Routes {
    Routes::new()
        .serve(REFUSALS, async |service: Broker, ()| Ok(service.access.refusals()))
        .serve(
            backup::STEP,
            async |service: Broker, request| Ok(backup::serve_peer(&service, request).await?),
        )
        .serve(clients::CONNECTIONS, async |service: Broker, ()| Ok(service.clients.own_connections()))
        .serve(controller::ORDER, async |service: Broker, (segment, order)| {
            Ok(controller::carry_out(&service, &segment.parse()?, &order).await?)
        })
        .serve(controller::REQUEST, async |service: Broker, (topic, request)| {
            Ok(controller::serve(&service, &topic.parse::<TopicName>()?.scalable(), request).await?)
        })
        .serve(coordinator::SERVES, coordinator_serves)
        .serve(CLOSE_NAMESPACE, close_namespace)
        .serve(DELETION_PROGRESS, async |service: Broker, subject: String| {
            Ok(service.deletions.own_progress(&subject))
        })
        .serve(group_lag::REPORT, async |service: Broker, report| {
            group_lag::receive(&service.inventory, report);
            Ok(())
        })
        .serve(groups::GROUPS, async |service: Broker, question| {
            Ok(groups::answer(&service.readers, question).await?)
        })
        .serve(storage_quotas::REPORT, async |service: Broker, report| {
            Ok(storage_quotas::answer(&service.storage, report)?)
        })
        .serve(LOADED_SIZES, async |service: Broker, ()| Ok(service.storage.quotas.loaded_sizes()))
        .serve(indexing::INDEX, async |service: Broker, partition| {
            Ok(indexing::index_here(&targets::load(&service, &partition.parse()?).await?).await?)
        })
        .serve(PURGE_GROUPS, async |service: Broker, purge| Ok(kafka(&service)?.serve_purge(purge).await?))
        .serve(GROUP_USAGE, usage)
        .serve(object_stores::FAILING, async |service: Broker, ()| Ok(object_stores::failing(&service)))
        .serve(tenant::OWN_PART, tenant::own_part)
        .serve(readers::WORK, readers::serve)
        .serve(transactions::PEER, async |service: Broker, request| {
            Ok(transactions::serve_peer(&service.transactions, request).await)
        })
}

async fn close_namespace(service: Broker, name: String) -> AdminResult<()> {
    let namespace: NamespaceName = name.parse()?;
    Ok(service.deletions.close_here(&namespace).await?)
}

fn kafka(service: &BrokerService) -> AdminResult<&dyn Groups> {
    service
        .groups
        .of(kafka_groups::PROTOCOL)
        .ok_or_else(|| AdminError::not_found("the Kafka protocol handler"))
}

async fn coordinator_serves(service: Broker, question: coordinator::Question) -> AdminResult<bool> {
    let coordinator::Question { topic, shard, name } = question;
    if topic == transactions::STATE_TOPIC.name {
        return Ok(service.transactions.serves(shard, name).await?);
    }
    Ok(kafka(&service)?.serves(shard, name).await?)
}

async fn usage(service: Broker, topics: Vec<String>) -> AdminResult<BTreeMap<String, ConsumerUsage>> {
    Ok(kafka(&service)?.serve_usage(topics).await?)
}

impl Routes {
    fn serve<Q, R, F>(
        self,
        endpoint: Endpoint<Q, R>,
        work: impl Fn(Broker, Q) -> F + Copy + Send + Sync + 'static,
    ) -> Self
    where
        Q: DeserializeOwned + Send + 'static,
        R: Serialize + 'static,
        F: Future<Output = AdminResult<R>> + Send + 'static,
    {
        let method = endpoint.route.method();
        let has_body = method != Method::GET;
        let handler = move |service: Service, body: Body| async move {
            let request = if has_body {
                body.json()?
            } else {
                serde_json::from_str("null").map_err(AdminError::internal)?
            };
            work(service.0, request).await.map(Json)
        };
        self.route(endpoint.route.path(), for_brokers(method, handler))
    }
}
