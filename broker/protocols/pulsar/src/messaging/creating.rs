//! Creates producers and consumers for PRODUCER and SUBSCRIBE, and undoes a creation that the client cancels.

use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_proto_pulsar::api;

use super::sessions::{CreateError, Creation, Kind, PendingId};
use crate::connection::context::{Context, RequestPermit};
use crate::wire::error::PulsarError;

/// The memory of one property of a producer or a consumer, besides its text.
const PROPERTY_BYTES: usize = 160;

/// A request to create a producer or a consumer.
pub(crate) enum CreateRequest {
    Producer(Box<api::CommandProducer>),
    Consumer(Box<api::CommandSubscribe>),
}

impl CreateRequest {
    fn id(&self) -> (Kind, u64) {
        match self {
            CreateRequest::Producer(command) => (Kind::Producer, command.producer_id),
            CreateRequest::Consumer(command) => (Kind::Consumer, command.consumer_id),
        }
    }

    /// Returns the memory for the names and the properties, whose size the client chooses.
    fn description_bytes(&self) -> usize {
        let (name, subscription, properties) = match self {
            CreateRequest::Producer(command) => (command.producer_name(), "", &command.metadata),
            CreateRequest::Consumer(command) => {
                (command.consumer_name(), &*command.subscription, &command.metadata)
            }
        };
        let property_bytes = |pair: &api::KeyValue| PROPERTY_BYTES + pair.key.len() + pair.value.len();
        name.len() + subscription.len() + properties.iter().map(property_bytes).sum::<usize>()
    }

    fn request_id(&self) -> u64 {
        match self {
            CreateRequest::Producer(command) => command.request_id,
            CreateRequest::Consumer(command) => command.request_id,
        }
    }
}

impl Context {
    pub(crate) fn on_create(&self, request_permit: RequestPermit, request: CreateRequest) {
        let (kind, id) = request.id();
        let request_id = request.request_id();
        let creation = match self.sessions.begin_creation(kind, id) {
            Ok(creation) => creation,
            Err(reason) => return self.send_error(request_id, creation_error(reason)),
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            // On success, the topic sends the response.
            if let Err(error) = context.create(creation, request).await {
                context.send_error(request_id, error);
            }
        });
    }

    async fn create(&self, mut creation: Creation, request: CreateRequest) -> Result<(), PulsarError> {
        let cancelled = creation.cancelled();
        let id = request.id();
        // This is set as soon as the topic may have registered the producer or consumer.
        let mut entered = None;
        let outcome = tokio::select! {
            biased;
            () = cancelled.triggered() => Err(cancelled_by_client()),
            outcome = async {
                creation.turn.wait().await;
                let charge = self.charge_for(&request)?;
                self.enter(&mut entered, &creation.id(), request).await?;
                self.sessions.keep_charge(&creation.id(), charge);
                Ok(())
            } => outcome,
        };
        let outcome = match outcome {
            Ok(()) if cancelled.is_triggered() => Err(cancelled_by_client()),
            outcome => outcome,
        };
        for topic in creation.topics_to_leave(entered.as_ref(), outcome.is_ok()) {
            // This fails only if the topic has closed, which also removes its producers and consumers.
            let _ = match id {
                (Kind::Producer, id) => topic.close_producer(self.producer_key(id)).await,
                (Kind::Consumer, id) => topic.close_consumer(self.consumer_key(id)).await,
            };
        }
        if outcome.is_err() {
            self.sessions.not_created(&creation);
        }
        outcome
    }

    fn charge_for(&self, request: &CreateRequest) -> Result<Option<Charge>, PulsarError> {
        let Some(tenant) = self.permit.tenant() else { return Ok(None) };
        let account = self.service.accounts.of_tenant(tenant);
        let charge = account.try_charge(Purpose::Clients, request.description_bytes());
        charge.map(Some).map_err(|refused| PulsarError::not_ready(refused.to_string()))
    }

    /// Attaches the producer or consumer. If the topic closes meanwhile, loads it again, once, because the Python
    /// client does not retry its first SUBSCRIBE. The load fails if this broker no longer owns the topic.
    async fn enter(
        &self,
        entered: &mut Option<Handle>,
        id: &PendingId,
        request: CreateRequest,
    ) -> Result<(), PulsarError> {
        let mut reloaded = false;
        loop {
            let outcome = match &request {
                CreateRequest::Producer(command) => self.attach_producer(entered, id, command).await,
                CreateRequest::Consumer(command) => self.attach_consumer(entered, id, command).await,
            };
            match outcome {
                Err(error) if !reloaded && error == PulsarError::from(TopicError::closed()) => {
                    reloaded = true
                }
                outcome => return outcome,
            }
        }
    }
}

fn creation_error(reason: CreateError) -> PulsarError {
    match reason {
        CreateError::Pending => PulsarError::not_ready(
            "a producer or consumer with this id is still being created; wait for the response to the \
                 first request",
        ),
        CreateError::TooMany => PulsarError::not_allowed(
            "this connection has too many producers and consumers; use more connections",
        ),
    }
}

fn cancelled_by_client() -> PulsarError {
    PulsarError::not_ready("the client closed the producer or consumer while it was being created")
}
