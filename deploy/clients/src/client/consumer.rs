//! Implements a consumer of one subscription: it grants permits, receives entries and sends acknowledgements.
//!
//! `client consume` and `perf consume` each own their consumers from a single task. The owner decides whether to
//! resubscribe after an error.

use std::collections::VecDeque;

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::command_ack::AckType;
use magnetar_proto_pulsar::api::command_subscribe::InitialPosition;
pub use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::api::{CommandFlow, CommandSubscribe, MessageIdData};
use magnetar_proto_pulsar::client::{ack, close_consumer};
use tokio::sync::mpsc;

use super::chunks::Chunks;
use super::connection::{Connection, Delivery, Member, Response};
use super::entry::{Ack, Decoded, Entry};
use super::{Client, ClientError};

/// Number of acknowledgements at which an ACK command is sent. Keeps the command well below the frame size limit.
const ACKS_MAX: usize = 1000;
/// Number of unconfirmed ACK commands at which the consumer stops receiving.
const UNCONFIRMED_MAX: usize = 1000;

/// The parameters of a subscribe request.
#[derive(Clone, Debug)]
pub struct Subscribe {
    pub topic: String,
    pub subscription: String,
    pub kind: SubType,
    /// Whether a new subscription starts at the topic's first message instead of after its last.
    pub from_earliest: bool,
    /// Receiver queue size: the maximum number of prefetched messages. Must be above 0.
    pub queue: u32,
    /// Whether the broker confirms acknowledgements, so that the consumer can repeat those that were lost.
    pub confirms_acks: bool,
}

/// A consumer of one subscription of one topic or partition.
pub struct Consumer {
    wanted: Subscribe,
    attachment: Attachment,
    /// The acknowledgements that have not been sent yet.
    acks: Vec<MessageIdData>,
    /// The ACK commands that the broker has not confirmed, oldest first.
    unconfirmed: VecDeque<(Response, Vec<MessageIdData>)>,
}

/// The state that ends when the broker closes the consumer or the connection.
struct Attachment {
    connection: Connection,
    id: u64,
    deliveries: mpsc::UnboundedReceiver<Delivery>,
    /// Number of messages received since the last FLOW command.
    used: u32,
    chunks: Chunks,
}

impl Consumer {
    pub(super) async fn subscribe(connection: Connection, wanted: Subscribe) -> Result<Self, ClientError> {
        let attachment = Attachment::open(connection, &wanted, true).await?;
        attachment.flow(wanted.queue);
        Ok(Self { wanted, attachment, acks: Vec::new(), unconfirmed: VecDeque::new() })
    }

    /// Subscribes again at the topic's current broker. The unconfirmed acknowledgements are stored before any message
    /// is requested, so that their messages are not delivered twice. May be repeated after an error.
    pub async fn resubscribe(&mut self, client: &Client) -> Result<(), ClientError> {
        let old = &self.attachment;
        if !old.deliveries.is_closed() {
            old.connection.begin_request(|request_id| close_consumer(old.id, request_id));
        }
        let connection = client.connection_to(&self.wanted.topic).await?;
        // A stored topic that is missing now was deleted. A non-persistent one exists only while it is in use.
        let may_create = self.wanted.topic.starts_with("non-persistent://");
        self.attachment = Attachment::open(connection, &self.wanted, may_create).await?;
        self.unconfirmed.retain_mut(|(response, _)| !response.has_succeeded());
        for (response, ids) in &mut self.unconfirmed {
            *response = self.attachment.send_confirmed_ack(ids.clone());
        }
        self.confirm_acks().await?;
        self.attachment.flow(self.wanted.queue);
        Ok(())
    }

    pub fn topic(&self) -> &str {
        &self.wanted.topic
    }

    /// Returns the number of chunked messages whose last chunk has not arrived.
    pub fn incomplete_messages(&self) -> usize {
        self.attachment.chunks.incomplete()
    }

