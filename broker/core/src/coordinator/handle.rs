//! Provides the handle through which requests reach a running coordinator.

use std::time::Duration;

use magnetar_broker_topic::RateQuota;
use magnetar_common::clock::SharedClock;
use magnetar_common::shutdown::Signal;
use tokio::sync::{mpsc, oneshot};

use super::machine::StateMachine;

/// Maximum time that a request is throttled. A request that would wait longer is rejected, because later
/// requests on its connection, such as heartbeats, wait behind it.
const THROTTLE_MAX: Duration = Duration::from_secs(3);

/// The reason why a coordinator did not serve a request. Clients retry in all cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// This broker does not coordinate the shard. A request that was already sent may or may not have taken
    /// effect.
    #[error("this broker does not coordinate the shard; look the coordinator up again")]
    NotCoordinator,
    #[error("the coordinator is still loading its shard; retry later")]
    Loading,
    #[error("the tenant has exceeded its publish rate limit; retry later")]
    Throttled,
}

pub(super) type Request<M> = Box<dyn FnOnce(&mut M) + Send>;

/// A handle to the coordinator of one shard. Cheap to clone.
pub struct Coordinator<M: StateMachine> {
    pub(super) requests: mpsc::Sender<Request<M>>,
    /// The signal that fires when the shard has been replayed.
    pub(super) loaded: Signal,
    pub(super) shared: M::Shared,
    pub(super) quota: RateQuota,
    pub(super) clock: SharedClock,
}

impl<M: StateMachine> Clone for Coordinator<M> {
    fn clone(&self) -> Self {
        Coordinator {
            requests: self.requests.clone(),
            loaded: self.loaded.clone(),
            shared: self.shared.clone(),
            quota: self.quota.clone(),
            clock: self.clock.clone(),
        }
    }
}

impl<M: StateMachine> Coordinator<M> {
    pub fn shared(&self) -> &M::Shared {
        &self.shared
    }

    /// Charges the records of each request through this handle to a quota. Each record counts as one message.
    pub fn charged_to(self, quota: RateQuota) -> Self {
        Coordinator { quota, ..self }
    }

    /// Waits until the quota has recovered from earlier writes. Call this before a request that a client
    /// could repeat to write without limit. The quota is not checked again after the wait, so that busy
    /// producers of the same tenant cannot starve the request.
    pub async fn throttle(&self) -> Result<(), Unavailable> {
        let delay = self.quota.delay(self.clock.now());
        if delay > THROTTLE_MAX {
            return Err(Unavailable::Throttled);
        }
        if !delay.is_zero() {
            self.clock.sleep(delay).await;
        }
        Ok(())
    }

    /// Runs a request that the machine answers through [`Outbox::answer`](super::Outbox::answer), during this event or a later one.
    /// A request that has been queued runs even if the caller is cancelled.
    pub async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut M, oneshot::Sender<T>) + Send + 'static,
    ) -> Result<T, Unavailable> {
        let (reply, answer) = oneshot::channel();
        let quota = self.quota.clone();
        let charged = move |machine: &mut M| {
            request(machine, reply);
            let outbox = machine.outbox();
            if !outbox.records.is_empty() {
                quota.charge(outbox.records.len() as u64, outbox.record_bytes() as u64, outbox.now);
            }
        };
        // If the coordinator has stopped, the reply is dropped with the request.
        let _ = self.requests.send(Box::new(charged)).await;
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

    /// Queues an event that has no response. It is dropped if the coordinator has stopped.
    pub async fn notify(&self, event: impl FnOnce(&mut M) + Send + 'static) {
        let _ = self.requests.send(Box::new(event)).await;
    }

    pub(super) fn has_stopped(&self) -> bool {
        self.requests.is_closed()
    }

    pub(super) async fn stopped(&self) {
        self.requests.closed().await;
    }
}
