//! Serves the end of a tunnel at the broker that has the queues.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_core::service::tunnels::Wire;
use magnetar_common::net::Stream;
use tokio::sync::mpsc;

use super::wire::Packet;
use crate::Amqp;
use crate::queue::{Closed, Event, LinkId, LocalLink, Sink};
use crate::topology::{Home, queue_key};

struct Server {
    amqp: Amqp,
    wire: Wire,
    links: BTreeMap<u64, LocalLink>,
    sender: mpsc::UnboundedSender<(LinkId, Event)>,
    /// The refreshes that are in progress. Each returns the packet to send when it is done.
    refreshing: FuturesUnordered<BoxFuture<'static, Packet>>,
}

/// Serves a tunnel until it breaks. Its links then leave their queues.
pub(crate) async fn serve(amqp: Amqp, stream: Stream) {
    amqp.state.topology.loaded.given().await;
    let peer = stream.peer.clone();
    let (sender, events) = mpsc::unbounded_channel();
    let wire = Wire::new(stream, &amqp.service.clock);
    let mut server =
        Server { amqp, wire, links: BTreeMap::new(), sender, refreshing: FuturesUnordered::new() };
    let Err(error) = server.run(events).await;
    tracing::debug!(peer, %error, "an AMQP tunnel has ended; the messages of its consumers are requeued");
}

impl Server {
    async fn run(&mut self, mut events: mpsc::UnboundedReceiver<(LinkId, Event)>) -> io::Result<Infallible> {
        loop {
            tokio::select! {
                biased;
                Some(packet) = self.refreshing.next() => packet.send_on(&mut self.wire),
                Some(first) = events.recv() => {
                    for (link, event) in [first].into_iter().chain(std::iter::from_fn(|| events.try_recv().ok())) {
                        Packet::Event { link: link.serial, event }.send_on(&mut self.wire);
                    }
                    self.wire.exchange_now()?;
                }
                exchanged = self.wire.exchange() => exchanged?,
            }
            while let Some(packet) = Packet::receive(&mut self.wire)? {
                self.on_packet(packet)?;
            }
        }
    }

    fn on_packet(&mut self, packet: Packet) -> io::Result<()> {
        match packet {
            Packet::Open { link, namespace, name, id, resumption } => {
                let namespace = namespace.parse().map_err(io::Error::other)?;
                let is_here = |home: &Home| !matches!(home, Home::Memory(url) if *url != self.amqp.service.advertised.http_url);
                match self
                    .amqp
                    .state
                    .topology
                    .queue(&namespace, &name)
                    .filter(|queue| queue.id() == id && is_here(&queue.record.home))
                {
                    Some(queue) => {
                        let sink =
                            Sink { link: LinkId { queue: id, serial: link }, events: self.sender.clone() };
                        self.links.insert(link, self.amqp.attach_here(&queue, sink, resumption));
                    }
                    // One of the two brokers has an outdated copy of the record.
                    None => {
                        let closed = Event::Closed(Closed::Retry("its broker does not know it".into()));
                        self.refresh(
                            queue_key(&namespace, &name).unwrap_or_default(),
                            Packet::Event { link, event: closed },
                        );
                    }
                }
            }
            Packet::Command { link, command } => self
                .links
                .get(&link)
                .into_iter()
                .zip([command])
                .for_each(|(link, command)| link.send(command)),
            Packet::Close { link } => _ = self.links.remove(&link),
            Packet::Refresh { number, key } => self.refresh(key, Packet::Refreshed { number }),
            Packet::Reply { namespace, message } => {
                self.amqp.deliver_reply(&namespace.parse().map_err(io::Error::other)?, message)
            }
            Packet::Event { .. } | Packet::Refreshed { .. } => {}
        }
        Ok(())
    }

    fn refresh(&mut self, key: String, answer: Packet) {
        let amqp = self.amqp.clone();
        let refresh = async move {
            // The record store reports a failure and retries.
            let _ = amqp.service.records.refresh(&key).await;
            answer
        };
        self.refreshing.push(refresh.boxed());
    }
}
