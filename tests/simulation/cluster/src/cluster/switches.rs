//! Switches servers on and off, as an orchestrator does.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use magnetar_common::storage::MemoryStorage;
use magnetar_controller::State;
use magnetar_proto_bookkeeper::BookieId;

use super::{Cluster, Server, roles};
use crate::plan::Node;
use crate::world::{now, sleep};

/// The time in which a server that is switched off must end, before it is killed.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The interval at which the request to end is repeated, because a process that is still starting misses it.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(500);

impl Cluster {
    pub(crate) fn switch(&self, node: Node, is_on: bool) {
        self.server(node).is_on.send_replace(is_on);
    }

    /// Returns `None` for a server that is off and has left nothing behind.
    pub(crate) fn state_of(&self, node: Node) -> Option<State> {
        let server = self.server(node);
        let is_on = *server.is_on.borrow();
        let state = server.state.lock();
        if is_on {
            Some(if state.is_ready { State::Ready } else { State::NotReady })
        } else if state.is_running {
            Some(State::Stopping)
        } else {
            state.has_data.then_some(State::Stopped)
        }
    }

    /// Gives a stopped bookie an empty disk.
    pub(crate) fn wipe(&self, bookie: usize) {
        let mut state = self.bookies[bookie].state.lock();
        state.disk = MemoryStorage::new();
        state.has_data = false;
    }

    pub(crate) fn bookie_id(&self, bookie: usize) -> BookieId {
        let address = SocketAddr::new(self.bookies[bookie].host.address, roles::BOOKIE_PORT);
        BookieId::new(&address.to_string()).expect("an address is a valid id")
    }

    /// Ends the server's present process once the server is switched off.
    pub(super) async fn end_when_off(&self, server: &Server) -> Infallible {
        let mut switch = server.is_on.subscribe();
        drop(switch.wait_for(|is_on| !is_on).await);
        server.state.lock().is_ready = false;
        let deadline = now() + GRACE_PERIOD;
        while now() < deadline {
            server.terminate.notify_waiters();
            sleep(SIGNAL_INTERVAL).await;
        }
        self.kill(server.node, Duration::ZERO);
        std::future::pending().await
    }
}
