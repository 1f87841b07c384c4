//! Serves the pools of tenants and namespaces. Pulsar does not have these paths.
//!
//! A change runs its own plan first, so that no client can move a tenant into a pool that cannot serve it.

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{PoolChoice, PoolHolder};
use magnetar_common::pools::{Layer, PoolName};
use magnetar_common::topic_name::{NamespaceName, check_part};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Params};
use crate::http::routes::Requirement::{Superuser, TenantAdmin};
use crate::http::routes::{get, post};
use crate::plan::{self, Assumed, Planned};
use crate::{Routes, Service};

/// The pools of a tenant or a namespace.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PoolsInUse {
    /// The pool of brokers that is in force.
    pub brokers: PoolName,
    /// The pool of bookies that is in force.
    pub bookies: PoolName,
    pub own: PoolChoice,
}

/// The tenant or the namespace in a request's path.
struct Holder(PoolHolder);

#[derive(Deserialize)]
struct HolderPath {
    tenant: String,
    namespace: Option<String>,
}

#[derive(Deserialize)]
struct LayerPath {
    layer: Layer,
}

impl<S: Send + Sync> FromRequestParts<S> for Holder {
    type Rejection = AdminError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> AdminResult<Self> {
        let InPath(HolderPath { tenant, namespace }) =
            InPath::<HolderPath>::from_request_parts(parts, state).await?;
        check_part(&tenant, "tenant name")?;
        Ok(Holder(match namespace {
            Some(namespace) => PoolHolder::Namespace(NamespaceName::new(&tenant, &namespace)?),
            None => PoolHolder::Tenant(tenant),
        }))
    }
}

pub(crate) fn routes() -> Routes {
    let mut routes = Routes::new();
    for holder in ["/tenants/{tenant}", "/namespaces/{tenant}/{namespace}"] {
        let changes = post(Superuser, set).planned(plan_set).delete(Superuser, remove).planned(plan_removal);
        routes = routes
            .route(&format!("{holder}/pools"), get(TenantAdmin, read))
            .route(&format!("{holder}/pools/{{layer}}"), changes);
    }
    routes
}

async fn read(service: Service, Holder(holder): Holder) -> AdminResult<Json<PoolsInUse>> {
    let own = service.store.pool_choice(&holder).await?;
    let in_force = own.clone().inheriting(&plan::pools::inherited(&service, &holder).await?);
    Ok(Json(PoolsInUse {
        brokers: in_force.pool(Layer::Brokers),
        bookies: in_force.pool(Layer::Bookies),
        own,
    }))
}

async fn set(
    service: Service,
    Holder(holder): Holder,
    InPath(path): InPath<LayerPath>,
    body: JsonBody<PoolName>,
) -> AdminResult<NoContent> {
    change(&service, &holder, path.layer, Some(body.json()?)).await
}

async fn remove(
    service: Service,
    Holder(holder): Holder,
    InPath(path): InPath<LayerPath>,
) -> AdminResult<NoContent> {
    change(&service, &holder, path.layer, None).await
}

async fn plan_set(
    service: Service,
    Holder(holder): Holder,
    InPath(path): InPath<LayerPath>,
    params: Params,
    body: JsonBody<PoolName>,
) -> Planned {
    let pool = body.json()?;
    plan::pools::change(&service, &holder, path.layer, Some(&pool), &Assumed::of(&params)?).await.map(Json)
}

async fn plan_removal(
    service: Service,
    Holder(holder): Holder,
    InPath(path): InPath<LayerPath>,
    params: Params,
) -> Planned {
    plan::pools::change(&service, &holder, path.layer, None, &Assumed::of(&params)?).await.map(Json)
}

async fn change(
    node: &Node,
    holder: &PoolHolder,
    layer: Layer,
    pool: Option<PoolName>,
) -> AdminResult<NoContent> {
    plan::pools::check(node, holder, layer, pool.as_ref()).await?;
    node.store.set_pool(holder, layer, pool).await?;
    node.confirm_policies().await?;
    Ok(NoContent)
}
