//! The clients of a topic that has closed: who is to hear of it, and what.

use std::sync::Arc;

use super::client::{Attached, Client};

/// One producer or consumer that its topic has let go of, and that does not know yet.
pub(crate) struct Leaving {
    pub attached: Attached,
    pub client: Arc<dyn Client>,
}

impl Leaving {
    /// Makes it come back: to the broker `next`, or by looking the topic up.
    pub(crate) fn send_away(&self, next: Option<&str>) {
        self.client.detach(self.attached, next);
    }
}

/// The clients of a topic that was closed to be served elsewhere. They have not been told yet: what they send meanwhile is
/// dropped, and sent again once they are there. Dropping this tells them to look the topic up.
#[derive(Default)]
pub struct Departed(Vec<Leaving>);

impl Departed {
    pub(crate) fn new(clients: Vec<Leaving>) -> Self {
        Self(clients)
    }

    /// Whether it had producers: the next owner will need a ledger to write to.
    pub fn has_producers(&self) -> bool {
        self.0.iter().any(|client| matches!(client.attached, Attached::Producer(_)))
    }

    /// Sends the clients to the broker that serves the topic now.
    pub fn send_to(mut self, broker_url: &str) {
        for client in std::mem::take(&mut self.0) {
            client.send_away(Some(broker_url));
        }
    }
}

impl Drop for Departed {
    fn drop(&mut self) {
        self.0.iter().for_each(|client| client.send_away(None));
    }
}
