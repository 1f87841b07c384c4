//! Creates producers and consumers for PRODUCER and SUBSCRIBE, and undoes a creation that the client cancels.

use magnetar_broker_topic::Handle;
use magnetar_proto::pulsar::api;

use super::sessions::{CannotCreate, Creation, Kind, Pending};
use crate::connection::context::{Context, Room};
use crate::wire::refusal::Refusal;

/// A request to create a producer or a consumer.
pub(crate) enum Wanted {
    Producer(Box<api::CommandProducer>),
    Consumer(Box<api::CommandSubscribe>),
}

impl Wanted {
    fn id(&self) -> (Kind, u64) {
        match self {
            Wanted::Producer(command) => (Kind::Producer, command.producer_id),
            Wanted::Consumer(command) => (Kind::Consumer, command.consumer_id),
        }
    }

    fn request_id(&self) -> u64 {
        match self {
            Wanted::Producer(command) => command.request_id,
            Wanted::Consumer(command) => command.request_id,
        }
    }
}

impl Context {
    pub(crate) fn on_wanted(&self, room: Room, wanted: Wanted) {
        let ((kind, id), request_id) = (wanted.id(), wanted.request_id());
        let creation = match self.sessions.begin_creation(kind, id) {
            Ok(creation) => creation,
            Err(reason) => return self.refuse(request_id, cannot_create(reason)),
        };
        let context = self.clone();
        self.spawn(room, async move {
            // On success, the topic sends the response.
            if let Err(refusal) = context.create(creation, wanted).await {
                context.refuse(request_id, refusal);
            }
        });
    }

    async fn create(&self, mut creation: Creation, wanted: Wanted) -> Result<(), Refusal> {
        let (cancelled, id) = (creation.cancelled(), wanted.id());
        // This is set as soon as the topic may have registered the producer or consumer.
        let mut entered = None;
        let outcome = tokio::select! {
            biased;
            () = cancelled.given() => Err(cancelled_by_client()),
            outcome = async {
                creation.turn.wait().await;
                self.enter(&mut entered, &creation.id(), wanted).await
            } => outcome,
        };
        let outcome = match outcome {
            Ok(()) if cancelled.is_given() => Err(cancelled_by_client()),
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

    async fn enter(&self, entered: &mut Option<Handle>, id: &Pending, wanted: Wanted) -> Result<(), Refusal> {
        match wanted {
            Wanted::Producer(command) => self.enter_producer(entered, id, *command).await,
            Wanted::Consumer(command) => self.enter_consumer(entered, id, *command).await,
        }
    }
}

fn cannot_create(reason: CannotCreate) -> Refusal {
    match reason {
        CannotCreate::Pending => {
            Refusal::not_ready("a producer or consumer with this id is still being created; wait for the response to the \
                 first request")
        }
        CannotCreate::TooMany => {
            Refusal::not_allowed("this connection has too many producers and consumers; use more connections")
        }
    }
}

fn cancelled_by_client() -> Refusal {
    Refusal::not_ready("the client closed the producer or consumer while it was being created")
}
