//! Tests both ends of a tunnel against each other.

use std::future::{pending, ready};
use std::io;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_common::clock::{ManualClock, SharedClock};
use magnetar_common::net::Stream;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Text(String, #[serde(skip)] Bytes);

fn text(name: &str) -> Text {
    Text(name.into(), Bytes::from(name.to_uppercase()))
}

impl Message for Text {
    fn payloads(&self) -> Vec<Bytes> {
        vec![self.1.clone()]
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        self.1 = payloads.first()?.clone();
        Some(())
    }
}

struct Echo<const LAYOUT: u8 = 2>;

impl<const LAYOUT: u8> Contract for Echo<LAYOUT> {
    const NAME: &str = "echo";
    const ANNOUNCEMENT: &str = "echo";
    const LAYOUT: u8 = LAYOUT;
    type Request = Text;
    type Command = Text;
    type Event = Text;
    type Json = Packet<Self>;

    fn to_json(packet: Packet<Self>, _: &mut Vec<Bytes>) -> Packet<Self> {
        packet
    }

    fn from_json(json: Packet<Self>) -> Packet<Self> {
        json
    }
}

fn end(pipe: tokio::io::DuplexStream) -> Stream {
    let (reader, writer) = tokio::io::split(pipe);
    Stream { reader: Box::new(reader), writer: Box::new(writer), peer: "peer".into() }
}

/// Returns a tunnel and its server. For each call that waits and each link, the receiver gets a channel that closes when
/// the server has dropped it.
fn connect<const LAYOUT: u8>(
    encoding: Encoding,
) -> (Tunnel<Echo<LAYOUT>>, JoinHandle<()>, mpsc::UnboundedReceiver<mpsc::Receiver<()>>) {
    let clock = ManualClock::new() as SharedClock;
    let (near, far) = tokio::io::duplex(64);
    let (tunnel, task) = Tunnel::new("peer".into(), encoding, clock.clone(), ready(Ok(end(near))));
    tokio::spawn(task);
    let (opened, held) = mpsc::unbounded_channel();
    let handler = move |request: Text, events: EventSender<Echo>| {
        if request.0 == "call" {
            return Served::Answer(ready(request).boxed());
        }
        let (alive, dropped) = mpsc::channel(1);
        opened.send(dropped).unwrap();
        if request.0 == "wait" {
            return Served::Answer(pending().inspect(move |_| drop(alive)).boxed());
        }
        Served::Link(Box::new(move |command| {
            assert!(!alive.is_closed());
            events.send(command);
        }))
    };
    (tunnel, tokio::spawn(async move { serve(end(far), &clock, handler).await }), held)
}

#[tokio::test]
async fn calls_and_links_work_in_both_encodings_and_end_when_their_caller_does() {
    for encoding in [Encoding::Binary, Encoding::Json] {
        let (tunnel, _server, mut held) = connect::<2>(encoding);
        let waiting = tunnel.call(text("wait"));
        let (sender, mut events) = mpsc::unbounded_channel();
        let link = tunnel.open_link(text("link"), move |event| sender.send(event).unwrap());
        let mut dropped = [held.recv().await.unwrap(), held.recv().await.unwrap()];
        assert_eq!(tunnel.call(text("call")).await.unwrap(), text("call"));
        for name in ["one", "two"] {
            link.send(text(name));
            assert_eq!(events.recv().await.unwrap().unwrap(), text(name));
        }
        drop((waiting, link));
        for dropped in &mut dropped {
            assert_eq!(dropped.recv().await, None);
        }
    }
}

#[tokio::test]
async fn a_broken_tunnel_says_which_requests_may_have_arrived() {
    let (tunnel, server, mut held) = connect::<2>(Encoding::Binary);
    let sent = tunnel.call(text("wait"));
    held.recv().await.unwrap();
    server.abort();
    assert!(sent.await.unwrap_err().was_sent);
    assert!(!tunnel.call(text("call")).await.unwrap_err().was_sent);

    let refused = ready(Err(io::ErrorKind::ConnectionRefused.into()));
    let (tunnel, task) = Tunnel::<Echo>::new("peer".into(), Encoding::Binary, ManualClock::new(), refused);
    let queued = tunnel.call(text("call"));
    task.await;
    assert!(!queued.await.unwrap_err().was_sent);
}

#[tokio::test]
async fn brokers_with_different_layouts_understand_only_each_others_json() {
    assert!(connect::<3>(Encoding::Binary).0.call(text("call")).await.is_err());
    assert_eq!(connect::<3>(Encoding::Json).0.call(text("call")).await.unwrap(), text("call"));
}
