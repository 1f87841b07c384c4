//! Opens byte streams to brokers over TCP, TLS or QUIC. This module does not interpret the bytes.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use magnetar_common::net::quic::Dialled;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::net::{Network, Stream};
use magnetar_tools::login::Login;
use tokio::sync::Mutex;

use super::url::Scheme;

/// Maximum number of streams opened on one QUIC connection. A broker allows slightly more concurrent streams.
const STREAMS_MAX: usize = 1_000;

pub(super) enum Transport {
    Plain(Arc<dyn Network>),
    Tls(Arc<dyn Network>, TlsClient),
    Quic(TlsClient, Mutex<HashMap<String, QuicConnections>>),
}

/// The QUIC connections to one broker.
#[derive(Default)]
pub(super) struct QuicConnections {
    connections: Vec<Dialled>,
    streams: usize,
}

impl Transport {
    pub(super) fn new(scheme: Scheme, network: Arc<dyn Network>, login: &Login) -> anyhow::Result<Self> {
        Ok(match scheme {
            Scheme::Plain => {
                login.check_plain_text("pulsar+ssl")?;
                Self::Plain(network)
            }
            Scheme::Tls => Self::Tls(network, TlsClient::load(login.tls()?)?),
            Scheme::Quic => Self::Quic(TlsClient::load(login.tls()?)?, Mutex::default()),
        })
    }

    pub(super) async fn open(&self, address: &str) -> io::Result<Stream> {
        match self {
            Self::Plain(network) => network.connect(address).await,
            Self::Tls(network, tls) => tls.connect(network.connect(address).await?, address).await,
            Self::Quic(tls, brokers) => {
                let mut brokers = brokers.lock().await;
                let QuicConnections { connections, streams } = brokers.entry(address.to_owned()).or_default();
                let number = *streams / STREAMS_MAX;
                if number == connections.len() {
                    connections.push(Dialled::connect(address, tls).await?);
                }
                let stream = match connections[number].open().await {
                    Ok(stream) => stream,
                    // The connection has ended, for example because the broker has restarted.
                    Err(_) => {
                        connections[number] = Dialled::connect(address, tls).await?;
                        connections[number].open().await?
                    }
                };
                *streams += 1;
                Ok(stream)
            }
        }
    }

    pub(super) async fn close(&self) {
        if let Self::Quic(_, brokers) = self {
            for connection in brokers.lock().await.values().flat_map(|broker| &broker.connections) {
                connection.close().await;
            }
        }
    }
}
