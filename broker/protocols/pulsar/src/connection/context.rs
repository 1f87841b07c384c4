//! Holds the state that the command handlers of one connection share.

use std::future::Future;
use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::session::{Permit, Received};
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::{Handle, Holder, TopicError};
use magnetar_proto_pulsar::{Command, api};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::open_requests::OpenRequests;
use crate::discovery::topic_watchers::WATCHERS_MAX;
use crate::messaging::sessions::Sessions;
use crate::outbound::Outbound;
use crate::scalable::layouts::LAYOUTS_MAX;
use crate::scalable::members::MEMBERSHIPS_MAX;
use crate::wire::error::PulsarError;

/// Maximum number of concurrent requests per connection. At this limit the broker stops reading, so a client
/// that recreates thousands of producers after a restart is served in order instead of being rejected.
const REQUESTS_MAX: usize = 1_000;

/// The state that the command handlers of one connection share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) service: Arc<BrokerService>,
    pub(crate) outbound: Outbound,
    pub(crate) caller: Arc<Caller>,
    /// The authorization of the request that this clone of the context handles.
    pub(crate) permit: Permit,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) watchers: Arc<OpenRequests>,
    pub(crate) scalable_watchers: Arc<OpenRequests>,
    /// The open sessions that follow the segment layout of a topic.
    pub(crate) layouts: Arc<OpenRequests>,
    /// The connection's memberships in the consumer groups of scalable topics.
    pub(crate) memberships: Arc<OpenRequests>,
    pub(crate) coordinator_watches: Arc<OpenRequests>,
    requests: Arc<Semaphore>,
}

/// The concurrency slot and the memory that a request holds until it completes.
pub(crate) struct RequestPermit {
    _slot: OwnedSemaphorePermit,
    _memory: Received,
}

impl Context {
    pub(crate) fn new(service: Arc<BrokerService>, outbound: Outbound) -> Self {
        outbound.meters.get_or_init(|| Arc::clone(&service.meters));
        Context {
            service,
            outbound,
            caller: Arc::default(),
            permit: Permit::default(),
            sessions: Arc::default(),
            watchers: Arc::new(OpenRequests::new(WATCHERS_MAX)),
            scalable_watchers: Arc::new(OpenRequests::new(WATCHERS_MAX)),
            layouts: Arc::new(OpenRequests::new(LAYOUTS_MAX)),
            memberships: Arc::new(OpenRequests::new(MEMBERSHIPS_MAX)),
            coordinator_watches: Arc::new(OpenRequests::new(crate::transactions::WATCHES_MAX)),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        }
    }

    pub(crate) fn permitted(&self, permit: Permit) -> Self {
        Context { permit, ..self.clone() }
    }

    /// Waits until the connection may start another request, and returns the permit for it.
    pub(crate) async fn acquire_request_permit(requests: Arc<Semaphore>, memory: Received) -> RequestPermit {
        let slot = requests.acquire_owned().await.expect("the semaphore is never closed");
        RequestPermit { _slot: slot, _memory: memory }
    }

    pub(crate) fn requests(&self) -> Arc<Semaphore> {
        Arc::clone(&self.requests)
    }

    /// Runs a request in its own task, and releases the permit when the request completes.
    pub(crate) fn spawn(
        &self,
        request_permit: RequestPermit,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        tokio::spawn(async move {
            work.await;
            drop(request_permit);
        });
    }

    pub(crate) fn send(&self, command: impl Into<Command>) {
        self.outbound.send(command.into());
    }

    pub(crate) fn succeed(&self, request_id: u64) {
        self.send(api::CommandSuccess { request_id, schema: None });
    }

    pub(crate) fn send_error(&self, request_id: u64, error: PulsarError) {
        self.send(error.into_command(request_id));
    }

    /// Sends SUCCESS or ERROR for a request, depending on `result`.
    pub(crate) fn send_result(&self, request_id: u64, result: Result<(), PulsarError>) {
        match result {
            Ok(()) => self.succeed(request_id),
            Err(error) => self.send_error(request_id, error),
        }
    }

    /// Returns whether a ProducerBusy or ConsumerBusy error was caused by a connection that turns out to be
    /// dead. If so, that connection is removed from the topic and the request may be retried.
    pub(crate) async fn holder_is_gone(&self, topic: &Handle, error: &TopicError) -> bool {
        let (TopicError::ProducerBusy { holder: Some(Holder(holder)), .. }
        | TopicError::ConsumerBusy { holder: Some(Holder(holder)), .. }) = error
        else {
            return false;
        };
        if *holder == self.outbound.id() {
            return false;
        }
        // A connection that is not registered has already left its topics.
        let Some(connection) = self.service.connections.find(*holder) else { return true };
        let gone = connection.is_gone(&self.service.clock, self.service.config.liveness_check).await;
        if gone {
            topic.connection_closed(*holder);
        }
        gone
    }
}

/// Converts the protocol's key-value pairs to a map. If a key is repeated, the last value wins.
pub(crate) fn properties(pairs: Vec<api::KeyValue>) -> std::collections::BTreeMap<String, String> {
    pairs.into_iter().map(|pair| (pair.key, pair.value)).collect()
}
