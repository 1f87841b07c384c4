//! Lists the routes of the management API, and finds the one that serves a request.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_queue::topology::Destination;
use magnetar_broker_queue::topology::PolicyKind::{Operator, Regular};
use magnetar_common::topic_name::decode;
use matchit::Router;

use super::health::Check;
use super::{Answer, Answered, Call, PREFIX, exchange_name};
use crate::exception::Code;

/// The decoded parameters of a path, by their names in the route's pattern.
type Parameters = BTreeMap<&'static str, String>;

/// A handler is a plain function pointer, so that the router's code is compiled once and not for each route.
type Handler = for<'a> fn(&'a Call, &'a Parameters) -> BoxFuture<'a, Answered>;

struct Route {
    method: &'static str,
    pattern: &'static str,
    handler: Handler,
    /// Whether the router writes the request and its outcome to the audit log.
    is_audited: bool,
}

/// Routes with the same pattern must be adjacent. The `Allow` header lists their methods in this order.
const ROUTES: &[Route] = &[
    get("overview", |call, _| call.overview().boxed()),
    get("whoami", |call, _| call.whoami().boxed()),
    get("cluster-name", |call, _| call.show_cluster_name().boxed()),
    get("health/checks/alarms", |call, _| call.check_health(Check::Storage).boxed()),
    get("health/checks/local-alarms", |call, _| call.check_health(Check::Storage).boxed()),
    get("health/checks/is-in-service", |call, _| call.check_health(Check::Started).boxed()),
    get("health/checks/ready-to-serve-clients", |call, _| call.check_health(Check::Started).boxed()),
    get("health/checks/virtual-hosts", |call, _| call.check_health(Check::Started).boxed()),
    get("health/checks/metadata-store/initialized", |call, _| call.check_health(Check::Started).boxed()),
    get("health/checks/metadata-store/initialized/with-data", |call, _| {
        call.check_health(Check::Started).boxed()
    }),
    get("health/checks/node-is-quorum-critical", |call, _| call.check_health(Check::Quorum).boxed()),
    get("health/checks/port-listener/{key}", |call, path| {
        call.check_health(Check::Port(&path["key"])).boxed()
    }),
    get("health/checks/protocol-listener/{key}", |call, path| {
        call.check_health(Check::Protocols(&path["key"])).boxed()
    }),
    get("healthchecks/node", |call, _| call.check_health(Check::Storage).boxed()),
    get("aliveness-test/{vhost}", |call, path| call.check_aliveness(&path["vhost"]).boxed()),
    get("vhosts", |call, _| call.list_virtual_hosts().boxed()),
    get("vhosts/{vhost}", |call, path| call.show_virtual_host(&path["vhost"]).boxed()),
    put("vhosts/{vhost}", |call, path| call.put_virtual_host(&path["vhost"]).boxed()),
    delete("vhosts/{vhost}", |call, path| call.delete_virtual_host(&path["vhost"]).boxed()).audited(),
    get("users", |call, _| call.list_users().boxed()),
    get("users/{user}", |call, path| call.show_user(&path["user"]).boxed()),
    put("users/{user}", |call, path| call.set_user(&path["user"]).boxed()).audited(),
    delete("users/{user}", |call, path| call.delete_user(&path["user"]).boxed()).audited(),
    get("users/{user}/permissions", |call, path| call.list_permissions(None, Some(&path["user"])).boxed()),
    get("permissions", |call, _| call.list_permissions(None, None).boxed()),
    get("vhosts/{vhost}/permissions", |call, path| call.list_permissions(Some(&path["vhost"]), None).boxed()),
    get("topic-permissions", |call, _| call.list_topic_permissions(None, None).boxed()),
    get("users/{user}/topic-permissions", |call, path| {
        call.list_topic_permissions(None, Some(&path["user"])).boxed()
    }),
    get("vhosts/{vhost}/topic-permissions", |call, path| {
        call.list_topic_permissions(Some(&path["vhost"]), None).boxed()
    }),
    get("permissions/{vhost}/{user}", |call, path| {
        call.show_permission(&path["vhost"], &path["user"]).boxed()
    }),
    put("permissions/{vhost}/{user}", |call, path| {
        call.set_permission(&path["vhost"], &path["user"]).boxed()
    })
    .audited(),
    delete("permissions/{vhost}/{user}", |call, path| {
        call.delete_permission(&path["vhost"], &path["user"]).boxed()
    })
    .audited(),
    get("policies", |call, _| call.list_policies(Regular, None).boxed()),
    get("policies/{vhost}", |call, path| call.list_policies(Regular, Some(&path["vhost"])).boxed()),
    get("policies/{vhost}/{key}", |call, path| {
        call.show_policy(Regular, &path["vhost"], &path["key"]).boxed()
    }),
    put("policies/{vhost}/{key}", |call, path| {
        call.put_policy(Regular, &path["vhost"], &path["key"]).boxed()
    })
    .audited(),
    delete("policies/{vhost}/{key}", |call, path| {
        call.delete_policy(Regular, &path["vhost"], &path["key"]).boxed()
    })
    .audited(),
    get("operator-policies", |call, _| call.list_policies(Operator, None).boxed()),
    get("operator-policies/{vhost}", |call, path| call.list_policies(Operator, Some(&path["vhost"])).boxed()),
    get("operator-policies/{vhost}/{key}", |call, path| {
        call.show_policy(Operator, &path["vhost"], &path["key"]).boxed()
    }),
    put("operator-policies/{vhost}/{key}", |call, path| {
        call.put_policy(Operator, &path["vhost"], &path["key"]).boxed()
    })
    .audited(),
    delete("operator-policies/{vhost}/{key}", |call, path| {
        call.delete_policy(Operator, &path["vhost"], &path["key"]).boxed()
    })
    .audited(),
    get("vhost-limits", |call, _| call.list_limits(None).boxed()),
    get("vhost-limits/{vhost}", |call, path| call.list_limits(Some(&path["vhost"])).boxed()),
    put("vhost-limits/{vhost}/{key}", |call, path| call.put_limit(&path["vhost"], &path["key"]).boxed())
        .audited(),
    delete("vhost-limits/{vhost}/{key}", |call, path| {
        call.delete_limit(&path["vhost"], &path["key"]).boxed()
    })
    .audited(),
    get("connections", |call, _| call.list_connections(None).boxed()),
    get("vhosts/{vhost}/connections", |call, path| call.list_connections(Some(&path["vhost"])).boxed()),
    get("connections/{connection}", |call, path| call.show_connection(&path["connection"]).boxed()),
    delete("connections/{connection}", |call, path| call.close_connection(&path["connection"]).boxed())
        .audited(),
    get("definitions", |call, _| call.export(None).boxed()),
    post("definitions", |call, _| call.import(None).boxed()),
    get("definitions/{vhost}", |call, path| call.export(Some(&path["vhost"])).boxed()),
    post("definitions/{vhost}", |call, path| call.import(Some(&path["vhost"])).boxed()),
    get("queues", |call, _| call.list_queues(None).boxed()),
    get("queues/{vhost}", |call, path| call.list_queues(Some(&path["vhost"])).boxed()),
    get("queues/{vhost}/{queue}", |call, path| call.show_queue(&path["vhost"], &path["queue"]).boxed()),
    put("queues/{vhost}/{queue}", |call, path| call.put_queue(&path["vhost"], &path["queue"]).boxed()),
    delete("queues/{vhost}/{queue}", |call, path| call.delete_queue(&path["vhost"], &path["queue"]).boxed()),
    delete("queues/{vhost}/{queue}/contents", |call, path| {
        call.purge(&path["vhost"], &path["queue"]).boxed()
    }),
    post("queues/{vhost}/{queue}/get", |call, path| {
        call.get_messages(&path["vhost"], &path["queue"]).boxed()
    }),
    post("queues/{vhost}/{queue}/move", |call, path| {
        call.move_messages(&path["vhost"], &path["queue"]).boxed()
    }),
    get("queues/{vhost}/{queue}/bindings", |call, path| {
        call.list_bindings(Some(&path["vhost"]), None, Some(destination(path))).boxed()
    }),
    get("exchanges", |call, _| call.list_exchanges(None).boxed()),
    get("exchanges/{vhost}", |call, path| call.list_exchanges(Some(&path["vhost"])).boxed()),
    get("exchanges/{vhost}/{exchange}", |call, path| {
        call.show_exchange(&path["vhost"], exchange(path)).boxed()
    }),
    put("exchanges/{vhost}/{exchange}", |call, path| {
        call.put_exchange(&path["vhost"], &path["exchange"]).boxed()
    }),
    delete("exchanges/{vhost}/{exchange}", |call, path| {
        call.delete_exchange(&path["vhost"], &path["exchange"]).boxed()
    }),
    post("exchanges/{vhost}/{exchange}/publish", |call, path| {
        call.publish(&path["vhost"], exchange(path)).boxed()
    }),
    get("exchanges/{vhost}/{exchange}/route", |call, path| {
        call.show_route(&path["vhost"], exchange(path)).boxed()
    }),
    get("exchanges/{vhost}/{exchange}/bindings/source", |call, path| {
        call.list_bindings(Some(&path["vhost"]), Some(exchange(path)), None).boxed()
    }),
    get("exchanges/{vhost}/{destination}/bindings/destination", |call, path| {
        call.list_bindings(Some(&path["vhost"]), None, Some(destination(path))).boxed()
    }),
    get("bindings", |call, _| call.list_bindings(None, None, None).boxed()),
    get("bindings/{vhost}", |call, path| call.list_bindings(Some(&path["vhost"]), None, None).boxed()),
    get("bindings/{vhost}/e/{exchange}/q/{queue}", list_bindings_between),
    post("bindings/{vhost}/e/{exchange}/q/{queue}", create_binding),
    get("bindings/{vhost}/e/{exchange}/q/{queue}/{key}", show_binding),
    delete("bindings/{vhost}/e/{exchange}/q/{queue}/{key}", delete_binding),
    get("bindings/{vhost}/e/{exchange}/e/{destination}", list_bindings_between),
    post("bindings/{vhost}/e/{exchange}/e/{destination}", create_binding),
    get("bindings/{vhost}/e/{exchange}/e/{destination}/{key}", show_binding),
    delete("bindings/{vhost}/e/{exchange}/e/{destination}/{key}", delete_binding),
];

