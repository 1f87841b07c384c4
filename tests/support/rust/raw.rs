//! Provides a raw Pulsar connection that sends and receives commands, without retries or reconnects.
//!
//! Official clients hide how a broker responds to bad input, and cannot request a receipt for every
//! acknowledgement. This connection exposes every frame.

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use magnetar_proto_pulsar::api::{
    CommandAck, CommandConnect, CommandFlow, CommandProducer, CommandSend, CommandSubscribe, MessageIdData,
    MessageMetadata, command_ack, command_subscribe,
};
use magnetar_proto_pulsar::{Command, entry, frame};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Read timeout. A response that takes longer counts as missing.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking connection to a broker.
pub struct Connection {
    stream: TcpStream,
    received: BytesMut,
    decoder: frame::Decoder,
    next_request: u64,
    bytes_received: u64,
}

impl Connection {
    /// Opens the TCP connection without sending anything.
    pub fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let decoder = frame::Decoder::new(frame::MAX_MESSAGE_SIZE + frame::FRAME_PADDING);
        Ok(Self { stream, received: BytesMut::new(), decoder, next_request: 1, bytes_received: 0 })
    }

    /// Connects and performs the handshake with protocol version 21.
    pub fn connect(address: &str) -> Result<Self> {
        Self::connect_with(address, CommandConnect::default())
    }

    /// Like [`connect`](Self::connect), but with the credentials in `login`.
    pub fn connect_with(address: &str, login: CommandConnect) -> Result<Self> {
        let mut connection = Self::open(address)?;
        connection.send(CommandConnect {
            client_version: format!("{}magnetar-tests", login.client_version),
            protocol_version: Some(21),
            ..login
        })?;
        match connection.receive()?.command {
            Command::Connected(_) => Ok(connection),
            other => bail!("expected CONNECTED, but received {other:?}"),
        }
    }

    /// Returns a request id that is unused on this connection.
    pub fn request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request
    }

    /// Returns the number of bytes received through this handle.
    pub fn bytes_received(&self) -> u64 {
        self.bytes_received
    }

    /// Sends a command without a payload.
    pub fn send(&mut self, command: impl Into<Command>) -> Result<()> {
        let mut out = BytesMut::new();
        frame::encode(command.into(), &mut out);
        self.send_bytes(&out)
    }

    /// Sends raw bytes.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes).context("write to the broker")
    }

    /// Sends one unbatched message.
    pub fn publish(&mut self, producer_id: u64, sequence_id: u64, payload: &[u8]) -> Result<()> {
        self.publish_all(producer_id, std::iter::once((metadata(sequence_id), payload)))
    }

    /// Sends unbatched messages in one write.
    pub fn publish_all(
        &mut self,
        producer_id: u64,
        messages: impl Iterator<Item = (MessageMetadata, impl AsRef<[u8]>)>,
    ) -> Result<()> {
        let mut out = BytesMut::new();
        for (metadata, payload) in messages {
            let entry = entry::build(&metadata, payload.as_ref());
            encode_send(producer_id, metadata.sequence_id, &entry, &mut out);
        }
        self.send_bytes(&out)
    }

    /// Publishes an entry that the caller has already encoded.
    pub fn publish_entry(&mut self, producer_id: u64, sequence_id: u64, entry: Bytes) -> Result<()> {
        let mut out = BytesMut::new();
        encode_send(producer_id, sequence_id, &entry, &mut out);
        self.send_bytes(&out)
    }

    /// Receives the next frame. Fails if the broker has closed the connection.
    pub fn receive(&mut self) -> Result<frame::Frame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.received)? {
                return Ok(frame);
            }
            let mut chunk = [0; 64 * 1024];
            let read = self.stream.read(&mut chunk).context("read from the broker")?;
            if read == 0 {
                bail!("closed by the broker");
            }
            self.bytes_received += read as u64;
            self.received.extend_from_slice(&chunk[..read]);
        }
    }

    /// Discards the next frame and returns its size. No part of the frame may have been read yet.
    pub fn skip_frame(&mut self) -> Result<u64> {
        let mut size = [0; 4];
        self.stream.read_exact(&mut size)?;
        let frame = (&self.stream).take(u32::from_be_bytes(size).into());
        Ok(std::io::copy(&mut std::io::BufReader::with_capacity(256 << 10, frame), &mut std::io::sink())?)
    }

    /// Receives frames until `wanted` returns a value for one. Responds to PING and fails on ERROR.
    pub fn expect<T>(&mut self, mut wanted: impl FnMut(frame::Frame) -> Option<T>) -> Result<T> {
        let mut pings = 0;
        loop {
            let frame = self.receive()?;
            if matches!(frame.command, Command::Ping(_)) {
                // The broker sends a PING after 30 seconds of silence.
                pings += 1;
                ensure!(pings < 4, "the broker sends only PINGs");
                self.send(Command::Pong(Default::default()))?;
                continue;
            }
            if let Command::Error(error) = &frame.command {
                bail!("ERROR {} {}", error.error, error.message);
            }
            if let Some(value) = wanted(frame) {
                return Ok(value);
            }
        }
    }

    /// Receives frames until the next SEND_RECEIPT.
    pub fn expect_receipt(&mut self) -> Result<()> {
        self.expect(|frame| matches!(frame.command, Command::SendReceipt(_)).then_some(()))
    }

    /// Returns whether the broker closes the connection. Discards any frames that arrive first.
    pub fn is_closed_by_broker(&mut self) -> bool {
        // The timeout is shorter than the keep-alive interval, because the keep-alive check would also close
        // a silent connection.
        if self.stream.set_read_timeout(Some(Duration::from_secs(20))).is_err() {
            return false;
        }
        loop {
            if let Err(error) = self.receive() {
                let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
                return !matches!(kind, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut));
            }
        }
    }

    /// Sends PRODUCER and waits for PRODUCER_SUCCESS.
    pub fn create_producer(&mut self, producer_id: u64, topic: &str) -> Result<()> {
        let request_id = self.request_id();
        let producer = CommandProducer { topic: topic.into(), producer_id, request_id, ..Default::default() };
        self.send(producer)?;
        self.expect(|frame| match frame.command {
            Command::ProducerSuccess(success) if success.request_id == request_id => Some(()),
            _ => None,
        })
    }

    /// Subscribes from the earliest message and waits for SUCCESS.
    pub fn subscribe(
        &mut self,
        consumer_id: u64,
        topic: &str,
        subscription: &str,
        kind: command_subscribe::SubType,
    ) -> Result<()> {
        let request_id = self.request_id();
        self.send(CommandSubscribe {
            topic: topic.into(),
            subscription: subscription.into(),
            sub_type: kind as i32,
            consumer_id,
            request_id,
            initial_position: Some(command_subscribe::InitialPosition::Earliest as i32),
            ..Default::default()
        })?;
        self.expect(|frame| match frame.command {
            Command::Success(success) if success.request_id == request_id => Some(()),
            _ => None,
        })
    }

    /// Sends FLOW to grant `permits` to a consumer.
    pub fn flow(&mut self, consumer_id: u64, permits: u32) -> Result<()> {
        self.send(Command::Flow(CommandFlow { consumer_id, message_permits: permits }))
    }

    /// Acknowledges one message, requests a receipt and returns the request id.
    pub fn ack_with_receipt(&mut self, consumer_id: u64, id: MessageIdData) -> Result<u64> {
        self.ack_each(consumer_id, std::iter::once(id)).map(|ids| ids.start)
    }

    /// Sends a separate ACK that requests a receipt for each message, all in one write. Returns the request
    /// ids.
    pub fn ack_each(
        &mut self,
        consumer_id: u64,
        ids: impl Iterator<Item = MessageIdData>,
    ) -> Result<std::ops::Range<u64>> {
        let first = self.next_request + 1;
        let mut out = BytesMut::new();
        for id in ids {
            let command = CommandAck {
                consumer_id,
                ack_type: command_ack::AckType::Individual as i32,
                message_id: vec![id],
                request_id: Some(self.request_id()),
                ..Default::default()
            };
            frame::encode(Command::Ack(command), &mut out);
        }
        self.send_bytes(&out)?;
        Ok(first..self.next_request + 1)
    }

    /// Shuts down the socket, which also affects its clones.
    pub fn shutdown(&self) -> Result<()> {
        self.stream.shutdown(std::net::Shutdown::Both).context("end the connection")
    }

    /// Returns another handle to the same socket, so that one thread can read while another writes.
    pub fn try_clone(&self) -> Result<Self> {
        Ok(Self {
            stream: self.stream.try_clone()?,
            received: BytesMut::new(),
            decoder: frame::Decoder::new(frame::MAX_MESSAGE_SIZE + frame::FRAME_PADDING),
            next_request: self.next_request,
            bytes_received: 0,
        })
    }
}

/// Returns the metadata for a test message. Its publish time is `sequence_id + 1` ms after the Unix epoch.
pub fn metadata(sequence_id: u64) -> MessageMetadata {
    let publish_time = 1 + sequence_id;
    MessageMetadata { producer_name: "raw".into(), sequence_id, publish_time, ..Default::default() }
}

fn encode_send(producer_id: u64, sequence_id: u64, entry: &[u8], out: &mut BytesMut) {
    let command = Command::Send(CommandSend { producer_id, sequence_id, ..Default::default() });
    frame::encode_with_payload(command, entry.len(), out);
    out.extend_from_slice(entry);
}
