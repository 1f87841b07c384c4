//! Carries links to the queues of other brokers, and the few other things that brokers tell each other about AMQP.
//!
//! A broker opens one tunnel to each other broker, and all its clients share it. A tunnel must never retry: when it
//! breaks, its links close, and their clients decide what to resend.

mod server;
mod wire;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_broker_core::namespace::Owner;
use magnetar_broker_core::service::tunnels::Wire;
use magnetar_common::budget::{ByteBudget, Ticket};
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::server::serve;
use self::wire::Packet;
use crate::message::Message;
use crate::queue::{Closed, Command, Event, Resumption, Sink};
use crate::topology::Queue;
use crate::{Amqp, AmqpProtocol};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the direct replies that wait for one tunnel. Further ones are dropped.
const REPLY_BYTES_MAX: usize = 16 << 20;

/// The open tunnels of this broker, by the HTTP URL of the other broker.
#[derive(Default)]
pub(crate) struct Tunnels {
    open: Mutex<BTreeMap<String, Tunnel>>,
    /// The source of the numbers of links and refreshes.
    counter: Arc<AtomicU64>,
}

#[derive(Clone)]
pub(crate) struct Tunnel {
    /// The clients' windows and `reply_budget` bound this channel.
    outgoing: mpsc::UnboundedSender<(Packet, Option<Expectation>)>,
    counter: Arc<AtomicU64>,
    reply_budget: ByteBudget,
}

/// The part of an outgoing packet that stays on this broker.
enum Expectation {
    Events(u64, Sink),
    Refreshed(u64, oneshot::Sender<()>),
    Written(Ticket),
}

/// A client's end of a link through a tunnel. Dropping it closes the link.
pub(crate) struct RemoteLink {
    tunnel: Tunnel,
    link: u64,
}

impl RemoteLink {
    pub(crate) fn send(&self, command: Command) {
        self.tunnel.send(Packet::Command { link: self.link, command }, None);
    }
}

impl Drop for RemoteLink {
    fn drop(&mut self) {
        self.tunnel.send(Packet::Close { link: self.link }, None);
    }
}

impl Tunnel {
    fn send(&self, packet: Packet, expectation: Option<Expectation>) {
        if let Err(mpsc::error::SendError((_, Some(Expectation::Events(_, sink))))) =
            self.outgoing.send((packet, expectation))
        {
            sink.send(Event::Closed(Closed::Retry(
                "the connection to the queue's broker has just ended".into(),
            )));
        }
    }

    pub(crate) fn attach(&self, queue: &Queue, sink: Sink, resumption: Resumption) -> RemoteLink {
        let link = self.counter.fetch_add(1, Ordering::Relaxed);
        let open = Packet::Open {
            link,
            namespace: queue.namespace().to_string(),
            name: queue.name().into(),
            id: queue.id(),
            resumption,
        };
        self.send(open, Some(Expectation::Events(link, sink)));
        RemoteLink { tunnel: self.clone(), link }
    }

    /// Has the other broker read a record again. The future resolves when it has, or when the tunnel has failed.
    pub(crate) fn refresh(&self, key: String) -> oneshot::Receiver<()> {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        let (done, refreshed) = oneshot::channel();
        self.send(Packet::Refresh { number, key }, Some(Expectation::Refreshed(number, done)));
        refreshed
    }

    pub(crate) fn send_reply(&self, namespace: &NamespaceName, message: Arc<Message>) {
        if let Some(ticket) = self.reply_budget.try_acquire(message.cost()) {
            self.send(
                Packet::Reply { namespace: namespace.to_string(), message },
                Some(Expectation::Written(ticket)),
            );
        }
    }
}

impl Amqp {
    /// Returns the other brokers that serve AMQP.
    pub(crate) fn other_brokers(&self) -> Vec<Owner> {
        self.service.other_brokers_with(AmqpProtocol::ANNOUNCEMENT)
    }

    pub(crate) fn broker_at(&self, http_url: &str) -> Option<Owner> {
        self.other_brokers().into_iter().find(|broker| broker.http_url == http_url)
    }

    /// Returns the tunnel to a broker, and opens it in the background if necessary.
    pub(crate) fn tunnel_to(&self, broker: &Owner) -> Tunnel {
        let tunnels = &self.state.tunnels;
        let open = || {
            let (outgoing, queued) = mpsc::unbounded_channel();
            let client =
                Client { queued, sinks: BTreeMap::new(), refreshes: BTreeMap::new(), unwritten: Vec::new() };
            self.spawn(client.run(self.clone(), broker.clone()));
            Tunnel {
                outgoing,
                counter: Arc::clone(&tunnels.counter),
                reply_budget: ByteBudget::new(REPLY_BYTES_MAX),
            }
        };
        tunnels.open.lock().entry(broker.http_url.clone()).or_insert_with(open).clone()
    }
}

/// The task at the opening end of a tunnel.
struct Client {
    queued: mpsc::UnboundedReceiver<(Packet, Option<Expectation>)>,
    sinks: BTreeMap<u64, Sink>,
    refreshes: BTreeMap<u64, oneshot::Sender<()>>,
    /// The tickets of the replies that are in the output.
    unwritten: Vec<Ticket>,
}

impl Client {
    async fn run(mut self, amqp: Amqp, broker: Owner) {
        let Err(error) = self.exchange(&amqp, &broker).await;
        amqp.state.tunnels.open.lock().remove(&broker.http_url);
        self.queued.close();
        while let Ok((_, expectation)) = self.queued.try_recv() {
            self.expect(expectation);
        }
        let reason = format!("could not reach broker {}: {error}", broker.http_url);
        tracing::debug!(reason, "an AMQP tunnel has ended; its clients look their queues up again");
        self.sinks.values().for_each(|sink| sink.send(Event::Closed(Closed::Retry(reason.clone()))));
    }

    async fn exchange(&mut self, amqp: &Amqp, broker: &Owner) -> io::Result<std::convert::Infallible> {
        let connected =
            amqp.within(CONNECT_TIMEOUT, amqp.service.open_tunnel(broker, AmqpProtocol::NAME)).await;
        let mut wire = Wire::new(connected.ok_or(io::ErrorKind::TimedOut)??, &amqp.service.clock);
        loop {
            if wire.is_drained() {
                self.unwritten.clear();
            }
            tokio::select! {
                            biased;
                            Some(first) = self.queued.recv() => {
                                let mut next = Some(first);
                                while let Some((packet, expectation)) = next {
                                    if let Packet::Close { link } = &packet {
                                        self.sinks.remove(link);
                                    }
                                    self.expect(expectation);
            packet.send_on(&mut wire);
                                    next = self.queued.try_recv().ok();
                                }
                                wire.exchange_now()?;
                            }
                            exchanged = wire.exchange() => exchanged?,
                        }
            while let Some(packet) = Packet::receive(&mut wire)? {
                match packet {
                    Packet::Event { link, event } => self
                        .sinks
                        .get(&link)
                        .into_iter()
                        .zip([event])
                        .for_each(|(sink, event)| sink.send(event)),
                    Packet::Refreshed { number } => {
                        self.refreshes.remove(&number).into_iter().for_each(|done| _ = done.send(()))
                    }
                    _ => {}
                }
            }
        }
    }

    fn expect(&mut self, expectation: Option<Expectation>) {
        match expectation {
            Some(Expectation::Events(link, sink)) => _ = self.sinks.insert(link, sink),
            Some(Expectation::Refreshed(number, done)) => _ = self.refreshes.insert(number, done),
            Some(Expectation::Written(ticket)) => self.unwritten.push(ticket),
            None => {}
        }
    }
}
