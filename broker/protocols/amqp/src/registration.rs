//! Registers AMQP with a broker: its ports, its connection handler and its services on the HTTP ports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::Inspection;
use magnetar_broker_core::service::protocol::{
    ConnectionHandler, Greeting, HttpApi, HttpServices, Monitoring, Port, Protocol, Registration, Transport,
};
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_queue::QueueLayer;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::net::{Link, Stream};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_amqp::connection::{AMQPMethod, Close};
use magnetar_proto_amqp::{Method, ShortString, frame};

use crate::{Amqp, State, connection, management};

/// The ports for AMQP clients. The protocol is off without one. Port 0 selects any free port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AmqpPorts {
    pub plain: Option<u16>,
    /// The port with TLS. It is ignored unless the broker has a certificate.
    pub tls: Option<u16>,
}

/// The AMQP implementation of one broker.
pub struct AmqpProtocol {
    ports: AmqpPorts,
    /// Whether the broker serves queues to any protocol. The management API and the metrics show them also without a port.
    has_queues: bool,
    state: Arc<State>,
}

impl AmqpProtocol {
    pub const NAME: &str = "amqp";

    /// `has_queues` says that the broker starts the queue layer, which it must do if AMQP has a port.
    pub fn new(ports: AmqpPorts, has_queues: bool) -> Self {
        AmqpProtocol { ports, has_queues, state: Arc::default() }
    }

    pub(crate) fn on(&self, service: &Arc<BrokerService>) -> Amqp {
        Amqp { service: Arc::clone(service), layer: QueueLayer::of(service), state: Arc::clone(&self.state) }
    }
}

impl Protocol for AmqpProtocol {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn ports(&self, config: &BrokerConfig) -> Vec<Port> {
        let ports =
            [(self.ports.plain, Transport::Plain), (config.tls.as_ref().and(self.ports.tls), Transport::Tls)];
        ports
            .into_iter()
            .filter_map(|(number, transport)| Some(Port { number: number?, transport }))
            .collect()
    }

    fn register<'a>(
        &'a self,
        config: &'a BrokerConfig,
        _metadata: &'a SharedMetadata,
        bound: &'a [Port],
    ) -> BoxFuture<'a, Result<Registration, StoreError>> {
        let address = |transport| {
            let port = bound.iter().find(|port| port.transport == transport)?;
            Some(format!("{}:{}", config.advertised_host(), port.number))
        };
        self.state.ports.get_or_init(|| bound.to_vec());
        future::ok(Registration {
            address: address(Transport::Plain),
            tls_address: address(Transport::Tls),
            ..Registration::default()
        })
        .boxed()
    }

    fn listen(&self, service: &Arc<BrokerService>) -> Arc<dyn ConnectionHandler> {
        let amqp = self.on(service);
        let state = Arc::clone(&self.state);
        amqp.layer.receive_direct(move |namespace, message| {
            state.replies.deliver(namespace, Arc::new(message.into()))
        });
        Arc::new(amqp)
    }

    fn check_restore<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        records: &'a BTreeMap<String, serde_json::Value>,
    ) -> BoxFuture<'a, Result<Vec<String>, String>> {
        let layer = QueueLayer::of(service);
        async move { layer.check_restore(topic, records).await }.boxed()
    }

    fn inspection(&self) -> Option<&dyn Inspection> {
        Some(self)
    }

    fn greeting(&self) -> &dyn Greeting {
        self
    }

    fn http(&self) -> Option<&dyn HttpServices> {
        self.has_queues.then_some(self)
    }

    fn monitoring(&self) -> Option<&dyn Monitoring> {
        self.has_queues.then_some(self)
    }
}

impl ConnectionHandler for Amqp {
    fn serve(
        self: Arc<Self>,
        stream: Stream,
        link: Link,
        login_deadline: Duration,
    ) -> BoxFuture<'static, ()> {
        connection::serve(Amqp::clone(&self), stream, link, login_deadline).boxed()
    }
}

impl HttpServices for AmqpProtocol {
    /// Closes the stream. The queue layer serves all tunnels that AMQP's clients need.
    fn serve_tunnel(&self, _: &Arc<BrokerService>, _: Stream) -> BoxFuture<'static, ()> {
        future::ready(()).boxed()
    }

    fn api(&self) -> Option<&dyn HttpApi> {
        Some(self)
    }
}

impl HttpApi for AmqpProtocol {
    fn prefixes(&self) -> &'static [&'static str] {
        &[management::PREFIX]
    }

    fn serve(
        &self,
        service: &Arc<BrokerService>,
        caller: Caller,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Response> {
        management::serve(self.on(service), caller, request).boxed()
    }
}

impl Greeting for AmqpProtocol {
    /// Returns whether the bytes are the protocol header of a version before 1.0.
    fn matches(&self, first_bytes: &[u8]) -> bool {
        matches!(first_bytes, [b'A', b'M', b'Q', b'P', _, _, major, minor, ..] if major | minor != 0)
    }

    fn clients(&self, is_tls: bool) -> &'static str {
        if is_tls { "amqps://" } else { "amqp://" }
    }

    fn right_port(&self, _broker: &Owner, is_tls: bool) -> String {
        let flag = if is_tls { "--amqp-tls-port" } else { "--amqp-port" };
        format!("AMQP clients must use the port set by {flag}")
    }

    /// Encodes a `connection.close` in place of `connection.start`, so that the client does not send its password.
    fn encode_error(&self, _first_bytes: &[u8], reason: String) -> Vec<u8> {
        let exception = crate::exception::Code::NotAllowed.because(reason);
        let close = Close {
            reply_code: exception.code as u16,
            reply_text: ShortString::truncated(exception.to_string()),
            class_id: 0,
            method_id: 0,
        };
        let mut out = Vec::new();
        let _ = frame::put_method(&mut out, 0, &Method::Connection(AMQPMethod::Close(close)));
        out
    }
}
