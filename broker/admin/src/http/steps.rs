//! Takes each request through the steps that all routes share: the guard, plans and hints.
//!
//! The steps form one middleware, because each of axum's layers copies all the layers below it for every request.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::Method;
use axum::middleware::{self, Next};
use axum::response::Response;
use magnetar_broker_core::service::BrokerService;

use crate::http::detached::Detachable;
use crate::http::routes::Requirements;
use crate::http::{guard, similar};
use crate::plan::{self, Planning};

#[derive(Clone)]
struct Steps {
    service: Arc<BrokerService>,
    requirements: Arc<Requirements>,
    /// The router for the requests for plans, or `None` in that router itself.
    for_plans: Option<Router>,
}

/// Puts the steps in front of all routes.
pub(crate) fn before(routes: Router, service: Arc<BrokerService>, requirements: Requirements) -> Router {
    let steps = Steps { service, requirements: Arc::new(requirements), for_plans: None };
    let for_plans = Some(routes.clone().layer(middleware::from_fn_with_state(steps.clone(), run)));
    routes.layer(middleware::from_fn_with_state(Steps { for_plans, ..steps }, run))
}

/// Runs a request. Every request except GET, HEAD and plans runs to its end, even if its caller disconnects.
async fn run(State(steps): State<Steps>, request: Request, next: Next) -> Response {
    let Steps { service, requirements, for_plans } = steps;
    let change = plan::path_of_change(request.uri());
    if let (Some(rest), Some(uri)) = (for_plans, change) {
        return Box::pin(plan::reroute(rest, uri, request)).await;
    }
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD)
        || request.extensions().get::<Planning>().is_some();
    let handling = Handling { service: Arc::clone(&service), requirements: Arc::clone(&requirements), next };
    let checked = guard::check(service, requirements, request, handling);
    if is_read { checked.await } else { Detachable::new(checked).await }
}

/// The steps that follow when the guard has admitted a request.
pub(crate) struct Handling {
    service: Arc<BrokerService>,
    requirements: Arc<Requirements>,
    next: Next,
}

impl Handling {
    #[magnetar_common::boxed]
    pub(crate) async fn run(self, request: Request) -> Response {
        let Handling { service, requirements, next } = self;
        let (mut head, body) = request.into_parts();
        let head_for_hint = head.headers.contains_key(similar::HINTS).then(|| head.clone());
        let response = if head.extensions.get::<Planning>().is_some() {
            Box::pin(plan::answer(Arc::clone(&service), &requirements, head, body)).await
        } else {
            head.extensions.insert(requirements);
            next.run(Request::from_parts(head, body)).await
        };
        match head_for_hint {
            Some(head) => Box::pin(similar::suggest(&service, head, response)).await,
            None => response,
        }
    }
}
