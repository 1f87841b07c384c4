//! Serves Pulsar's WebSocket API (`/ws/v2`): producers, consumers and readers that exchange JSON.
//!
//! The guard authenticates the upgrade request like any other, and the socket keeps that session. The messages go
//! through the broker's shared producers and consumers, so any broker serves any topic. This module must never apply a
//! policy or a limit of a topic itself.

mod consumer;
mod id;
mod intake;
mod pending;
mod producer;
mod socket;

use std::sync::Arc;

use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use magnetar_broker_cluster::connections::Closer;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Payer, Renewal};
use magnetar_broker_metadata::access::Caller;
use magnetar_common::identity::Credentials;
use magnetar_common::net::Link;
use magnetar_common::net::http::Takeover;
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use self::socket::{Closed, Socket};
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::Params;
use crate::http::guard::Admitted;
use crate::http::routes::Requirement::{Consume, Publish};
use crate::http::routes::{Routes, undescribed};
use crate::http::{cross_site, targets};

/// The prefix of the routes whose requests open a WebSocket.
pub(crate) const PREFIX: &str = "/ws/";

pub(crate) fn routes() -> Routes {
    let of_domain = |routes: Routes, domain: &str| {
        let path = |kind: &str, rest: &str| {
            format!("/ws/v2/{kind}/{domain}/{{tenant}}/{{namespace}}/{{topic}}{rest}")
        };
        routes
            .route(&path("producer", ""), undescribed(&[Method::GET], Publish, producer::open_producer))
            .route(
                &path("consumer", "/{subscription}"),
                undescribed(&[Method::GET], Consume, consumer::open_consumer),
            )
            .route(&path("reader", ""), undescribed(&[Method::GET], Consume, consumer::open_reader))
    };
    ["persistent", "non-persistent"].into_iter().fold(Routes::new(), of_domain)
}

/// Returns the token in the query of an upgrade request. A browser cannot send it in a header.
pub(crate) fn token(head: &Parts) -> Option<Credentials> {
    #[derive(Deserialize)]
    struct WithToken {
        token: String,
    }
    let Query(WithToken { token }) = Query::try_from_uri(&head.uri).ok()?;
    Some(Credentials::Token(token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()))
}

/// A valid request to open a WebSocket.
struct Upgrade {
    service: Arc<BrokerService>,
    accept_key: String,
    connection: OnUpgrade,
    takeover: Takeover,
    admitted: Admitted,
    link: Link,
    user_agent: String,
}

fn has_word(headers: &HeaderMap, name: header::HeaderName, word: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|found| found.trim().eq_ignore_ascii_case(word))
}

impl FromRequestParts<Arc<BrokerService>> for Upgrade {
    type Rejection = AdminError;

    async fn from_request_parts(head: &mut Parts, service: &Arc<BrokerService>) -> AdminResult<Self> {
        // Browsers let every site open a WebSocket, with the user's client certificate and from the user's network.
        if cross_site::is_from_other_host(&head.headers) && !(service.access.is_on() && token(head).is_some())
        {
            let reason = "a web page of another host may open a WebSocket only if authentication is on and the URL has a token";
            return Err(AdminError::new(StatusCode::FORBIDDEN, reason));
        }
        let is_upgrade = has_word(&head.headers, header::UPGRADE, "websocket")
            && has_word(&head.headers, header::SEC_WEBSOCKET_VERSION, "13");
        let key = head.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_upgrade);
        let user_agent = head.headers.get(header::USER_AGENT).map(HeaderValue::as_bytes).unwrap_or_default();
        let upgrade = |key: &HeaderValue, extensions: &mut axum::http::Extensions| {
            Some(Upgrade {
                service: Arc::clone(service),
                accept_key: derive_accept_key(key.as_bytes()),
                connection: extensions.remove()?,
                takeover: extensions.remove()?,
                admitted: extensions.remove()?,
                link: extensions.remove().unwrap_or_default(),
                user_agent: String::from_utf8_lossy(user_agent).into_owned(),
            })
        };
        key.and_then(|key| upgrade(key, &mut head.extensions)).ok_or_else(|| {
            AdminError::bad_request("this path opens a WebSocket; connect to it with ws:// or wss://")
        })
    }
}

