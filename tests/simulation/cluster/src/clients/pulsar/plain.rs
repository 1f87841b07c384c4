//! A producer and a consumer of plain texts. They record nothing, so their caller checks the result.

use std::time::Duration;

use magnetar_proto_pulsar::api::command_ack::AckType;
use magnetar_proto_pulsar::api::command_subscribe::InitialPosition;
use magnetar_proto_pulsar::{Command, api, entry};

use super::{Connection, unexpected};
use crate::clients::{Context, Retry, in_time};
use crate::dice::Dice;
use crate::world::{sleep, within};

/// The silence after which a consumer on a healthy cluster has reached the end of its topic.
const END_SILENCE: Duration = Duration::from_secs(8);

/// Sends `PREFIX0`, `PREFIX1` and so on during the turbulence, each at most once. Returns those that have a receipt.
pub(crate) async fn produce(context: &Context, dice: &Dice, topic: &str, prefix: &str) -> Vec<String> {
    let mut stored = Vec::new();
    let mut next = 0;
    while context.is_turbulent() {
        let session = async {
            let mut connection = Connection::to_owner(context, topic).await?;
            match connection
                .request(api::CommandProducer { topic: topic.into(), ..Default::default() })
                .await?
            {
                Command::ProducerSuccess(_) => {}
                other => return Err(unexpected(&other)),
            }
            // Each connection starts at sequence id 0 under the same name, which a link must not take for a repetition.
            let mut sequence_id = 0;
            while context.is_turbulent() {
                let texts = Vec::from_iter(
                    (next..next + dice.between(1..=8)).map(|number| format!("{prefix}{number}")),
                );
                next += texts.len() as u64;
                for text in &texts {
                    let publish_time = context.cluster.clients.unix_ms();
                    let metadata = api::MessageMetadata {
                        producer_name: "plain".into(),
                        sequence_id,
                        publish_time,
                        ..Default::default()
                    };
                    connection.send_entry(
                        api::CommandSend { sequence_id, ..Default::default() },
                        &entry::build(&metadata, text.as_bytes()),
                    );
                    sequence_id += 1;
                }
                for text in texts {
                    match in_time(connection.receive()).await?.command {
                        Command::SendReceipt(_) => stored.push(text),
                        other => return Err(unexpected(&other)),
                    }
                }
                sleep(dice.millis(0..=1_000)).await;
            }
            Ok(())
        };
        if let Err(retry) = session.await {
            retry.back_off(dice).await;
        }
    }
    stored
}

/// Subscribes once, and leaves again.
pub(crate) async fn try_to_subscribe(context: &Context, topic: &str, name: &str) -> Result<(), Retry> {
    subscribe(context, topic, name, false).await.map(drop)
}

/// A consumer that stays connected, so that its later requests need no lookup.
pub(crate) struct ConnectedConsumer(Connection);

impl ConnectedConsumer {
    pub(crate) async fn open(context: &Context, topic: &str, name: &str) -> Result<Self, Retry> {
        subscribe(context, topic, name, false).await.map(Self)
    }

    pub(crate) async fn receive(&mut self) -> Result<api::MessageIdData, Retry> {
        receive(&mut self.0).await?.map(|(id, _)| id).ok_or_else(|| Retry("no message has arrived".into()))
    }

    pub(crate) async fn receive_backlog(&mut self) -> Result<Vec<(api::MessageIdData, String)>, Retry> {
        let mut messages = Vec::new();
        while let Some(message) = receive(&mut self.0).await? {
            messages.push(message);
        }
        Ok(messages)
    }

    /// Acknowledges messages one by one, without a receipt, and stays connected for `time`. Returns false if the broker has
    /// closed the consumer meanwhile, because the acknowledgements may then have arrived after their topic had left.
    pub(crate) async fn acknowledge(&mut self, message_id: Vec<api::MessageIdData>, time: Duration) -> bool {
        self.0.send(api::CommandAck {
            ack_type: AckType::Individual as i32,
            message_id,
            ..Default::default()
        });
        let mut is_attached = true;
        let listen = async {
            while let Ok(frame) = self.0.receive().await {
                if matches!(frame.command, Command::CloseConsumer(_)) {
                    is_attached = false;
                }
            }
        };
        let is_connected = within(time, listen).await.is_none();
        is_connected && is_attached
    }

    /// Asks to unsubscribe or to go back to the start, and reads until the connection ends.
    pub(crate) async fn change_subscription(mut self, unsubscribes: bool) {
        if unsubscribes {
            self.0.send(api::CommandUnsubscribe::default());
        } else {
            self.0.send(api::CommandSeek { message_publish_time: Some(1), ..Default::default() });
        }
        while self.0.receive().await.is_ok() {}
    }
}

async fn subscribe(
    context: &Context,
    topic: &str,
    name: &str,
    is_replicated: bool,
) -> Result<Connection, Retry> {
    let mut connection = Connection::to_owner(context, topic).await?;
    let subscribe = api::CommandSubscribe {
        topic: topic.into(),
        subscription: name.into(),
        initial_position: Some(InitialPosition::Earliest as i32),
        replicate_subscription_state: Some(is_replicated),
        ..Default::default()
    };
    connection.subscribe(subscribe).await?;
    connection.send(api::CommandFlow { consumer_id: 0, message_permits: 1_000_000 });
    Ok(connection)
}

async fn receive(connection: &mut Connection) -> Result<Option<(api::MessageIdData, String)>, Retry> {
    let Some(frame) = within(END_SILENCE, connection.receive()).await.transpose()? else { return Ok(None) };
    let Command::Message(command) = frame.command else { return Err(unexpected(&frame.command)) };
    let payload = entry::split(&frame.payload.unwrap_or_default())?.payload;
    Ok(Some((command.message_id, String::from_utf8_lossy(&payload).into_owned())))
}

/// Consumes a replicated subscription during the turbulence, and returns the texts that it has acknowledged.
pub(crate) async fn consume(context: &Context, dice: &Dice, topic: &str, name: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    while context.is_turbulent() {
        let session = async {
            let mut connection = subscribe(context, topic, name, true).await?;
            while context.is_turbulent() {
                let Some((id, text)) = receive(&mut connection).await? else { continue };
                acknowledged.push(text);
                connection.send(api::CommandAck {
                    ack_type: AckType::Cumulative as i32,
                    message_id: vec![id],
                    ..Default::default()
                });
                sleep(dice.millis(0..=100)).await;
            }
            Ok::<_, Retry>(())
        };
        if let Err(retry) = session.await {
            retry.back_off(dice).await;
        }
    }
    acknowledged
}

/// Returns the texts that a subscription has not acknowledged. A new subscription starts at the earliest one.
pub(crate) async fn backlog(context: &Context, topic: &str, name: &str) -> Vec<String> {
    loop {
        let read = async {
            let mut connection = subscribe(context, topic, name, false).await?;
            let mut texts = Vec::new();
            while let Some((_, text)) = receive(&mut connection).await? {
                texts.push(text);
            }
            Ok::<_, Retry>(texts)
        };
        match read.await {
            Ok(texts) => return texts,
            Err(retry) => retry.back_off(&context.cluster.world.dice).await,
        }
    }
}
