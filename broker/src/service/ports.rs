//! The ports of a broker: with and without TLS, for Pulsar's protocol, for HTTP and for Kafka's.

use std::net::SocketAddr;
use std::sync::Arc;

use magnetar_common::net::tls::{Offer, TlsServer};
use magnetar_common::net::{Listener, Network, quic};
use magnetar_common::open_files::Peers;

use super::StartError;
use crate::config::{BrokerConfig, KafkaConfig};
use crate::namespace::Owner;

pub(super) struct Port {
    pub(super) listener: Box<dyn Listener>,
    pub(super) tls: Option<Arc<TlsServer>>,
}

/// Of each kind first the one without TLS, then the one with it if there is one.
pub(super) struct Ports {
    pub(super) binary: Vec<Port>,
    pub(super) http: Vec<Port>,
    /// Either may be missing.
    pub(super) kafka: Vec<Port>,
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
            kafka: Vec::new(),
            quic: None,
        };
        let kafka = config.kafka.as_ref();
        if let Some(port) = kafka.and_then(|kafka| kafka.port.as_ref()) {
            ports.kafka.push(bind(port.number, Peers::Clients, None).await?);
        }
        let Some(tls) = &config.tls else { return Ok(ports) };
        // As a method of authentication certificates are one among several; otherwise they are the condition to connect.
        let optional_certificates = config.auth.as_ref().is_some_and(|auth| auth.certificates);
        let server = |protocol| {
            TlsServer::offering(tls.files.clone(), Offer { optional_certificates, protocol }).map(Arc::new)
        };
        let binary = bind(tls.broker_port, Peers::Clients, Some(server(None)?)).await?;
        ports.http.push(bind(tls.https_port, Peers::Operators, binary.tls.clone()).await?);
        if let Some(port) = kafka.and_then(|kafka| kafka.tls_port.as_ref()) {
            ports.kafka.push(bind(port.number, Peers::Clients, binary.tls.clone()).await?);
        }
        if tls.quic {
            ports.quic = Some(
                quic::Listener::bind(binary.listener.local_addr(), server(Some(quic::PROTOCOL))?).await?,
            );
        }
        ports.binary.push(binary);
        Ok(ports)
    }

    /// What Kafka's clients are told to dial, without and with TLS.
    pub(super) fn of_kafka(&self, config: &KafkaConfig, host: &str) -> [Option<(String, u16)>; 2] {
        [(false, &config.port), (true, &config.tls_port)].map(|(is_tls, wanted)| {
            let port =
                self.kafka.iter().find(|port| port.tls.is_some() == is_tls)?.listener.local_addr().port();
            let told = wanted.as_ref()?.advertise.as_ref();
            let host = told.map_or(host, |told| told.host.as_str()).trim_matches(['[', ']']);
            Some((host.to_owned(), told.and_then(|told| told.port).unwrap_or(port)))
        })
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