static ROUTER: LazyLock<Router<&[Route]>> = LazyLock::new(|| {
    let mut router = Router::new();
    for routes in ROUTES.chunk_by(|one, next| one.pattern == next.pattern) {
        router
            .insert(format!("{PREFIX}{}", routes[0].pattern), routes)
            .expect("the patterns do not conflict");
    }
    router
});

/// Returns the method and the path pattern of each route, for the conformance suite.
pub fn management_routes() -> Vec<(&'static str, &'static str)> {
    ROUTES.iter().map(|route| (route.method, route.pattern)).collect()
}

pub(super) async fn dispatch(call: &Call, method: &str, path: &str) -> Answered {
    let parts: Option<Vec<String>> = path.trim_end_matches('/').split('/').map(decode_part).collect();
    let parts =
        parts.ok_or_else(|| Code::PreconditionFailed.because("a name in the path is not valid UTF-8"))?;
    // The router compares literally, so only what it would misread stays encoded.
    let path =
        Vec::from_iter(parts.iter().map(|part| part.replace('%', "%25").replace('/', "%2F"))).join("/");
    let Ok(found) = ROUTER.at(&path) else {
        return Err(Code::NotFound.because(
            "Magnetar does not have this part of RabbitMQ's management API; see the manual's page on AMQP",
        ));
    };
    let Some(route) = found.value.iter().find(|route| route.method == method) else {
        let methods = Vec::from_iter(found.value.iter().map(|route| route.method));
        return Ok(Answer::OtherMethods(methods.join(", ")));
    };
    let restore = |part: &str| part.replace("%2F", "/").replace("%25", "%");
    let parameters = Parameters::from_iter(found.params.iter().map(|(name, part)| (name, restore(part))));
    let answer = (route.handler)(call, &parameters);
    if !route.is_audited {
        return answer.await;
    }
    let words = &parts[PREFIX.matches('/').count()..];
    call.audited(&format!("{method} {}", words.join(" ")), answer).await
}

