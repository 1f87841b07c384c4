//! A client's connection, whose calls let the broker run until they can return.

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::TestBroker;

const READ_BYTES: usize = 64 << 10;

/// A connection to the broker. It reads only during its own calls, as a busy client does. Dropping it disconnects.
pub struct Wire {
    broker: TestBroker,
    stream: Stream,
    received: BytesMut,
    is_closed: bool,
}

impl Wire {
    pub(crate) fn new(broker: TestBroker, stream: Stream) -> Self {
        Self { broker, stream, received: BytesMut::new(), is_closed: false }
    }

    /// Sends bytes. If the broker has closed the connection, the next read reports that.
    pub fn send(&mut self, mut bytes: &[u8]) {
        let broker = self.broker.clone();
        while !bytes.is_empty() {
            let written = self.try_write(bytes).unwrap_or_else(|| {
                broker.run_until(|| {
                    // The broker may stop reading until its own output has been read.
                    self.read_available();
                    self.try_write(bytes)
                })
            });
            bytes = &bytes[written..];
        }
    }

    /// Returns the number of bytes that are written or discarded, or `None` if the connection is full.
    fn try_write(&mut self, bytes: &[u8]) -> Option<usize> {
        let written = self.stream.writer.write(bytes).now_or_never()?;
        Some(written.unwrap_or(bytes.len()))
    }

    /// Closes the sending direction.
    pub fn finish_sending(&mut self) {
        self.stream.writer.shutdown().now_or_never();
    }

    /// Waits until `split` can take a frame from the received bytes. Returns `None` if the broker closes the connection first.
    #[track_caller]
    pub fn receive<T>(&mut self, mut split: impl FnMut(&mut BytesMut) -> Option<T>) -> Option<T> {
        if let Some(frame) = split(&mut self.received) {
            return Some(frame);
        }
        self.broker.clone().run_until(|| match self.try_receive(&mut split) {
            None if !self.is_closed => None,
            outcome => Some(outcome),
        })
    }

    /// Returns the next frame if the broker sends it without any time passing.
    pub fn try_receive<T>(&mut self, mut split: impl FnMut(&mut BytesMut) -> Option<T>) -> Option<T> {
        if let Some(frame) = split(&mut self.received) {
            return Some(frame);
        }
        self.read_available();
        split(&mut self.received)
    }

    /// Waits until the broker has closed the connection, and returns the unread bytes.
    #[track_caller]
    pub fn receive_to_end(&mut self) -> Bytes {
        self.receive(|_| None::<()>);
        self.received.split().freeze()
    }

    /// Reads until the broker has nothing more to send now.
    fn read_available(&mut self) {
        while !self.is_closed {
            self.broker.settle();
            self.received.reserve(READ_BYTES);
            match self.stream.reader.read_buf(&mut self.received).now_or_never() {
                None => return,
                Some(Ok(0) | Err(_)) => self.is_closed = true,
                Some(Ok(_)) => {}
            }
        }
    }
}
