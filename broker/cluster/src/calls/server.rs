//! Runs the end of a tunnel at the broker that serves the calls.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;

use futures::FutureExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Stream;
use tokio::sync::mpsc;

use super::wire::Wire;
use super::{Contract, Encoding, Packet};

/// The way in which a protocol serves a request.
pub enum Served<C: Contract> {
    /// The request was a notification.
    Done,
    /// The future's output is the only event. The future is dropped if the caller stops waiting.
    Answer(BoxFuture<'static, C::Event>),
    /// The function takes the link's commands, and is dropped when the link closes.
    Link(Box<dyn Fn(C::Command) + Send>),
}

/// The sender of a link's events. The protocol must bound their number, for example by credit.
pub struct EventSender<C: Contract> {
    number: u64,
    events: mpsc::UnboundedSender<(u64, C::Event)>,
}

impl<C: Contract> EventSender<C> {
    pub fn send(&self, event: C::Event) {
        // A tunnel that has ended has dropped its links.
        let _ = self.events.send((self.number, event));
    }
}

/// Serves the requests of another broker with `handler`, until the tunnel breaks.
pub async fn serve<C: Contract>(
    stream: Stream,
    clock: &SharedClock,
    handler: impl Fn(C::Request, EventSender<C>) -> Served<C>,
) {
    let peer = stream.peer.clone();
    let Err(error) = exchange(Wire::new(stream, clock), handler).await;
    tracing::debug!(peer, protocol = C::NAME, %error, "a tunnel has ended; its calls are cancelled and its links are closed");
}

async fn exchange<C: Contract>(
    mut wire: Wire,
    handler: impl Fn(C::Request, EventSender<C>) -> Served<C>,
) -> io::Result<Infallible> {
    let (sender, mut events) = mpsc::unbounded_channel();
    let mut links = BTreeMap::new();
    let mut calls = BTreeMap::<u64, AbortHandle>::new();
    let mut answers = FuturesUnordered::new();
    // The events have the encoding that the caller has chosen.
    let mut encoding = Encoding::Json;
    loop {
        let mut answered = None;
        let mut event = None;
        tokio::select! {
            biased;
            Some(first) = answers.next() => answered = Some(first),
            Some(first) = events.recv() => event = Some(first),
            exchanged = wire.exchange() => exchanged?,
        }
        let has_output = answered.is_some() || event.is_some();
        while let Some(answer) = answered {
            if let Ok((number, event)) = answer {
                calls.remove(&number);
                wire.send(Packet::<C>::Event(number, event).encode(encoding));
            }
            answered = answers.next().now_or_never().flatten();
        }
        while let Some((number, content)) = event {
            wire.send(Packet::<C>::Event(number, content).encode(encoding));
            event = events.try_recv().ok();
        }
        if has_output {
            wire.exchange_now()?;
        }
        while let Some(parts) = wire.receive()? {
            let packet;
            (packet, encoding) = Packet::<C>::decode(&parts)?;
            match packet {
                Packet::Request(number, request) => {
                    match handler(request, EventSender { number, events: sender.clone() }) {
                        Served::Done => {}
                        Served::Answer(answer) => {
                            let (cancel, registration) = AbortHandle::new_pair();
                            calls.insert(number, cancel);
                            answers
                                .push(Abortable::new(answer.map(move |event| (number, event)), registration));
                        }
                        Served::Link(link) => _ = links.insert(number, link),
                    }
                }
                Packet::Command(number, command) => {
                    if let Some(link) = links.get(&number) {
                        link(command);
                    }
                }
                Packet::Close(number) => {
                    links.remove(&number);
                    if let Some(call) = calls.remove(&number) {
                        call.abort();
                    }
                }
                Packet::Event(..) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }
}
