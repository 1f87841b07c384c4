//! Registers the Pulsar protocol with a broker.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::{
    ConnectionHandler, Greeting, Port, Protocol, Transport, port_of,
};
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_common::net::{Link, Stream};
use magnetar_proto_pulsar::{api, frame};

use super::connection;

/// The implementation of Pulsar's binary protocol on one broker.
pub struct PulsarProtocol;

impl PulsarProtocol {
    pub const NAME: &str = "pulsar";
}

impl Protocol for PulsarProtocol {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn ports(&self, config: &BrokerConfig) -> Vec<Port> {
        let plain = Port { number: config.broker_port, transport: Transport::Plain };
        let tls = config.tls.as_ref().map(|tls| Port {
            number: tls.broker_port,
            transport: if tls.quic { Transport::TlsAndQuic } else { Transport::Tls },
        });
        [plain].into_iter().chain(tls).collect()
    }

    fn listen(&self, service: &Arc<BrokerService>) -> Arc<dyn ConnectionHandler> {
        Arc::new(Handler { service: Arc::clone(service) })
    }

    fn greeting(&self) -> &dyn Greeting {
        self
    }
}

struct Handler {
    service: Arc<BrokerService>,
}

impl ConnectionHandler for Handler {
    fn serve(
        self: Arc<Self>,
        stream: Stream,
        link: Link,
        login_deadline: Duration,
    ) -> BoxFuture<'static, ()> {
        connection::serve(Arc::clone(&self.service), stream, link, login_deadline).boxed()
    }
}

impl Greeting for PulsarProtocol {
    /// Returns whether the bytes start a CONNECT frame: two length fields, then the command type CONNECT.
    fn matches(&self, first_bytes: &[u8]) -> bool {
        matches!(first_bytes, [0, _, _, _, 0, _, _, _, 0x08, 0x02, ..])
    }

    fn clients(&self, is_tls: bool) -> &'static str {
        if is_tls { "pulsar+ssl://" } else { "pulsar://" }
    }

    fn right_port(&self, broker: &Owner, is_tls: bool) -> String {
        match &broker.broker_url_tls {
            Some(url) if is_tls => format!("Pulsar clients (pulsar+ssl://) must use port {}", port_of(url)),
            _ => format!("Pulsar clients (pulsar://) must use port {}", port_of(&broker.broker_url)),
        }
    }

    fn encode_error(&self, _first_bytes: &[u8], reason: String) -> Vec<u8> {
        let error = api::CommandError {
            request_id: u64::MAX,
            error: api::ServerError::NotAllowedError.into(),
            message: reason,
        };
        let mut out = BytesMut::new();
        frame::encode(error.into(), &mut out);
        out.into()
    }
}
