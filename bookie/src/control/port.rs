//! Starts and closes a control port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::clock::SharedClock;
use magnetar_common::net::Listener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Guard;
use super::connection::Acceptor;

/// Time that requests in progress are given to finish when the port is closed.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// A running control port. Dropping this value aborts the port's connections.
pub(crate) struct Port {
    local_addr: SocketAddr,
    clock: SharedClock,
    /// Set to true to stop accepting requests.
    stop: watch::Sender<bool>,
    /// Set to true to abort all connections.
    abort: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Port {
    /// Spawns the future returned by `serve`, which receives an acceptor for `listener` and a future that
    /// completes when the port must stop.
    pub(super) fn start<F>(
        listener: Box<dyn Listener>,
        clock: SharedClock,
        guard: Arc<Guard>,
        serve: impl FnOnce(Acceptor, BoxFuture<'static, ()>) -> F,
    ) -> Port
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (stop, mut stopped) = watch::channel(false);
        let (abort, aborted) = watch::channel(false);
        let local_addr = listener.local_addr();
        let acceptor = Acceptor::new(listener, clock.clone(), guard, aborted);
        let stopped = async move {
            // The task also stops if the `Port` has been dropped.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        };
        let task = tokio::spawn(serve(acceptor, Box::pin(stopped)));
        Port { local_addr, clock, stop, abort, task }
    }

    /// Returns the address on which the port listens.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Stops accepting requests, waits up to [`SHUTDOWN_GRACE`] for requests in progress, and closes the connections.
    pub(crate) async fn close(mut self) {
        self.stop.send_replace(true);
        tokio::select! {
            // If the task panicked, the panic hook has already reported it.
            _ = &mut self.task => {}
            () = self.clock.sleep(SHUTDOWN_GRACE) => {
                self.abort.send_replace(true);
                self.task.abort();
                // Wait for the aborted task, so that the listening socket is closed when this function
                // returns.
                let _ = (&mut self.task).await;
            }
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.abort.send_replace(true);
        self.task.abort();
    }
}
