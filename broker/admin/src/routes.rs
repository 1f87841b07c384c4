//! Routes that say who may call them. A handler is routed together with its [`Need`], or it does not compile.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::MethodRouter;
use magnetar_broker_core::service::BrokerService;

type State = Arc<BrokerService>;

/// What a caller must be, or be allowed, on the tenant, namespace, topic and subscription that the path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Nothing: for probes.
    Public,
    /// Any role.
    Login,
    Metrics,
    Lookup,
    /// The same on the whole namespace, whatever follows it in the path.
    List,
    Produce,
    /// The same, for messages: not a change to audit.
    Publish,
    Consume,
    /// With every subscription.
    ConsumeAll,
    TenantAdmin,
    Superuser,
    /// The same, for the routine among brokers: not a change to audit.
    Broker,
}

/// By the path as it is routed.
pub(super) type Needs = HashMap<String, Vec<(Method, Need)>>;

#[derive(Default)]
pub(super) struct Routes {
    router: Router<State>,
    needs: Needs,
}

/// The handlers of one path.
#[derive(Default)]
pub(super) struct Methods {
    router: MethodRouter<State>,
    needs: Vec<(Method, Need)>,
}

macro_rules! methods {
    ($($name:ident $method:ident),*) => {$(
        pub(super) fn $name<T: 'static>(need: Need, handler: impl Handler<T, State>) -> Methods {
            Methods::default().$name(need, handler)
        }

        impl Methods {
            pub(super) fn $name<T: 'static>(mut self, need: Need, handler: impl Handler<T, State>) -> Self {
                self.needs.push((Method::$method, need));
                Self { router: self.router.$name(handler), ..self }
            }
        }
    )*};
}

methods!(get GET, put PUT, post POST, delete DELETE);

impl Routes {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn route(mut self, path: &str, methods: Methods) -> Self {
        self.needs.entry(path.to_owned()).or_default().extend(methods.needs);
        self.wrapped(|router| router.route(path, methods.router))
    }

    pub(super) fn merge(mut self, other: Routes) -> Self {
        self.add_needs("", other.needs);
        self.wrapped(|router| router.merge(other.router))
    }

    pub(super) fn nest(mut self, prefix: &str, other: Routes) -> Self {
        self.add_needs(prefix, other.needs);
        self.wrapped(|router| router.nest(prefix, other.router))
    }

    /// For layers. A route that is added this way has no need, and is refused to all but superusers.
    pub(super) fn wrapped(self, wrap: impl FnOnce(Router<State>) -> Router<State>) -> Self {
        Self { router: wrap(self.router), ..self }
    }

    pub(super) fn into_parts(self) -> (Router<State>, Needs) {
        (self.router, self.needs)
    }

    fn add_needs(&mut self, prefix: &str, needs: Needs) {
        for (path, needs) in needs {
            let path =
                if path == "/" && !prefix.is_empty() { prefix.to_owned() } else { format!("{prefix}{path}") };
            self.needs.entry(path).or_default().extend(needs);
        }
    }
}