    /// Returns the messages of the next entry, and grants new permits when half are used. Cancel-safe.
    pub async fn receive(&mut self) -> Result<Decoded, ClientError> {
        self.wait_for_confirmations(UNCONFIRMED_MAX).await?;
        let attachment = &mut self.attachment;
        loop {
            // The prefetched entries of a closed consumer are dropped, because the broker delivers them again.
            let delivery = attachment.deliveries.recv().await;
            let Some(delivery) = delivery.filter(|_| !attachment.deliveries.is_closed()) else {
                return Err(attachment.connection.closed().unwrap_or(ClientError::Closed("consumer")));
            };
            let entry = Entry::parse(delivery)?;
            attachment.used = attachment.used.saturating_add(entry.permits());
            if attachment.used >= self.wanted.queue.div_ceil(2) {
                attachment.flow(attachment.used);
                attachment.used = 0;
            }
            if let Some(whole) = attachment.chunks.join(entry)? {
                return whole.decode();
            }
        }
    }

    /// Queues an acknowledgement. It is sent by the next [`Consumer::flush_acks`] at the latest.
    pub fn ack(&mut self, ack: Ack) {
        self.acks.extend(ack.into_ids());
        if self.acks.len() >= ACKS_MAX {
            self.flush_acks();
        }
    }

    /// Sends all queued acknowledgements.
    pub fn flush_acks(&mut self) {
        if self.acks.is_empty() {
            return;
        }
        let ids = std::mem::take(&mut self.acks);
        if self.wanted.confirms_acks {
            self.unconfirmed.push_back((self.attachment.send_confirmed_ack(ids.clone()), ids));
        } else {
            self.attachment.connection.send(ack(self.attachment.id, AckType::Individual, ids, None));
        }
    }

    /// Sends the queued acknowledgements, and waits until the broker has confirmed all. Cancel-safe.
    pub async fn confirm_acks(&mut self) -> Result<(), ClientError> {
        self.flush_acks();
        self.wait_for_confirmations(0).await
    }

    /// Sends the queued acknowledgements and closes the consumer. The subscription is not deleted.
    pub async fn close(mut self) -> Result<(), ClientError> {
        self.flush_acks();
        let attachment = &self.attachment;
        attachment.connection.request(|request_id| close_consumer(attachment.id, request_id)).await.map(drop)
    }

    async fn wait_for_confirmations(&mut self, left_max: usize) -> Result<(), ClientError> {
        while self.unconfirmed.len() > left_max {
            self.unconfirmed[0].0.wait().await?;
            self.unconfirmed.pop_front();
        }
        Ok(())
    }
}

impl Attachment {
    async fn open(connection: Connection, wanted: &Subscribe, may_create: bool) -> Result<Self, ClientError> {
        let (sender, deliveries) = mpsc::unbounded_channel();
        let id = connection.join(Member::Consumer(sender))?;
        let position = if wanted.from_earliest { InitialPosition::Earliest } else { InitialPosition::Latest };
        let ask = |request_id| {
            Command::Subscribe(Box::new(CommandSubscribe {
                topic: wanted.topic.clone(),
                subscription: wanted.subscription.clone(),
                sub_type: wanted.kind as i32,
                consumer_id: id,
                request_id,
                initial_position: Some(position as i32),
                force_topic_creation: Some(may_create),
                ..Default::default()
            }))
        };
        connection.request(ask).await?;
        Ok(Self { connection, id, deliveries, used: 0, chunks: Chunks::default() })
    }

    fn flow(&self, permits: u32) {
        self.connection.send(Command::Flow(CommandFlow { consumer_id: self.id, message_permits: permits }));
    }

    fn send_confirmed_ack(&self, ids: Vec<MessageIdData>) -> Response {
        self.connection.begin_request(|request_id| ack(self.id, AckType::Individual, ids, Some(request_id)))
    }
}