/// A producer, consumer or reader that is ready to serve a socket.
trait Endpoint: Send + 'static {
    /// Serves the socket until it has to close. The caller may cancel this.
    fn serve(
        self,
        socket: &mut Socket,
    ) -> impl Future<Output = Result<std::convert::Infallible, Closed>> + Send;
}

impl Upgrade {
    /// Accepts the request. `endpoint` then serves the socket, whose messages are charged to `payer`.
    fn accept(
        self,
        endpoint: impl Endpoint,
        topic: Partitioned,
        payer: Payer,
        message_bytes_max: usize,
    ) -> Response {
        let Upgrade { service, accept_key, connection, takeover, admitted, link, user_agent } = self;
        let serve = async move {
            let Ok(connection) = connection.await else { return };
            let id = service.connections.next_id();
            let closer = Closer::default();
            let _registered = service.connections.register(id, closer.clone());
            let listed = service.clients.list_connection(id, "websocket", &link);
            service.clients.set_session(id, &admitted.session, Some(topic.0.namespace()));
            service.clients.set_client(id, &user_agent);
            let connection = listed.metered(TokioIo::new(connection));
            let mut socket =
                Socket::new(&service, &admitted.session, connection, payer, message_bytes_max).await;
            let closed = tokio::select! {
                biased;
                ended = admitted.session.ended(Renewal::Unsupported) => Closed::Refused(ended.to_string()),
                () = closer.closed.triggered() => Closed::Failed("the broker has closed the connection".into()),
                () = topic.grown(&service) => Closed::Failed("the topic has more partitions now; connect again".into()),
                Err(closed) = endpoint.serve(&mut socket) => closed,
            };
            if let Closed::TooLarge(bytes) = closed {
                service.note_above_limit("websocket", topic.0.as_str(), bytes);
            }
            socket.close(closed).await;
            // The permit is checked for as long as it exists.
            drop(admitted);
        };
        takeover.set(serve.boxed());
        let headers = [
            (header::CONNECTION, "upgrade"),
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_ACCEPT, &accept_key),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

/// A topic and the number of its partitions, which is 0 if it has none.
struct Partitioned(TopicName, u32);

impl Partitioned {
    /// Reads the number of partitions, and creates the topic if its namespace allows that.
    async fn of(node: &Node, caller: &Caller, topic: TopicName) -> AdminResult<Self> {
        targets::policies(node, topic.namespace()).await?;
        node.check_creation(caller, &topic).await?;
        let partitions = node.topics.partitions_for_use(&topic, true).await?;
        Ok(Partitioned(topic, partitions))
    }

    /// Returns the topics that store the messages.
    fn parts(&self) -> Vec<TopicName> {
        match self.1 {
            0 => vec![self.0.clone()],
            count => (0..count).map(|number| self.0.with_partition(number)).collect(),
        }
    }

    /// Resolves within a minute after partitions were added.
    async fn grown(&self, node: &Node) {
        loop {
            node.clock.sleep(std::time::Duration::from_secs(60)).await;
            if self.1 > 0
                && node.topics.partitions_for_use(&self.0, false).await.is_ok_and(|now| now > self.1)
            {
                return;
            }
        }
    }
}

/// Returns the choice that a query parameter names. The first choice is the default.
fn choice<T: Copy>(params: &Params, name: &str, choices: &[(&str, T)]) -> AdminResult<T> {
    let wanted = params.get(name).unwrap_or(choices[0].0);
    choices.iter().find(|(known, _)| known.eq_ignore_ascii_case(wanted)).map(|(_, value)| *value).ok_or_else(
        || {
            let names = Vec::from_iter(choices.iter().map(|(known, _)| *known));
            AdminError::bad_request(format!("{name} must be one of {}", names.join(", ")))
        },
    )
}

/// Rejects the query parameters of Pulsar's API that would change the result, but have no effect here.
fn reject(params: &Params, names: &[&str], advice: &str) -> AdminResult<()> {
    match names.iter().find(|name| params.get(name).is_some()) {
        Some(name) => {
            Err(AdminError::bad_request(format!("the parameter {name} is not supported; {advice}")))
        }
        None => Ok(()),
    }
}
