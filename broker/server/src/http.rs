//! Serves the admin REST API, the metrics and the console on the HTTP ports.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_admin::LatestSession;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::{ConnectionHandler, Greeting, Port, Transport, port_of};
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::{AllowedHosts, Link, Stream, http};
use magnetar_common::shutdown::Signal;
use serde_json::json;

const HEALTH_PROBES: [&str; 2] = ["/status.html", "/admin/v2/brokers/ready"];

pub(super) fn ports(config: &BrokerConfig) -> Vec<Port> {
    let plain = Port { number: config.http_port, transport: Transport::Plain };
    let tls = config.tls.as_ref().map(|tls| Port { number: tls.https_port, transport: Transport::Tls });
    [plain].into_iter().chain(tls).collect()
}

pub(super) struct HttpHandler {
    router: Router,
    rules: Arc<PortRules>,
    clock: SharedClock,
    /// The shutdown signal. After it fires, each connection is closed as soon as its current request is
    /// complete.
    stop: Signal,
}

impl HttpHandler {
    pub(super) fn new(service: &Arc<BrokerService>, stop: &Signal) -> Self {
        let router = magnetar_broker_console::beside(magnetar_broker_admin::router(Arc::clone(service)));
        let rules = PortRules {
            refusal_without_tls: service.access.requires_tls().then(|| {
                format!("this broker requires TLS; {}", HttpGreeting.right_port(&service.advertised, true))
            }),
            allowed_hosts: service.config.auth.is_none().then(|| allowed_hosts(&service.config)),
        };
        HttpHandler { router, rules: Arc::new(rules), clock: Arc::clone(&service.clock), stop: stop.clone() }
    }
}

/// Returns the configured hosts and those that the broker advertises.
fn allowed_hosts(config: &BrokerConfig) -> AllowedHosts {
    let urls = config.listeners.values().flat_map(|urls| urls.split(','));
    let listeners = urls.filter_map(|url| Some(url.split_once("://")?.1));
    config.allowed_hosts.clone().with(config.advertise.as_deref()).with(listeners)
}

/// The conditions for every request except the health probes.
struct PortRules {
    /// The reason for refusing a request without TLS, so that the console never asks for a password there.
    refusal_without_tls: Option<String>,
    allowed_hosts: Option<AllowedHosts>,
}

impl PortRules {
    fn refusal(&self, request: &Request) -> Option<Response> {
        if HEALTH_PROBES.contains(&request.uri().path()) {
            return None;
        }
        if let Some(reason) = &self.refusal_without_tls
            && !request.extensions().get::<Link>().is_some_and(|link| link.is_encrypted)
        {
            return Some((StatusCode::UNAUTHORIZED, Json(json!({ "reason": reason }))).into_response());
        }
        let error = self.allowed_hosts.as_ref()?.check(request.headers()).err()?;
        Some((StatusCode::FORBIDDEN, Json(json!({ "reason": error.to_string() }))).into_response())
    }
}

/// Applies the port's rules to a request, and gives it the session of its connection.
async fn admit(
    State((rules, session)): State<(Arc<PortRules>, LatestSession)>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(refusal) = rules.refusal(&request) {
        return refusal;
    }
    request.extensions_mut().insert(session);
    next.run(request).await
}

impl ConnectionHandler for HttpHandler {
    fn serve(
        self: Arc<Self>,
        stream: Stream,
        link: Link,
        login_deadline: Duration,
    ) -> BoxFuture<'static, ()> {
        async move {
            let connection = tokio::io::join(stream.reader, stream.writer);
            let login_timeout = self.clock.sleep(login_deadline.saturating_sub(self.clock.now()));
            let state = (Arc::clone(&self.rules), LatestSession::default());
            // A layer on the router itself would be copied into each of its routes.
            let router = Router::new()
                .fallback_service(self.router.clone())
                .layer(middleware::from_fn_with_state(state, admit));
            tokio::select! {
                () = http::serve_with_upgrades(connection, link.clone(), router, &self.stop) => {}
                () = link.overdue(login_timeout) => {}
            }
        }
        .boxed()
    }
}

pub(super) struct HttpGreeting;

impl Greeting for HttpGreeting {
    fn matches(&self, first_bytes: &[u8]) -> bool {
        let methods = ["GET ", "HEAD ", "PUT ", "POST ", "DELETE "];
        methods.iter().any(|method| first_bytes.starts_with(method.as_bytes()))
    }

    fn clients(&self, is_tls: bool) -> &'static str {
        if is_tls { "https://" } else { "http://" }
    }

    fn right_port(&self, broker: &Owner, is_tls: bool) -> String {
        let (scheme, url) = match &broker.http_url_tls {
            Some(url) if is_tls => ("HTTPS", url),
            _ => ("HTTP", &broker.http_url),
        };
        format!("{scheme} (the admin REST API and the console) is on port {}", port_of(url))
    }

    fn encode_error(&self, _first_bytes: &[u8], reason: String) -> Vec<u8> {
        let body = json!({ "reason": reason }).to_string();
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close";
        format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
    }
}
