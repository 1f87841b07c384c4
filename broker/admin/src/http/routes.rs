//! Builds routers in which every route declares its required permission. A handler cannot be added without a
//! [`Requirement`].

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::Method;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::rules;

use crate::openapi::{Described, Signature};
use crate::plan::Planner;

type State = Arc<BrokerService>;

/// The permission that a route requires on the tenant, namespace, topic or subscription named in its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// No authentication is required. Health probes use this.
    Public,
    /// Any authenticated role is allowed.
    Login,
    Metrics,
    Lookup,
    /// Lookup permission on the whole namespace, regardless of what follows the namespace in the path.
    List,
    Produce,
    /// Produce permission, for publishing messages. Unlike `Produce`, the request is not written to the audit
    /// log.
    Publish,
    Consume,
    /// Consume permission for all subscriptions.
    ConsumeAll,
    TenantAdmin,
    /// Permission for an operation on a topic's schema. The permissions for the topic count unless a rule decides.
    Schema(rules::Operation),
    /// Any authenticated role may call the handler, which confines it to the tenants that it administers.
    AnyAdmin,
    Superuser,
    /// Superuser permission, for routine broker-to-broker requests. These are not written to the audit log.
    Broker,
}

/// The facts about one method of a route.
#[derive(Clone)]
pub(crate) struct Operation {
    pub(crate) method: Method,
    pub(crate) requirement: Requirement,
    /// The Rust path of the handler.
    pub(crate) handler: &'static str,
    /// The bodies, unless the OpenAPI description leaves the operation out.
    pub(crate) signature: Option<Signature>,
    /// The names of the query parameters that the handler reads.
    pub(crate) query: &'static [&'static str],
    pub(crate) planner: Planner,
}

/// The operations of each route pattern.
pub(crate) type Requirements = HashMap<String, Vec<Operation>>;

#[derive(Default)]
pub(crate) struct Routes {
    router: Router<State>,
    requirements: Requirements,
}

/// The handlers of one path, with the permission that each requires.
#[derive(Default)]
pub(crate) struct Methods {
    router: MethodRouter<State>,
    requirements: Vec<Operation>,
}

macro_rules! methods {
    ($($name:ident $method:ident),*) => {
        $(pub(crate) fn $name<T: 'static, A>(requirement: Requirement, handler: impl Handler<T, State> + Described<A>) -> Methods {
            Methods::default().$name(requirement, handler)
        })*

        impl Methods {
            $(pub(crate) fn $name<T: 'static, A, H>(self, requirement: Requirement, handler: H) -> Self
            where
                H: Handler<T, State> + Described<A>,
            {
                self.with(Method::$method, requirement, handler, Some(H::SIGNATURE))
            })*
        }
    };
}

methods!(get GET, put PUT, post POST, delete DELETE);

/// Returns a handler for requests between brokers.
pub(crate) fn for_brokers<T: 'static>(method: Method, handler: impl Handler<T, State>) -> Methods {
    undescribed(&[method], Requirement::Broker, handler)
}

/// Returns a handler that the OpenAPI description leaves out, because a generated client has no use for it.
pub(crate) fn undescribed<T: 'static>(
    methods: &[Method],
    requirement: Requirement,
    handler: impl Handler<T, State>,
) -> Methods {
    let mut all = Methods::default();
    for method in methods {
        all = all.with(method.clone(), requirement, handler.clone(), None);
    }
    all
}

/// Gives all handlers one type. Axum otherwise compiles its layers for each of them, which slows the build.
#[derive(Clone)]
pub(crate) struct BoxedHandler(Arc<dyn Fn(Request, State) -> BoxFuture<'static, Response> + Send + Sync>);

impl BoxedHandler {
    fn new<T: 'static>(handler: impl Handler<T, State>) -> Self {
        BoxedHandler(Arc::new(move |request, state| handler.clone().call(request, state).boxed()))
    }
}

impl Handler<(), State> for BoxedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, state: State) -> Self::Future {
        (self.0)(request, state)
    }
}

impl Methods {
    fn with<T: 'static>(
        mut self,
        method: Method,
        requirement: Requirement,
        handler: impl Handler<T, State>,
        signature: Option<Signature>,
    ) -> Self {
        let filter = MethodFilter::try_from(method.clone()).expect("a route has one of the standard methods");
        let name = std::any::type_name_of_val(&handler);
        self.requirements.push(Operation {
            method,
            requirement,
            handler: name,
            signature,
            query: &[],
            planner: Planner::Harmless,
        });
        Self { router: self.router.on(filter, BoxedHandler::new(handler)), ..self }
    }

    /// Names the query parameters of the handler that was added last.
    pub(crate) fn query(mut self, names: &'static [&'static str]) -> Self {
        self.requirements.last_mut().expect("a handler comes before its parameters").query = names;
        self
    }

    /// Names the function that plans the changes of the handler that was added last.
    pub(crate) fn planned<T: 'static>(self, planner: impl Handler<T, State>) -> Self {
        self.with_planner(Planner::Computed(BoxedHandler::new(planner)))
    }

    /// Gives every plan of the handler that was added last this warning.
    pub(crate) fn warning(self, text: &'static str) -> Self {
        self.with_planner(Planner::Warning(text))
    }

    fn with_planner(mut self, planner: Planner) -> Self {
        self.requirements.last_mut().expect("a handler comes before its planner").planner = planner;
        self
    }
}

impl Routes {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn route(mut self, path: &str, methods: Methods) -> Self {
        self.requirements.entry(path.to_owned()).or_default().extend(methods.requirements);
        self.wrapped(|router| router.route(path, methods.router))
    }

    pub(crate) fn merge(mut self, other: Routes) -> Self {
        self.add_requirements("", other.requirements);
        self.wrapped(|router| router.merge(other.router))
    }

    pub(crate) fn nest(mut self, prefix: &str, other: Routes) -> Self {
        self.add_requirements(prefix, other.requirements);
        self.wrapped(|router| router.nest(prefix, other.router))
    }

    /// Applies `wrap` to the inner router, typically to add a layer. A route added this way has no declared
    /// permission, so only superusers may call it.
    pub(crate) fn wrapped(self, wrap: impl FnOnce(Router<State>) -> Router<State>) -> Self {
        Self { router: wrap(self.router), ..self }
    }

    pub(crate) fn into_parts(self) -> (Router<State>, Requirements) {
        (self.router, self.requirements)
    }

    fn add_requirements(&mut self, prefix: &str, requirements: Requirements) {
        for (path, requirements) in requirements {
            let path =
                if path == "/" && !prefix.is_empty() { prefix.to_owned() } else { format!("{prefix}{path}") };
            self.requirements.entry(path).or_default().extend(requirements);
        }
    }
}
