//! Follows the segments of a scalable topic, as Pulsar 5's client does.

use std::collections::BTreeMap;

use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::api::{self, ScalableTopicDag, SegmentInfoProto, SegmentState};

use super::consumer::{self, subscription_name};
use super::{Connection, Partition, unexpected};
use crate::clients::{Context, Retry, in_time};
use crate::cluster::PULSAR_PORT;
use crate::dice::Dice;
use crate::plan::{StepId, SubscriptionPlan, TopicKind, TopicPlan};

/// A connection on which a broker sends each new layout of a topic.
pub(super) struct LayoutSession {
    connection: Connection,
    /// The topic's name, and `tenant/namespace/topic`.
    name: String,
    path: String,
    layout: ScalableTopicDag,
}

impl LayoutSession {
    pub(super) async fn open(context: &Context, topic: &TopicPlan) -> Result<Self, Retry> {
        let scheme = if topic.kind == TopicKind::Migrating { "persistent" } else { "topic" };
        let name = format!("{scheme}://{}", topic.path());
        let mut connection = Connection::open(context, &context.any_broker(PULSAR_PORT)).await?;
        connection.send(api::CommandScalableTopicLookup { topic: name.clone(), ..Default::default() });
        let mut session = Self { connection, name, path: topic.path(), layout: ScalableTopicDag::default() };
        in_time(session.next()).await?;
        Ok(session)
    }

    /// Waits for the next layout. This method is cancel-safe.
    async fn next(&mut self) -> Result<(), Retry> {
        match self.connection.receive().await?.command {
            Command::ScalableTopicUpdate(update) if update.dag.is_some() => {
                self.layout = update.dag.unwrap_or_default()
            }
            other => return Err(unexpected(&other)),
        }
        Ok(())
    }

    fn partition(&self, segment: &SegmentInfoProto) -> Partition {
        let SegmentInfoProto { segment_id, hash_start, hash_end, .. } = *segment;
        let own_name = || format!("segment://{}/{hash_start:04x}-{hash_end:04x}-{segment_id}", self.path);
        Partition {
            name: segment.legacy_topic_name.clone().unwrap_or_else(own_name),
            index: segment_id as u32,
        }
    }

    /// Returns the address of the broker that assigns segments to stream consumers.
    fn controller(&self, context: &Context) -> String {
        match &self.layout.controller_broker_url {
            Some(url) => url.trim_start_matches("pulsar://").into(),
            None => context.any_broker(PULSAR_PORT),
        }
    }

    fn active(&self) -> impl Iterator<Item = &SegmentInfoProto> {
        self.layout.segments.iter().filter(|segment| segment.state() == SegmentState::Active)
    }

    pub(super) fn active_segment(&self, hash: u32) -> Result<Partition, Retry> {
        let found = self.active().find(|segment| (segment.hash_start..=segment.hash_end).contains(&hash));
        found
            .map(|segment| self.partition(segment))
            .ok_or_else(|| Retry(format!("no segment has the hash {hash}")))
    }

    /// Returns when the segment is sealed or the session has ended. This method is cancel-safe.
    pub(super) async fn sealing(&mut self, id: u32) -> Retry {
        while self.active().any(|segment| segment.segment_id == u64::from(id)) {
            if let Err(retry) = self.next().await {
                return retry;
            }
        }
        Retry(format!("segment {id} is sealed"))
    }
}

/// Consumes a scalable topic for ever, as one queue consumer or stream consumer.
pub(crate) async fn consume(context: &Context, dice: &Dice, step: StepId, plan: &SubscriptionPlan) {
    let name = format!("consumer-{}", dice.seed());
    while let Err(retry) = run_session(context, dice, step, plan, &name).await {
        retry.back_off(dice).await;
    }
}

async fn run_session(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &SubscriptionPlan,
    name: &str,
) -> Result<(), Retry> {
    let mut layouts = LayoutSession::open(context, &context.plan.topics[plan.topic]).await?;
    // A queue consumer reads every segment, and a stream consumer those that the controller assigns to it.
    let mut controller = if plan.kind == SubType::Shared {
        None
    } else {
        Some(join(context, layouts.controller(context), layouts.name.clone(), step, name).await?)
    };
    let mut assigned = Vec::new();
    let mut consumers = FuturesUnordered::new();
    let mut running: BTreeMap<Partition, AbortHandle> = BTreeMap::new();
    loop {
        if controller.is_none() {
            assigned =
                Vec::from_iter(layouts.layout.segments.iter().map(|segment| layouts.partition(segment)));
        }
        for (_, consumer) in running.extract_if(.., |partition, _| !assigned.contains(partition)) {
            consumer.abort();
        }
        for partition in &assigned {
            running.entry(partition.clone()).or_insert_with(|| {
                let (consumer, handle) =
                    abortable(consumer::consume(context, dice, step, plan, partition.clone()));
                consumers.push(consumer);
                handle
            });
        }
        tokio::select! {
            changed = layouts.next() => changed?,
            Some(next) = async { Some(next_assignment(controller.as_mut()?).await) } => assigned = next?,
            Some(_) = consumers.next() => {}
        }
    }
}

async fn join(
    context: &Context,
    address: String,
    topic: String,
    step: StepId,
    name: &str,
) -> Result<Connection, Retry> {
    let mut controller = Connection::open(context, &address).await?;
    controller.send(api::CommandScalableTopicSubscribe {
        topic,
        subscription: subscription_name(step),
        consumer_name: name.into(),
        ..Default::default()
    });
    Ok(controller)
}

/// This function is cancel-safe.
async fn next_assignment(controller: &mut Connection) -> Result<Vec<Partition>, Retry> {
    let assignment = match controller.receive().await?.command {
        Command::ScalableTopicSubscribeResponse(response) if response.error.is_none() => {
            response.assignment.unwrap_or_default()
        }
        Command::ScalableTopicAssignmentUpdate(update) => update.assignment,
        other => return Err(unexpected(&other)),
    };
    let segments = assignment.segments.into_iter();
    Ok(segments
        .map(|segment| Partition { name: segment.segment_topic, index: segment.segment_id as u32 })
        .collect())
}
