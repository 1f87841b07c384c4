//! The handle through which requests reach a running coordinator.

use magnetar_common::shutdown::Signal;
use tokio::sync::{mpsc, oneshot};

use super::machine::StateMachine;

/// The reason why a coordinator did not answer. Clients retry in both cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// A request that was already sent may or may not have taken effect.
    #[error("this broker does not coordinate the shard; look the coordinator up again")]
    NotCoordinator,
    #[error("the coordinator is still reading its shard; retry")]
    Loading,
}

pub(super) type Request<M> = Box<dyn FnOnce(&mut M) + Send>;

/// A handle to the coordinator of one shard. Cheap to clone.
pub struct Coordinator<M: StateMachine> {
    pub(super) requests: mpsc::Sender<Request<M>>,
    /// Given when the shard has been replayed.
    pub(super) loaded: Signal,
    pub(super) shared: M::Shared,
}

impl<M: StateMachine> Clone for Coordinator<M> {
    fn clone(&self) -> Self {
        Coordinator {
            requests: self.requests.clone(),
            loaded: self.loaded.clone(),
            shared: self.shared.clone(),
        }
    }
}

impl<M: StateMachine> Coordinator<M> {
    pub fn shared(&self) -> &M::Shared {
        &self.shared
    }

    /// Runs a request that the machine answers through [`Outbox::answer`](super::Outbox::answer), during this event or a later one.
    /// A request that has been queued runs even if the caller is cancelled.
    pub async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut M, oneshot::Sender<T>) + Send + 'static,
    ) -> Result<T, Unavailable> {
        let (reply, answer) = oneshot::channel();
        // If the coordinator has stopped, the reply is dropped with the request.
        let _ = self.requests.send(Box::new(move |machine| request(machine, reply))).await;
        answer.await.map_err(|_| Unavailable::NotCoordinator)
    }

    /// Runs a request, and returns its result when all state that the request has seen or written is durable.
    pub async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut M) -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        self.ask(move |machine, reply| {
            let outcome = request(machine);
            machine.outbox().answer(reply, outcome);
        })
        .await
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.requests.is_closed()
    }

    pub(super) async fn stopped(&self) {
        self.requests.closed().await;
    }
}
