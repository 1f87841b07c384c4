//! A tool that lists and watches topics, and subscribes for a short time. Its responses are not checked, but it must
//! not disturb anything else.

use magnetar_proto_pulsar::{Command, api};

use super::Connection;
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::TopicId;
use crate::world::{sleep, within};

pub(crate) async fn visit(context: &Context, dice: &Dice, topic: TopicId, partition: u32) {
    if let Err(retry) = run_connection(context, dice, topic, partition).await {
        tracing::debug!("a visit ends early: {}", retry.0);
    }
}

async fn run_connection(context: &Context, dice: &Dice, topic: TopicId, partition: u32) -> Result<(), Retry> {
    let plan = &context.plan.topics[topic];
    let topic = plan.pulsar_name(partition);
    let namespace = plan.namespace.clone();
    let mut connection = Connection::to_owner(context, &topic).await?;
    let topics_pattern = format!("{namespace}/.*");
    let mut commands: Vec<Command> = vec![
        api::CommandGetTopicsOfNamespace { namespace: namespace.clone(), ..Default::default() }.into(),
        api::CommandWatchTopicList { namespace, topics_pattern, ..Default::default() }.into(),
        api::CommandGetSchema { topic: topic.clone(), ..Default::default() }.into(),
        api::CommandPartitionedTopicMetadata {
            topic: format!("persistent://{}", plan.path()),
            metadata_auto_creation_enabled: Some(false),
            ..Default::default()
        }
        .into(),
        api::CommandSubscribe { topic, subscription: "visitor".into(), ..Default::default() }.into(),
        api::CommandConsumerStats::default().into(),
        api::CommandGetLastMessageId::default().into(),
    ];
    commands.retain(|_| dice.percent(80));
    commands.push(if dice.percent(70) {
        api::CommandUnsubscribe::default().into()
    } else {
        api::CommandCloseConsumer::default().into()
    });
    for command in commands {
        connection.request(command).await?;
        sleep(dice.millis(0..=1_000)).await;
    }
    within(dice.millis(0..=5_000), connection.receive()).await;
    Ok(())
}
