//! A consumer of a subscription's dead-letter topic.

use magnetar_proto::pulsar::api::command_subscribe::InitialPosition;
use magnetar_proto::pulsar::{Command, api};

use super::consumer::subscription_name;
use super::{Connection, entries, unexpected};
use crate::clients::{Context, Retry, in_time};
use crate::dice::Dice;
use crate::history::{Event, Rule};
use crate::plan::{StepId, TopicPlan};

/// Returns `tenant/namespace/topic` of the subscription's dead-letter topic.
pub(crate) fn topic_path(topic: &TopicPlan, subscription: StepId) -> String {
    format!("{}-{}-DLQ", topic.path(), subscription_name(subscription))
}

/// Records and acknowledges dead letters for ever.
pub(crate) async fn consume(context: &Context, dice: &Dice, topic: &TopicPlan, subscription: StepId) {
    let topic = format!("persistent://{}", topic_path(topic, subscription));
    while let Err(retry) = run_connection(context, &topic, subscription).await {
        retry.back_off(dice).await;
    }
}

async fn run_connection(context: &Context, topic: &str, subscription: StepId) -> Result<(), Retry> {
    let mut connection = Connection::to_owner(context, topic).await?;
    let subscribe = api::CommandSubscribe {
        topic: topic.into(),
        subscription: subscription_name(subscription),
        initial_position: Some(InitialPosition::Earliest.into()),
        ..Default::default()
    };
    match connection.request(subscribe).await? {
        Command::Success(_) => {}
        other => return Err(unexpected(&other)),
    }
    connection.send(api::CommandFlow { consumer_id: 0, message_permits: 1_000_000 });
    loop {
        let frame = in_time(connection.receive()).await?;
        let Command::Message(command) = frame.command else { return Err(unexpected(&frame.command)) };
        let Some(entry) = frame.payload.as_ref().and_then(entries::parse) else {
            let details = format!("{topic} holds {command:?}, which no producer sent");
            context.history.wrong(Rule::NothingInvented, details);
            return Err(Retry("an entry is corrupt".into()));
        };
        for message in entry.messages {
            context.history.record(Event::DeadLettered { subscription, message });
        }
        connection.send(api::CommandAck { message_id: vec![command.message_id], ..Default::default() });
    }
}
