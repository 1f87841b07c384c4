//! Plans a change without applying it: what it stores, which unread messages it deletes, and whether it stops producers.
//!
//! A request for a plan is the change's own request, with [`PATH`] in front of its path. A broker that cannot plan therefore
//! answers 404 and changes nothing. The request passes the guard as the change would, and then goes to the route's
//! [`Planner`]. It never reaches a handler or another broker's route.

mod assumed;
mod consequences;
pub(crate) mod deletions;
mod demand;
mod held;
mod listed;
pub(crate) mod placement;
pub(crate) mod policies;
pub(crate) mod pools;
mod replicas;
mod unread;
pub(crate) mod writes;

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{MatchedPath, OriginalUri, Request};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, RequestPartsExt, Router};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use serde::{Deserialize, Serialize};
use tower::ServiceExt;

pub use self::assumed::Assumed;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Topic;
use crate::http::routes::{BoxedHandler, Requirements};
use crate::http::targets;
use crate::readers::Lag;

/// The prefix that turns the path of a change into the path of its plan.
pub const PATH: &str = "/admin/plan";

/// The header of every response to a request for a plan. A broker that cannot plan does not send it.
pub const HEADER: &str = "x-magnetar-plan";
/// The value of [`HEADER`] if the guard has refused the request, as it would refuse the change.
pub const NOT_ADMITTED: &str = "not-admitted";
const ADMITTED: &str = "admitted";

/// The effects that a change would have now. Each text is a sentence.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Plan {
    /// The values that the change stores or removes, with units.
    pub effects: Vec<String>,
    /// Each harm that the change does, and each part that could not be checked.
    pub warnings: Vec<String>,
    /// The unread messages that the change deletes or skips. A topic counts with its reader that loses most.
    pub unread_messages: Lag,
    /// Whether the change stops producers.
    pub stops_writes: bool,
    /// Whether the change may do harm that its request does not name, so that a script must consent to it too.
    pub needs_consent: bool,
    /// Whether everything is known to be as the change asks already.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub changes_nothing: bool,
}

impl Plan {
    /// Returns whether a person should confirm the change.
    pub fn is_harmful(&self) -> bool {
        !self.warnings.is_empty()
    }

    pub fn with_effect(effect: String) -> Plan {
        Plan { effects: vec![effect], ..Plan::default() }
    }

    pub fn stop_writes(&mut self, warning: String) {
        self.stops_writes = true;
        self.warnings.push(warning);
    }

    /// Treats the deletions and stops so far as side effects. Messages that were not counted may be among them.
    fn mark_side_effects(&mut self) {
        let Lag { messages, is_incomplete } = self.unread_messages;
        self.needs_consent |= self.is_harmful() && (self.stops_writes || messages > 0 || is_incomplete);
    }
}

pub(crate) type Planned = AdminResult<Json<Plan>>;

/// The way in which a route's changes are planned.
#[derive(Clone)]
pub(crate) enum Planner {
    /// The change deletes no unread message and stops no producer. A test lists these routes.
    Harmless,
    /// The change always does this harm.
    Warning(&'static str),
    /// A function with the same extractors as a handler makes the plan. It must change nothing.
    Computed(BoxedHandler),
}

/// The extension that marks a request for a plan, and a planner's response. A client cannot set it.
#[derive(Clone, Copy)]
pub(crate) struct Planning;

/// Marks a request for a plan, and routes it again by `uri`, which is the path of its change.
pub(crate) async fn reroute(rest: Router, uri: Uri, mut request: Request) -> Response {
    request.extensions_mut().insert(Planning);
    request.extensions_mut().insert(OriginalUri(uri.clone()));
    *request.uri_mut() = uri;
    let Ok(mut response) = rest.oneshot(request).await;
    let value = if response.extensions().get::<Planning>().is_some() { ADMITTED } else { NOT_ADMITTED };
    response.headers_mut().insert(HEADER, HeaderValue::from_static(value));
    response
}

/// Returns the path of the change if `uri` is below [`PATH`].
pub(crate) fn path_of_change(uri: &Uri) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix(PATH)?;
    if rest.starts_with('/') { rest.parse().ok() } else { None }
}

/// Answers a request for a plan.
pub(crate) async fn answer(
    service: Arc<BrokerService>,
    requirements: &Requirements,
    head: Parts,
    body: Body,
) -> Response {
    // A response before the end of the body would break the connection of a client that is still sending.
    let bytes_max = crate::body_bytes_max(head.uri.path());
    let response = match to_bytes(body, bytes_max).await {
        Ok(body) => respond(service, requirements, Request::from_parts(head, body.into())).await,
        Err(_) => {
            let reason = format!("the body is incomplete, or larger than {bytes_max} bytes");
            AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, reason).into_response()
        }
    };
    (Extension(Planning), response).into_response()
}

async fn respond(service: Arc<BrokerService>, requirements: &Requirements, request: Request) -> Response {
    if request.method().is_safe() {
        return AdminError::bad_request("a plan needs the method of its change: PUT, POST or DELETE")
            .into_response();
    }
    let Some(route) = request.extensions().get::<MatchedPath>() else {
        return deletions::of_management_api(service, request).await.into_response();
    };
    let mut operations = requirements.get(route.as_str()).into_iter().flatten();
    let Some(operation) = operations.find(|operation| operation.method == request.method()) else {
        return no_plan().into_response();
    };
    match operation.planner.clone() {
        Planner::Harmless => harmless(&service, request).await.into_response(),
        Planner::Warning(text) => {
            Json(Plan { warnings: vec![text.to_owned()], ..Plan::default() }).into_response()
        }
        Planner::Computed(planner) => planner.call(request, service).await,
    }
}

/// Returns an empty plan, or 404 if the path names a topic in a missing namespace.
async fn harmless(node: &Node, request: Request) -> Planned {
    let (mut head, _) = request.into_parts();
    if let Ok(Topic(topic)) = head.extract().await {
        targets::policies(node, topic.namespace()).await?;
    }
    Ok(Json(Plan::default()))
}

fn no_plan() -> AdminError {
    AdminError::not_found("a plan for this path and method")
}
