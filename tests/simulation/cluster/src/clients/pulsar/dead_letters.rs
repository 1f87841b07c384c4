//! A consumer of a subscription's dead-letter topic.

use magnetar_proto_pulsar::api::command_subscribe::InitialPosition;
use magnetar_proto_pulsar::{Command, api};
use magnetar_test_history::Event;

use super::consumer::subscription_name;
use super::{Connection, parse_entry, unexpected};
use crate::clients::{Context, Retry, in_time};
use crate::dice::Dice;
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
    connection.subscribe(subscribe).await?;
    connection.send(api::CommandFlow { consumer_id: 0, message_permits: 1_000_000 });
    loop {
        let frame = in_time(connection.receive()).await?;
        let Command::Message(command) = frame.command else { return Err(unexpected(&frame.command)) };
        for message in parse_entry(context, &command, frame.payload.as_ref())?.messages.into_iter().flatten()
        {
            context.history.record(Event::DeadLettered { subscription, message });
        }
        connection.send(api::CommandAck { message_id: vec![command.message_id], ..Default::default() });
    }
}
