//! A member of a group with Kafka's consumer protocol. It takes and releases partitions, and sometimes leaves or
//! vanishes.

use std::convert::Infallible;
use std::time::Duration;

use kacrab_protocol::generated::consumer_group_heartbeat_request::{
    ConsumerGroupHeartbeatRequestData, TopicPartitions,
};
use kacrab_protocol::generated::consumer_group_heartbeat_response::ConsumerGroupHeartbeatResponseData;
use magnetar_proto_kafka::{Api, Code, id_of, text};
use magnetar_test_history::{Event, Rule};

use super::{Connection, group_name, succeeded};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{StepId, TopicId};
use crate::world::{now, sleep};

const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
const REBALANCE_TIMEOUT_MS: i32 = 300_000;
const LOST_RESPONSE_PERCENT: u64 = 15;
/// The epochs with which a member joins and leaves.
const JOINING: i32 = 0;
const LEAVING: i32 = -1;

/// Returns when the member has a confirmed heartbeat after all messages were stored.
pub(crate) async fn take_part(context: &Context, dice: &Dice, group: StepId, topic: TopicId) {
    let mut member = Member::new(context, dice, group, topic);
    while let Err(retry) = member.run_connection().await {
        retry.back_off(dice).await;
    }
}

struct Member<'a> {
    context: &'a Context,
    dice: &'a Dice,
    group: StepId,
    topic: TopicId,
    id: String,
    epoch: i32,
    owned: Vec<TopicPartitions>,
    /// The earliest time at which the coordinator may remove the member.
    session_end: Duration,
}

impl<'a> Member<'a> {
    fn new(context: &'a Context, dice: &'a Dice, group: StepId, topic: TopicId) -> Self {
        let id = format!("member-{:x}", context.cluster.world.dice.seed());
        Self {
            context,
            dice,
            group,
            topic,
            id,
            epoch: JOINING,
            owned: Vec::new(),
            session_end: Duration::ZERO,
        }
    }

    async fn run_connection(&mut self) -> Result<(), Retry> {
        let mut coordinator = Connection::to_coordinator(self.context, self.group).await?;
        loop {
            let is_draining = self.context.is_draining();
            let interval = self.heartbeat(&mut coordinator).await?;
            if is_draining {
                self.release();
                return Ok(());
            }
            sleep(interval).await;
            if self.context.is_turbulent() && self.dice.percent(8) {
                let farewell = ConsumerGroupHeartbeatRequestData { member_epoch: LEAVING, ..self.request() };
                self.release();
                if self.dice.percent(70) {
                    send(&mut coordinator, &farewell).await?;
                }
            }
        }
    }

    /// Gives up all partitions, and continues as a new member.
    fn release(&mut self) {
        self.owned.clear();
        self.record_partitions();
        *self = Self::new(self.context, self.dice, self.group, self.topic);
    }

    fn request(&self) -> ConsumerGroupHeartbeatRequestData {
        ConsumerGroupHeartbeatRequestData {
            group_id: text(group_name(self.group)),
            member_id: text(&self.id),
            member_epoch: self.epoch,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            subscribed_topic_names: Some(vec![text(self.context.plan.topics[self.topic].path())]),
            topic_partitions: Some(self.owned.clone()),
            ..Default::default()
        }
    }

    /// Sends a heartbeat, and returns the time until the next one.
    async fn heartbeat(&mut self, coordinator: &mut Connection) -> Result<Duration, Retry> {
        let sent = now();
        let response = send(coordinator, &self.request()).await?;
        if self.context.is_turbulent() && self.dice.percent(LOST_RESPONSE_PERCENT) {
            return Err(Retry("the response to a heartbeat is lost".into()));
        }
        if [Code::UnknownMemberId, Code::FencedMemberEpoch]
            .iter()
            .any(|code| code.code() == response.error_code)
        {
            if now() < self.session_end {
                let details =
                    format!("{} of group {} got error code {}", self.id, self.group, response.error_code);
                self.context.history.wrong(Rule::MemberIsKept, details);
            }
            self.release();
        }
        succeeded(response.error_code)?;
        self.epoch = response.member_epoch;
        self.session_end = sent + SESSION_TIMEOUT;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            self.owned = topics
                .map(|topic| TopicPartitions {
                    topic_id: topic.topic_id,
                    partitions: topic.partitions,
                    ..Default::default()
                })
                .collect();
        }
        self.record_partitions();
        Ok(Duration::from_millis(response.heartbeat_interval_ms as u64))
    }

    fn record_partitions(&self) {
        let names = |topic: &TopicPartitions| {
            Vec::from_iter(
                topic.partitions.iter().map(|index| format!("{:x}/{index}", id_of(topic.topic_id))),
            )
        };
        let partitions = self.owned.iter().flat_map(names).collect();
        let Self { group, session_end, .. } = *self;
        self.context.history.record(Event::Owns { group, member: self.id.clone(), partitions, session_end });
    }
}

async fn send(
    coordinator: &mut Connection,
    request: &ConsumerGroupHeartbeatRequestData,
) -> Result<ConsumerGroupHeartbeatResponseData, Retry> {
    let write = ConsumerGroupHeartbeatRequestData::write;
    let read = ConsumerGroupHeartbeatResponseData::read;
    coordinator.request(Api::ConsumerGroupHeartbeat, request, write, read).await
}

/// Keeps a member of a group subscribed to a topic. It neither fetches nor commits.
pub(crate) async fn stay_subscribed(
    context: &Context,
    group: StepId,
    topic: &str,
) -> Result<Infallible, Retry> {
    let mut coordinator = Connection::to_coordinator(context, group).await?;
    let mut request = ConsumerGroupHeartbeatRequestData {
        group_id: text(group_name(group)),
        member_id: text(format!("member-{}", context.cluster.world.dice.seed())),
        member_epoch: 0,
        rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
        subscribed_topic_names: Some(vec![text(topic)]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    loop {
        let response = send(&mut coordinator, &request).await?;
        succeeded(response.error_code)?;
        request.member_epoch = response.member_epoch;
        sleep(Duration::from_millis(response.heartbeat_interval_ms as u64)).await;
    }
}
