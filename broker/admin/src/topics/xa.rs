//! Serves `/admin/v3/transactions/xa`, which lists the XA branches in doubt of a namespace, and decides them.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use axum::response::NoContent;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_queue::QueueLayer;
use magnetar_broker_queue::xa::{Actor, Branch, BranchState, XaBranch, XaError, Xid};
use magnetar_broker_topic::transactions::Outcome;
use magnetar_common::topic_name::NamespaceName;
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Namespace, Params};
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::{get, post};
use crate::{Routes, Service};

const ADMINISTRATOR: Actor = Actor { role: None, is_administrator: true };
const DECISION_WARNING: &str = "The other resources of the transaction may have the opposite outcome.";

pub(crate) fn routes() -> Routes {
    let routes = Routes::new()
        .route("/{tenant}/{namespace}", get(TenantAdmin, list_branches))
        .route(
            "/{tenant}/{namespace}/commit",
            post(TenantAdmin, commit_branch).query(&["xid"]).warning(DECISION_WARNING),
        )
        .route(
            "/{tenant}/{namespace}/rollback",
            post(TenantAdmin, roll_back_branch).query(&["xid"]).warning(DECISION_WARNING),
        )
        .route(
            "/{tenant}/{namespace}/forget",
            post(TenantAdmin, forget_branch)
                .query(&["xid"])
                .warning("The transaction manager no longer finds the decision."),
        );
    Routes::new().nest("/admin/v3/transactions/xa", routes)
}

impl From<XaError> for AdminError {
    fn from(error: XaError) -> Self {
        let status = match error {
            XaError::NotFound | XaError::Disabled(_) => StatusCode::NOT_FOUND,
            XaError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            XaError::RolledBack(_) | XaError::Heuristic(_) | XaError::InvalidState(_) => StatusCode::CONFLICT,
        };
        AdminError::new(status, error.to_string())
    }
}

/// An XA branch that waits for its transaction manager.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BranchInDoubt {
    xid: String,
    /// `PREPARED`, or after an operator's decision `COMMITTED` or `ROLLED_BACK`.
    state: &'static str,
    /// The time since the branch was prepared or decided.
    age_seconds: u64,
    role: Option<String>,
    sends: u64,
    send_bytes: u64,
    acknowledgements: u64,
}

async fn list_branches(
    service: Service,
    Namespace(namespace): Namespace,
) -> AdminResult<Json<Vec<BranchInDoubt>>> {
    let layer = QueueLayer::of(&service);
    if service.store.namespace(&namespace).await?.is_none() {
        return Err(AdminError::not_found(format!("namespace {namespace}")));
    }
    let found = layer.xa_branches_in_doubt(&namespace, &ADMINISTRATOR).await?;
    let now_ms = service.clock.unix_ms();
    let describe = |(xid, branch): (Xid, Branch)| BranchInDoubt {
        xid: xid.to_string(),
        state: match branch.state {
            BranchState::Ended { outcome: Outcome::Committed, .. } => "COMMITTED",
            BranchState::Ended { outcome: Outcome::Aborted, .. } => "ROLLED_BACK",
            _ => "PREPARED",
        },
        age_seconds: now_ms.saturating_sub(branch.since_ms) / 1_000,
        role: branch.role,
        sends: branch.size.sends,
        send_bytes: branch.size.bytes,
        acknowledgements: branch.size.acknowledgements,
    };
    Ok(Json(found.into_iter().map(describe).collect()))
}

fn named(service: &Arc<BrokerService>, namespace: &NamespaceName, params: &Params) -> AdminResult<XaBranch> {
    let xid = params.get("xid").unwrap_or_default().parse::<Xid>();
    let xid = xid.map_err(|error| AdminError::bad_request(error.to_string()))?;
    Ok(QueueLayer::of(service).xa_branch(namespace, &xid, ADMINISTRATOR))
}

async fn commit_branch(
    service: Service,
    Namespace(namespace): Namespace,
    params: Params,
) -> AdminResult<NoContent> {
    let branch = named(&service, &namespace, &params)?;
    if !QueueLayer::of(&service).started().is_triggered() {
        return Err(AdminError::precondition(
            "this broker does not serve queues; ask one with --openwire-port",
        ));
    }
    branch.decide(Outcome::Committed).await?;
    Ok(NoContent)
}

async fn roll_back_branch(
    service: Service,
    Namespace(namespace): Namespace,
    params: Params,
) -> AdminResult<NoContent> {
    let branch = named(&service, &namespace, &params)?;
    branch.decide(Outcome::Aborted).await?;
    Ok(NoContent)
}

async fn forget_branch(
    service: Service,
    Namespace(namespace): Namespace,
    params: Params,
) -> AdminResult<NoContent> {
    let branch = named(&service, &namespace, &params)?;
    branch.forget().await?;
    Ok(NoContent)
}
