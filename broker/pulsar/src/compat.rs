//! Keeps the methods that release ec3e3f6 had on [`Outbound`], so that paths such as `Outbound::send` still
//! resolve.
//!
//! Each method forwards to [`Connection`]. The methods are not deprecated, because they take precedence over
//! `Deref`, so the warning would also appear at ordinary method calls.

use bytes::Bytes;
use magnetar_proto::pulsar::Command;

use crate::outbound::{ClientInfo, Connection, ConnectionId, Outbound};

impl Outbound {
    pub fn send(&self, command: Command) {
        Connection::send(self, command);
    }

    pub fn send_with_payload(&self, command: Command, payload: Bytes) {
        Connection::send_with_payload(self, command, payload);
    }

    pub fn is_writable(&self) -> bool {
        Connection::is_writable(self)
    }

    pub fn queued_bytes(&self) -> usize {
        Connection::queued_bytes(self)
    }

    pub fn close(&self) {
        Connection::close(self);
    }

    pub fn abort(&self) {
        Connection::abort(self);
    }

    pub fn is_closed(&self) -> bool {
        Connection::is_closed(self)
    }

    pub fn connection(&self) -> ConnectionId {
        Connection::id(self)
    }

    pub fn client(&self) -> &ClientInfo {
        Connection::client(self)
    }
}
