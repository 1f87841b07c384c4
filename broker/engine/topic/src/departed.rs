//! Holds the clients of a closed topic until they are notified to reconnect.

use std::sync::Arc;

use super::client::{Attached, Client};

/// A producer or consumer that was removed from its topic and has not been notified yet.
pub(crate) struct RemovedClient {
    pub attached: Attached,
    pub client: Arc<dyn Client>,
}

impl RemovedClient {
    /// Notifies the client that it must reconnect, to the broker `next` if one is given, and otherwise after
    /// a new lookup.
    pub(crate) fn disconnect(&self, next: Option<&str>) {
        self.client.detach(self.attached, next);
    }
}

/// The clients of a topic that was closed to move to another broker. They have not been notified yet.
/// Anything that they send meanwhile is dropped, and they resend it after reconnecting. Dropping this value
/// makes them look up the topic again.
#[derive(Default)]
pub struct Departed(Vec<RemovedClient>);

impl Departed {
    pub(crate) fn new(clients: Vec<RemovedClient>) -> Self {
        Self(clients)
    }

    /// Returns whether the topic had producers, in which case the next owner needs a writable ledger.
    pub fn has_producers(&self) -> bool {
        self.0.iter().any(|client| matches!(client.attached, Attached::Producer(_)))
    }

    /// Redirects the clients to the topic's new broker.
    pub fn send_to(mut self, broker_url: &str) {
        for client in std::mem::take(&mut self.0) {
            client.disconnect(Some(broker_url));
        }
    }
}

impl Drop for Departed {
    fn drop(&mut self) {
        for client in &self.0 {
            client.disconnect(None);
        }
    }
}
