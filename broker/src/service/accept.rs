//! Takes connections, one task for each. A peer that must prove itself has [`ADMISSION_TIME`] for all of it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use magnetar_broker_core::protocol::{ConnectionHandler, Protocol};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::net::tls::TlsServer;
use magnetar_common::net::{ADMISSION_TIME, Link, Stream, quic};
use magnetar_common::open_files::Refusals;
use magnetar_common::shutdown::{Gate, GateGuard, Signal};

use super::http::HttpGreeting;
use super::ports::BoundPort;
use super::wrong_port;

/// After a failed accept, so that a lasting cause does not take a whole core.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts the connections on all ports of one protocol, or on those for HTTP.
pub(super) struct Acceptor {
    service: Arc<BrokerService>,
    /// `None` for HTTP.
    protocol: Option<Arc<dyn Protocol>>,
    handler: Arc<dyn ConnectionHandler>,
    stop: Signal,
    /// Held by each connection.
    gate: Gate,
    refusals: Refusals,
}

impl Acceptor {
    pub(super) fn new(
        service: &Arc<BrokerService>,
        protocol: Option<Arc<dyn Protocol>>,
        handler: Arc<dyn ConnectionHandler>,
        stop: &Signal,
        gate: &Gate,
    ) -> Arc<Self> {
        let (service, stop, gate) = (Arc::clone(service), stop.clone(), gate.clone());
        Arc::new(Self { service, protocol, handler, stop, gate, refusals: Refusals::default() })
    }

    /// Runs until `stop` is given; connections already taken go on.
    pub(super) async fn run(self: Arc<Self>, mut ports: Vec<BoundPort>) {
        let quic = Vec::from_iter(ports.iter_mut().filter_map(|port| port.quic.take()));
        let quic = join_all(quic.into_iter().map(|listener| self.accept_quic(listener)));
        let tcp = join_all(ports.into_iter().map(|port| self.accept(port)));
        tokio::select! {
            biased;
            () = self.stop.given() => {}
            _ = join(tcp, quic) => {}
        }
    }

    async fn accept(self: &Arc<Self>, port: BoundPort) {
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
        let served = self.protocol.as_ref().map_or(&HttpGreeting as _, |protocol| protocol.greeting());
        let checked = tokio::select! {
            checked = wrong_port::check(stream, served, tls.is_some(), &self.service) => checked,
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
        Arc::clone(&self.handler).serve(stream, link, deadline).await;
    }

    fn deadline(&self) -> Duration {
        self.service.clock.now() + ADMISSION_TIME
    }

    fn until(&self, deadline: Duration) -> impl Future<Output = ()> {
        self.service.clock.sleep(deadline.saturating_sub(self.service.clock.now()))
    }
}
