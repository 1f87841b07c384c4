//! The ports of a broker: with and without TLS, for the binary protocol and for HTTP.

use std::net::SocketAddr;
use std::sync::Arc;

use magnetar_common::net::tls::{Offer, TlsServer};
use magnetar_common::net::{Listener, Network, quic};
use magnetar_common::open_files::Peers;

use super::StartError;
use crate::config::BrokerConfig;
use crate::namespace::Owner;

pub(super) struct Port {
    pub(super) listener: Box<dyn Listener>,
    pub(super) tls: Option<Arc<TlsServer>>,
}

/// Of each kind first the one without TLS, then the one with it if there is one.
pub(super) struct Ports {
    pub(super) binary: Vec<Port>,
    pub(super) http: Vec<Port>,
    pub(super) quic: Option<quic::Listener>,
}

impl Ports {
    pub(super) async fn bind(config: &BrokerConfig, network: &dyn Network) -> Result<Self, StartError> {
        let bind = |port, peers, tls| async move {
            network
                .bind_for(SocketAddr::new(config.bind, port), peers)
                .await
                .map(|listener| Port { listener, tls })
        };
        let mut ports = Ports {
            binary: vec![bind(config.broker_port, Peers::Clients, None).await?],
            http: vec![bind(config.http_port, Peers::Operators, None).await?],
            quic: None,
        };
        let Some(tls) = &config.tls else { return Ok(ports) };
        // As a method of authentication certificates are one among several; otherwise they are the condition to connect.
        let optional_certificates = config.auth.as_ref().is_some_and(|auth| auth.certificates);
        let server = |protocol| {
            TlsServer::offering(tls.files.clone(), Offer { optional_certificates, protocol }).map(Arc::new)
        };
        let binary = bind(tls.broker_port, Peers::Clients, Some(server(None)?)).await?;
        ports.http.push(bind(tls.https_port, Peers::Operators, binary.tls.clone()).await?);
        if tls.quic {
            ports.quic = Some(
                quic::Listener::bind(binary.listener.local_addr(), server(Some(quic::PROTOCOL))?).await?,
            );
        }
        ports.binary.push(binary);
        Ok(ports)
    }

    pub(super) fn advertised(&self, host: &str) -> Owner {
        let url =
            |scheme: &str, port: &Port| format!("{scheme}://{host}:{}", port.listener.local_addr().port());
        Owner {
            broker_url: url("pulsar", &self.binary[0]),
            http_url: url("http", &self.http[0]),
            broker_url_tls: self.binary.get(1).map(|port| url("pulsar+ssl", port)),
            http_url_tls: self.http.get(1).map(|port| url("https", port)),
        }
    }
}
