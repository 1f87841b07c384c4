//! Encodes and decodes the commands with which Pulsar 5 clients watch the transaction coordinators. They are not
//! variants of [`Command`](crate::Command), because that enum is released and cannot grow.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

const WATCH: i32 = 79;
const UPDATE: i32 = 80;
const CLOSE: i32 = 81;

/// A request from a client, with the id that the client chose for its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchRequest {
    /// WATCH_TC_ASSIGNMENTS, which starts a watch.
    Open(u64),
    /// WATCH_TC_ASSIGNMENTS_CLOSE, which ends a watch.
    Close(u64),
}

/// WATCH_TC_ASSIGNMENTS_UPDATE, which has either a snapshot or an error.
#[derive(Clone, PartialEq, Message)]
pub struct Update {
    /// The id of the watch.
    #[prost(uint64, required, tag = "1")]
    pub watch_id: u64,
    /// The current brokers of the coordinators.
    #[prost(message, optional, tag = "2")]
    pub snapshot: Option<Snapshot>,
    /// The number of a `ServerError`.
    #[prost(int32, optional, tag = "3")]
    pub error: Option<i32>,
    /// The explanation of the error.
    #[prost(string, optional, tag = "4")]
    pub message: Option<String>,
}

/// The brokers of all coordinators that have one.
#[derive(Clone, PartialEq, Message)]
pub struct Snapshot {
    /// The total number of coordinators.
    #[prost(uint32, required, tag = "1")]
    pub parallelism: u32,
    /// The coordinators that have a broker.
    #[prost(message, repeated, tag = "2")]
    pub assignments: Vec<Assignment>,
}

/// The broker of one coordinator.
#[derive(Clone, PartialEq, Message)]
pub struct Assignment {
    /// The coordinator's number.
    #[prost(uint64, required, tag = "1")]
    pub coordinator: u64,
    /// The broker's URL without TLS.
    #[prost(string, optional, tag = "2")]
    pub broker_url: Option<String>,
    /// The broker's URL with TLS.
    #[prost(string, optional, tag = "3")]
    pub broker_url_tls: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchId {
    #[prost(uint64, required, tag = "1")]
    watch_id: u64,
}

/// The fields of `BaseCommand` that this module needs.
#[derive(Message)]
struct Envelope {
    #[prost(int32, required, tag = "1")]
    kind: i32,
    #[prost(message, optional, tag = "79")]
    watch: Option<WatchId>,
    #[prost(message, optional, tag = "80")]
    update: Option<Update>,
    #[prost(message, optional, tag = "81")]
    close: Option<WatchId>,
}

impl WatchRequest {
    /// Decodes a `BaseCommand`. Returns `None` if it is any other command, or malformed.
    pub(crate) fn decode(command: Bytes) -> Option<WatchRequest> {
        let envelope = Envelope::decode(command).ok()?;
        match envelope.kind {
            WATCH => Some(WatchRequest::Open(envelope.watch?.watch_id)),
            CLOSE => Some(WatchRequest::Close(envelope.close?.watch_id)),
            _ => None,
        }
    }
}

impl Update {
    /// Returns the update as a complete frame.
    pub fn into_frame(self) -> Bytes {
        let envelope = Envelope { kind: UPDATE, watch: None, update: Some(self), close: None };
        let length = envelope.encoded_len() as u32;
        let mut frame = BytesMut::new();
        frame.put_u32(length + size_of::<u32>() as u32);
        frame.put_u32(length);
        envelope.encode_raw(&mut frame);
        frame.freeze()
    }
}
