//! Carries calls to other brokers. A broker opens one tunnel to each other broker, and all its clients share it.
//!
//! A tunnel must never retry: when it breaks, its calls fail, and their callers decide what to repeat.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_core::namespace::Owner;
use magnetar_broker_core::service::tunnels::Wire;
use magnetar_common::net::Stream;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::calls::{Answer, Call, Reply, Work};
use crate::failure::{Kind, Outcome};
use crate::{Rocket, RocketMqProtocol};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The first part of a packet. The second is its payload.
#[derive(Serialize, Deserialize)]
enum Packet {
    Call(u64, Call),
    /// The caller no longer waits for the answer.
    Cancel(u64),
    Answer(u64, Outcome<Answer>),
}

impl Packet {
    fn send_on(&self, wire: &mut Wire, payload: Bytes) {
        wire.send(vec![serde_json::to_vec(self).expect("a packet has only string keys").into(), payload]);
    }

    fn receive(wire: &mut Wire) -> io::Result<Option<(Packet, Bytes)>> {
        let Some(parts) = wire.receive()? else { return Ok(None) };
        let [json, payload] = <[Bytes; 2]>::try_from(parts).map_err(|_| io::ErrorKind::InvalidData)?;
        Ok(Some((serde_json::from_slice(&json)?, payload)))
    }
}

type Answered = oneshot::Sender<Outcome<Reply>>;

/// The limits on the requests of each client connection bound this channel.
type Outgoing = mpsc::UnboundedSender<(Packet, Bytes, Option<Answered>)>;

/// The open tunnels of this broker, by the HTTP URL of the other broker.
#[derive(Default)]
pub(crate) struct Tunnels {
    open: Mutex<BTreeMap<String, Outgoing>>,
    next_call: AtomicU64,
}

/// Cancels a call at the other broker if its caller is dropped.
struct Waiting(Option<(Outgoing, u64)>);

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some((outgoing, number)) = self.0.take() {
            let _ = outgoing.send((Packet::Cancel(number), Bytes::new(), None));
        }
    }
}

impl Rocket {
    pub(crate) async fn call_broker(&self, broker: &Owner, call: Call, payload: Bytes) -> Outcome<Reply> {
        let tunnels = &self.state.tunnels;
        let open = || {
            let (outgoing, queued) = mpsc::unbounded_channel();
            self.spawn(run_caller(self.clone(), broker.clone(), queued));
            outgoing
        };
        let outgoing = tunnels.open.lock().entry(broker.http_url.clone()).or_insert_with(open).clone();
        let (number, (sender, reply)) =
            (tunnels.next_call.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        let _ = outgoing.send((Packet::Call(number, call), payload, Some(sender)));
        let mut waiting = Waiting(Some((outgoing, number)));
        let reply = reply.await;
        waiting.0 = None;
        reply.unwrap_or_else(|_| {
            Err(Kind::Moved.because(format_args!(
                "could not reach broker {}; RocketMQ must be on at every broker",
                broker.http_url
            )))
        })
    }
}

async fn run_caller(
    rocket: Rocket,
    broker: Owner,
    mut queued: mpsc::UnboundedReceiver<(Packet, Bytes, Option<Answered>)>,
) {
    // Each call that was sent waits with a flag for whether it is an append.
    let mut waiting = BTreeMap::<u64, (Answered, bool)>::new();
    let exchange = async {
        let connected =
            rocket.within(CONNECT_TIMEOUT, rocket.service.open_tunnel(&broker, RocketMqProtocol::NAME)).await;
        let mut wire = Wire::new(connected.ok_or(io::ErrorKind::TimedOut)??, &rocket.service.clock);
        loop {
            tokio::select! {
                biased;
                Some(first) = queued.recv() => {
                    for (packet, payload, answered) in std::iter::once(first).chain(std::iter::from_fn(|| queued.try_recv().ok())) {
                        match (&packet, answered) {
                            (Packet::Call(number, call), Some(answered)) => {
                                waiting.insert(*number, (answered, matches!(call, Call::Partition(_, Work::Append))));
                            }
                            (Packet::Cancel(number), _) => _ = waiting.remove(number),
                            _ => {}
                        }
                        packet.send_on(&mut wire, payload);
                    }
                    wire.exchange_now()?;
                }
                exchanged = wire.exchange() => exchanged?,
            }
            while let Some((Packet::Answer(number, outcome), payload)) = Packet::receive(&mut wire)? {
                if let Some((answered, _)) = waiting.remove(&number) {
                    let _ = answered.send(outcome.map(|answer| Reply { answer, payload }));
                }
            }
        }
    };
    let Err::<Infallible, io::Error>(error) = exchange.await;
    rocket.state.tunnels.open.lock().remove(&broker.http_url);
    // The other broker may have stored these messages, so only their producers may decide to send them again.
    for (answered, _) in waiting.into_values().filter(|(_, is_append)| *is_append) {
        let reason =
            format_args!("broker {} did not confirm the message, and may have stored it", broker.http_url);
        let _ = answered.send(Err(Kind::Unavailable.because(reason)));
    }
    tracing::debug!(broker = broker.http_url, %error, "a RocketMQ tunnel has ended; its calls look their partitions up again");
}

/// Serves the calls of another broker until the tunnel breaks.
pub(crate) async fn serve(rocket: Rocket, stream: Stream) {
    let peer = stream.peer.clone();
    tokio::select! {
        biased;
        Err(error) = answer_calls(&rocket, Wire::new(stream, &rocket.service.clock)) => tracing::debug!(peer, %error, "a RocketMQ tunnel has ended"),
        () = rocket.state.stopped.given() => {}
    }
}

async fn answer_calls(rocket: &Rocket, mut wire: Wire) -> io::Result<Infallible> {
    let (mut running, mut cancels) = (FuturesUnordered::new(), BTreeMap::<u64, AbortHandle>::new());
    loop {
        tokio::select! {
            biased;
            Some(first) = running.next() => {
                for (number, outcome) in std::iter::once(first).chain(std::iter::from_fn(|| running.next().now_or_never().flatten())) {
                    cancels.remove(&number);
                    match outcome {
                        Ok(Ok(Reply { answer, payload })) => Packet::Answer(number, Ok(answer)).send_on(&mut wire, payload),
                        Ok(Err(failure)) => Packet::Answer(number, Err(failure)).send_on(&mut wire, Bytes::new()),
                        Err(futures::future::Aborted) => {}
                    }
                }
                wire.exchange_now()?;
            }
            exchanged = wire.exchange() => exchanged?,
        }
        while let Some((packet, payload)) = Packet::receive(&mut wire)? {
            match packet {
                Packet::Call(number, call) => {
                    let (work, cancel) = abortable(rocket.serve_call(call, payload));
                    cancels.insert(number, cancel);
                    running.push(work.map(move |outcome| (number, outcome)));
                }
                Packet::Cancel(number) => cancels.remove(&number).iter().for_each(AbortHandle::abort),
                Packet::Answer(..) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }
}