/// Decodes a part of a path, where, unlike in a query, a plus sign stands for itself.
fn decode_part(part: &str) -> Option<String> {
    decode(&part.replace('+', "%2B"))
}

fn exchange(path: &Parameters) -> &str {
    exchange_name(&path["exchange"])
}

/// Returns the end of a binding, which a pattern names `{queue}`, or `{destination}` if it is an exchange.
fn destination(path: &Parameters) -> Destination {
    match path.get("queue") {
        Some(queue) => Destination::Queue(queue.as_str().into()),
        None => Destination::Exchange(path["destination"].as_str().into()),
    }
}

fn list_bindings_between<'a>(call: &'a Call, path: &'a Parameters) -> BoxFuture<'a, Answered> {
    call.list_bindings(Some(&path["vhost"]), Some(exchange(path)), Some(destination(path))).boxed()
}

fn create_binding<'a>(call: &'a Call, path: &'a Parameters) -> BoxFuture<'a, Answered> {
    async move { call.create_binding(&path["vhost"], exchange(path), &destination(path)).await }.boxed()
}

fn show_binding<'a>(call: &'a Call, path: &'a Parameters) -> BoxFuture<'a, Answered> {
    async move { call.show_binding(&path["vhost"], &path["exchange"], &destination(path), &path["key"]).await }.boxed()
}

fn delete_binding<'a>(call: &'a Call, path: &'a Parameters) -> BoxFuture<'a, Answered> {
    async move { call.delete_binding(&path["vhost"], &path["exchange"], &destination(path), &path["key"]).await }.boxed()
}

const fn get(pattern: &'static str, handler: Handler) -> Route {
    Route { method: "GET", pattern, handler, is_audited: false }
}

const fn put(pattern: &'static str, handler: Handler) -> Route {
    Route { method: "PUT", ..get(pattern, handler) }
}

const fn post(pattern: &'static str, handler: Handler) -> Route {
    Route { method: "POST", ..get(pattern, handler) }
}

const fn delete(pattern: &'static str, handler: Handler) -> Route {
    Route { method: "DELETE", ..get(pattern, handler) }
}

impl Route {
    const fn audited(self) -> Route {
        Route { is_audited: true, ..self }
    }
}
