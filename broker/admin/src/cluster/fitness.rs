//! Serves the checks that say whether this broker is fit, and turns unfit brokers into alerts.

use axum::Json;
use axum::http::{Method, StatusCode};
use magnetar_broker_cluster::calls::Route;
use magnetar_broker_cluster::fitness::{Finding, Lack, Report, Stance};
use magnetar_broker_cluster::node::Node;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;
use crate::http::routes::Requirement::Public;
use crate::http::routes::{for_brokers, get};
use crate::survey::Alert;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/status.html", get(Public, status).query(&["alive"]))
        .route(Route::Fitness.path(), for_brokers(Method::GET, report))
}

/// Returns `OK` unless this broker has stepped aside because it is cut off. With `alive`, it always returns `OK`.
async fn status(service: Service, params: Params) -> AdminResult<&'static str> {
    if !params.flag("alive") {
        // A missing listener is left out, because a rollout that removes one waits for each restarted broker to be ready.
        fail_if_aside(&service, &[Stance::Relaying, Stance::Closed])?;
        fail_while_loading(&service)?;
    }
    Ok("OK")
}

/// Fails with status 503 until this broker has read the users, rules, schemas and other definitions.
pub(crate) fn fail_while_loading(node: &Node) -> AdminResult<()> {
    if !node.access.is_loading() {
        return Ok(());
    }
    Err(AdminError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "the broker is still reading the stored definitions",
    ))
}

/// Fails with status 503 if this broker has one of these stances.
pub(crate) fn fail_if_aside(node: &Node, stances: &[Stance]) -> AdminResult<()> {
    match node.reason_to_step_aside(stances) {
        Some(reason) => Err(AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason)),
        None => Ok(()),
    }
}

async fn report(service: Service, params: Params) -> Json<Report> {
    if params.flag("catchUp") {
        service.fitness.view.catch_up(service.clock.now()).await;
    }
    if params.flag("records") {
        service.records.catch_up().await;
    }
    Json(service.fitness_report())
}

pub(crate) async fn alerts(node: &Node) -> Vec<Alert> {
    node.unfit_brokers().await.iter().map(alert).collect()
}

fn alert(finding: &Finding) -> Alert {
    let (what, advice) = match finding {
        Finding::Lacks { broker, lack } => (format!("Broker {broker} {lack}"), advice(lack)),
        Finding::AllLack(lack) => (
            format!("Every broker {lack}"),
            "no topic moves for a fault that all brokers share; check the servers that they lack, and the network to those",
        ),
        Finding::Vanished { broker } => (
            format!("Broker {broker} has lost etcd and is not responding"),
            "it has not shut down, so it has crashed or is cut off; other brokers serve its topics; check its machine and \
             the network",
        ),
    };
    Alert {
        what,
        advice: advice.into(),
        topic: None,
        is_failure: !matches!(finding, Finding::Vanished { .. }),
    }
}

fn advice(lack: &Lack) -> &'static str {
    match lack {
        Lack::Metadata => {
            "its topics move if another broker has one; check etcd, and the network between the two"
        }
        Lack::Bookies => {
            "its topics move if another broker reaches them; check the bookies, and the network to them"
        }
        Lack::Brokers => {
            "its topics move if the others reach each other; check the network between the brokers"
        }
        Lack::Service(_) => {
            "it gets no topics while another broker has more; start it with the same flags as the others"
        }
    }
}
