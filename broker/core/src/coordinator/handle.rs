//! Provides the handle through which requests reach a running coordinator.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_topic::RateQuota;
use magnetar_common::clock::SharedClock;
use magnetar_common::shutdown::Signal;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::machine::StateMachine;
use super::scope::Scope;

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
    #[error(
        "the coordinator could not be found, because another one or the metadata store is unavailable; retry later"
    )]
    NotLocated,
}

pub(super) type Request<M> = Box<dyn FnOnce(&mut M) + Send>;

/// A handle to the coordinator of one shard. Cheap to clone.
pub struct Coordinator<M: StateMachine> {
    pub(super) requests: mpsc::Sender<Request<M>>,
    /// The signal that fires when the shard has been replayed.
    pub(super) loaded: Signal,
    pub(super) shared: M::Shared,
    /// The names that the coordinator serves. Only its task locks this.
    pub(super) scope: Arc<Mutex<Scope>>,
    /// The names that the requests through this handle are about.
    pub(super) names: Arc<[String]>,
    pub(super) quota: RateQuota,
    pub(super) clock: SharedClock,
}

impl<M: StateMachine> Clone for Coordinator<M> {
    fn clone(&self) -> Self {
        Coordinator {
            requests: self.requests.clone(),
            loaded: self.loaded.clone(),
            shared: self.shared.clone(),
            scope: Arc::clone(&self.scope),
            names: Arc::clone(&self.names),
            quota: self.quota.clone(),
            clock: self.clock.clone(),
        }
    }
}

impl<M: StateMachine> Coordinator<M> {
    pub fn shared(&self) -> &M::Shared {
        &self.shared
    }

    /// Makes each request through this handle fail unless the coordinator serves all these names when the request runs.
    /// Every request about a name needs such a handle, and its shard must be the result of a search for the name.
    pub(crate) fn for_names(self, names: Vec<String>) -> Self {
        Coordinator { names: names.into(), ..self }
    }

    /// Returns whether the coordinator serves a name, now that the topic has at least `count` shards.
    pub(super) async fn serves(&self, name: String, count: u32) -> Result<bool, Unavailable> {
        let scope = Arc::clone(&self.scope);
        self.ask(move |machine: &mut M, reply: oneshot::Sender<bool>| {
            let mut scope = scope.lock();
            scope.raise(count);
            if scope.includes(machine, &name) {
                // This answer promises nothing, so it waits for no write.
                let _ = reply.send(true);
            } else {
                scope.pass_on(machine);
                machine.outbox().answer(reply, false);
            }
        })
        .await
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
        let scope = Arc::clone(&self.scope);
        let names = Arc::clone(&self.names);
        let charged = move |machine: &mut M| {
            if !names.iter().all(|name| scope.lock().includes(machine, name)) {
                return;
            }
            request(machine, reply);
            let outbox = machine.outbox();
            if !outbox.records.is_empty() {
                quota.charge(outbox.records.len() as u64, outbox.record_bytes() as u64, outbox.now);
            }
        };
        // If the coordinator has stopped or refuses a name, the reply is dropped with the request.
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
