//! Takes connections, one task for each. A peer that must prove itself has [`ADMISSION_TIME`] for all of it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures::future::{OptionFuture, join, join_all};
use magnetar_common::net::tls::TlsServer;
use magnetar_common::net::{ADMISSION_TIME, Link, Stream, http, quic};
use magnetar_common::open_files::Refusals;
use magnetar_common::shutdown::{Gate, GateGuard, Signal};

use super::BrokerService;
use super::ports::Port;
use super::wrong_port::{self, Served, Spoken};
use crate::protocol::{self, SlowClients};

/// After a failed accept, so that a lasting cause does not take a whole core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What is spoken on the connections.
pub(super) enum Front {
    Binary(SlowClients),
    Http(Router),
    Kafka(Arc<protocol::kafka::Front>),
}

/// For all ports of one front.
pub(super) struct Acceptor {
    service: Arc<BrokerService>,
    front: Front,
    stop: Signal,
    /// Held by each connection.
    gate: Gate,
    refusals: Refusals,
}

impl Acceptor {
    pub(super) fn new(service: &Arc<BrokerService>, front: Front, stop: &Signal, gate: &Gate) -> Arc<Self> {
        let (service, stop, gate) = (Arc::clone(service), stop.clone(), gate.clone());
        Arc::new(Self { service, front, stop, gate, refusals: Refusals::default() })
    }

    /// Runs until `stop` is given; connections already taken go on.
    pub(super) async fn run(self: Arc<Self>, ports: Vec<Port>, quic: Option<quic::Listener>) {
        let tcp = join_all(ports.into_iter().map(|port| self.accept(port)));
        let quic = OptionFuture::from(quic.map(|listener| self.accept_quic(listener)));
        tokio::select! {
            biased;
            () = self.stop.given() => {}
            _ = join(tcp, quic) => {}
        }
    }

    async fn accept(self: &Arc<Self>, port: Port) {
        loop {
            match port.listener.accept().await {
                Ok(stream) => {
                    if let Some(place) = self.enter() {
                        tokio::spawn(Arc::clone(self).open(stream, port.tls.clone(), place));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be accepted");
                    self.service.clock.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn accept_quic(self: &Arc<Self>, listener: quic::Listener) {
        while let Some(incoming) = listener.accept().await {
            if let Some(place) = self.enter() {
                tokio::spawn(Arc::clone(self).open_quic(incoming, place));
            }
        }
        tracing::error!("QUIC is not served any more: its socket has failed; restart the broker");
    }

    fn enter(&self) -> Option<GateGuard> {
        let connections_max = self.service.config.max_connections;
        if self.gate.inside() < connections_max {
            return Some(self.gate.enter());
        }
        if let Some(refused) = self.refusals.count(self.service.clock.now()) {
            tracing::warn!(
                refused,
                connections_max,
                "connections are refused: there are as many as the memory of this broker is meant for; give it more, or start \
                 another broker"
            );
        }
        None
    }

    async fn open(self: Arc<Self>, stream: Stream, tls: Option<Arc<TlsServer>>, place: GateGuard) {
        let (deadline, plain) = (self.deadline(), Link::plain(&stream.peer));
        let spoken = match self.front {
            Front::Binary(..) => Spoken::Pulsar,
            Front::Http(_) => Spoken::Http,
            Front::Kafka(_) => Spoken::Kafka,
        };
        let served = Served { spoken, is_tls: tls.is_some() };
        let checked = tokio::select! {
            checked = wrong_port::check(stream, served, &self.service.advertised) => checked,
            () = self.stop.given() => None,
        };
        let Some(stream) = checked else { return };
        let opened = match tls {
            Some(tls) => self.handshake(&plain.peer, Box::pin(tls.accept_link(stream))).await,
            None => Some((stream, plain)),
        };
        if let Some((stream, link)) = opened {
            self.serve(stream, link, deadline, place).await;
        }
    }

    /// Each stream is a connection of the protocol, with a CONNECT of its own.
    async fn open_quic(self: Arc<Self>, incoming: quic::Incoming, _place: GateGuard) {
        let deadline = self.deadline();
        let Some(connection) = self.handshake("over QUIC", incoming.handshake()).await else { return };
        let streams = Gate::new();
        let unused = || async {
            streams.empty().await;
            self.service.clock.sleep(ADMISSION_TIME).await;
        };
        loop {
            let stream = tokio::select! {
                biased;
                () = self.stop.given() => return,
                () = connection.link.overdue(self.until(deadline)) => return connection.close(),
                () = unused() => return,
                stream = connection.accept() => stream,
            };
            let Ok(stream) = stream else { return };
            if let Some(place) = self.enter() {
                let serving =
                    Arc::clone(&self).serve(stream, connection.link.clone(), self.deadline(), place);
                let in_use = streams.enter();
                tokio::spawn(async move {
                    serving.await;
                    drop(in_use);
                });
            }
        }
    }

    async fn handshake<T>(&self, peer: &str, handshake: impl Future<Output = io::Result<T>>) -> Option<T> {
        let done = tokio::select! {
            done = handshake => done,
            () = self.service.clock.sleep(ADMISSION_TIME) => Err(io::ErrorKind::TimedOut.into()),
            () = self.stop.given() => return None,
        };
        // Probes of load balancers connect and leave.
        if let Err(error) = &done
            && error.kind() != io::ErrorKind::UnexpectedEof
        {
            tracing::info!(peer, %error, "a TLS handshake failed");
        }
        done.ok()
    }

    async fn serve(self: Arc<Self>, stream: Stream, link: Link, deadline: Duration, _place: GateGuard) {
        if !self.service.access.is_on() {
            link.admitted.give();
        }
        match &self.front {
            Front::Binary(slow_clients) => {
                let service = Arc::clone(&self.service);
                protocol::serve(slow_clients.clone(), service, stream, link, deadline).await;
            }
            Front::Kafka(front) => {
                Box::pin(protocol::kafka::serve(Arc::clone(front), stream, link, deadline)).await
            }
            Front::Http(router) => {
                let connection = tokio::io::join(stream.reader, stream.writer);
                tokio::select! {
                    () = Box::pin(http::serve(connection, link.clone(), router.clone(), self.stop.given())) => {}
                    () = link.overdue(self.until(deadline)) => {}
                }
            }
        }
    }

    fn deadline(&self) -> Duration {
        self.service.clock.now() + ADMISSION_TIME
    }

    fn until(&self, deadline: Duration) -> impl Future<Output = ()> {
        self.service.clock.sleep(deadline.saturating_sub(self.service.clock.now()))
    }
}
