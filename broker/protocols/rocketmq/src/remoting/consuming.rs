//! Handles the requests of consumers: heartbeats, pulls, pops, offsets and locks.

use std::time::Duration;

use futures::{StreamExt, stream};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::codes::{request as code, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::Message;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::request::{Request, Response, refusal, success};
use crate::calls::Bounds;
use crate::calls::{GroupWork, Pop, Pull, Pulled, Work};
use crate::clients::{Member, Role, group_name};
use crate::failure::{Kind, Outcome};
use crate::filter::Expression;
use crate::names::{self, BROKER};
use crate::receiving::{COUNT_MAX, INVISIBLE_MAX, PullResult};

/// The bits of a pull's `sysFlag`.
const COMMITS: u64 = 1;
const MAY_WAIT: u64 = 2;
const HAS_FILTER: u64 = 4;

/// Maximum size of the bodies in a pull's response, unless it has only one message.
const PULL_BYTES_MAX: usize = 256 << 10;
/// Maximum number of messages in a pull's response, as in RocketMQ.
const PULL_COUNT_MAX: usize = 32;
const CLIENT_ID_BYTES_MAX: usize = 512;
/// Maximum size of a connection's heartbeat, which the broker keeps in memory.
const HEARTBEAT_BYTES_MAX: usize = 256 << 10;
const CONCURRENT_LOCKS: usize = 32;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Heartbeat {
    #[serde(rename = "clientID")]
    client_id: String,
    producer_data_set: Option<Vec<GroupData>>,
    consumer_data_set: Option<Vec<GroupData>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupData {
    group_name: String,
    consume_type: String,
    message_model: String,
    consume_from_where: String,
    subscription_data_set: Option<Vec<SubscriptionData>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SubscriptionData {
    topic: String,
    sub_string: Option<String>,
    expression_type: Option<String>,
    sub_version: i64,
}

impl SubscriptionData {
    fn expression(&self) -> Outcome<Expression> {
        Expression::new(self.sub_string.as_deref().unwrap_or_default(), self.expression_type.as_deref())
    }
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Queue {
    topic: String,
    broker_name: String,
    queue_id: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct OfGroup {
    consumer_group: String,
    client_id: String,
    #[serde(default)]
    mq_set: Vec<Queue>,
    #[serde(default)]
    topic: String,
    #[serde(default)]
    message_model: Option<String>,
}

fn check_client_id(id: &str) -> Outcome {
    let is_valid = (1..=CLIENT_ID_BYTES_MAX).contains(&id.len());
    is_valid.then_some(()).ok_or_else(|| {
        Kind::Invalid.because(format_args!("the id of a client must have 1 to {CLIENT_ID_BYTES_MAX} bytes"))
    })
}

fn pull_response(status: Pulled, next: u64, bounds: Bounds) -> Command {
    let (code, remark) = match status {
        Pulled::Messages => (response::SUCCESS, "FOUND"),
        Pulled::NothingNew => (response::NOTHING_NEW, "NO_NEW_MESSAGE"),
        Pulled::Filtered => (response::PULL_AGAIN, "NO_MATCHED_MESSAGE"),
        Pulled::Moved => (response::OFFSET_MOVED, "OFFSET_MOVED"),
    };
    refusal(code, remark)
        .with("nextBeginOffset", next)
        .with("minOffset", bounds.start)
        .with("maxOffset", bounds.end)
        .with("suggestWhichBrokerId", 0)
}

impl Request<'_> {
    /// Joins each group that the client may join, and reports the first refusal.
    pub(super) async fn heartbeat(&self) -> Outcome<Command> {
        let Heartbeat { client_id, producer_data_set, consumer_data_set } = self.json()?;
        check_client_id(&client_id)?;
        if self.command.body.len() > HEARTBEAT_BYTES_MAX {
            return Err(
                Kind::Full.because(format_args!("a heartbeat must have at most {HEARTBEAT_BYTES_MAX} bytes"))
            );
        }
        let known = Member {
            client: client_id,
            address: self.client.peer.clone(),
            language: self.command.language.clone(),
            version: self.command.version,
            ..Member::default()
        };
        let mut outcome = Ok(success());
        let groups = [(Role::Producer, producer_data_set), (Role::Consumer, consumer_data_set)];
        for (role, group) in Vec::from_iter(
            groups
                .into_iter()
                .flat_map(|(role, groups)| groups.into_iter().flatten().map(move |group| (role, group))),
        ) {
            if let Err(failure) = self.join(role, group, known.clone()).await {
                outcome = outcome.and(Err(failure));
            }
        }
        outcome
    }

    async fn join(&self, role: Role, group: GroupData, known: Member) -> Outcome {
        let name = names::check_group(&group.group_name)?;
        if role == Role::Consumer {
            self.client.check_member(name).await?;
        }
        let filters = group
            .subscription_data_set
            .iter()
            .flatten()
            .map(|data| Ok((data.topic.clone(), (data.expression()?, data.sub_version))));
        let member = Member {
            filters: filters.collect::<Outcome<_>>()?,
            consume_type: group.consume_type,
            model: group.message_model,
            start: group.consume_from_where,
            ..known
        };
        self.rocketmq.join(&self.shared.contact, role, name, member, self.client)
    }

    pub(super) fn leave(&self) -> Command {
        for (role, field) in [(Role::Producer, "producerGroup"), (Role::Consumer, "consumerGroup")] {
            if let Some(group) = self.command.field(field) {
                self.rocketmq.leave(&self.shared.contact, role, group_name(&self.client.namespace, group));
            }
        }
        success()
    }

    pub(super) async fn members(&self, group: &str) -> Outcome<Vec<Member>> {
        self.client.check_member(group).await?;
        self.rocketmq.members(group_name(&self.client.namespace, group)).await
    }

    pub(super) async fn list_members(&self) -> Outcome<Command> {
        let ids = Vec::from_iter(
            self.members(self.text("consumerGroup")?).await?.into_iter().map(|member| member.client),
        );
        if ids.is_empty() {
            return Ok(refusal(response::ERROR, "the group has no consumer"));
        }
        Ok(success().with_body(json!({ "consumerIdList": ids }).to_string()))
    }

    pub(super) fn check_filter(&self) -> Outcome<Command> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Body {
            subscription_data: SubscriptionData,
        }
        self.json::<Body>()?.subscription_data.expression()?.parse().map(|_| success())
    }

    /// Returns the filter of the client's last heartbeat, or the response that makes the client wait for its next one.
    async fn announced_filter(&self, group: &str) -> Outcome<Result<Expression, Command>> {
        let topic = self.text("topic")?;
        let version = self.optional("subVersion")?.unwrap_or(0);
        let name = || group_name(&self.client.namespace, group);
        let mut known = self.rocketmq.state.clients.filter(&self.shared.contact, name(), topic);
        if known.is_none() {
            // After a change of its route, a client pulls from this broker long before it sends a heartbeat here.
            let members = Box::pin(self.rocketmq.members(name())).await?.into_iter();
            known = members
                .filter_map(|mut member| member.filters.remove(topic))
                .find(|(_, announced)| *announced == version);
        }
        Ok(match known {
            None => Err(refusal(response::NO_SUBSCRIPTION, "the consumer's subscription is not known yet")),
            Some((_, announced)) if announced < version => Err(refusal(
                response::OUTDATED_SUBSCRIPTION,
                "the consumer's subscription has changed since its last heartbeat",
            )),
            Some((filter, _)) => Ok(filter),
        })
    }

    fn count_max(&self) -> Outcome<usize> {
        Ok(self.unsigned("maxMsgNums")?.unwrap_or(1).clamp(1, COUNT_MAX as u64) as usize)
    }

    fn millis(&self, name: &str) -> Outcome<Duration> {
        Ok(Duration::from_millis(self.unsigned(name)?.unwrap_or(0)))
    }

    pub(super) async fn pull(&self) -> Outcome<Response> {
        let (partition, group) = self.consumed_queue().await?;
        let flags = self.unsigned("sysFlag")?.unwrap_or(0);
        let filter = if flags & HAS_FILTER == 0 {
            match self.announced_filter(group).await? {
                Ok(filter) => filter,
                Err(refusal) => return Ok(refusal.into()),
            }
        } else {
            Expression::new(
                self.command.field("subscription").unwrap_or_default(),
                self.command.field("expressionType"),
            )?
        };
        let offset = self.unsigned("queueOffset")?;
        let pull = Pull {
            // A negative offset is outside every queue. The response moves its consumer to the start.
            offset: offset.unwrap_or(u64::MAX),
            count_max: self.count_max()?.min(PULL_COUNT_MAX),
            bytes_max: self
                .unsigned("maxMsgBytes")?
                .filter(|bytes| *bytes > 0)
                .map_or(PULL_BYTES_MAX, |bytes| bytes.min(PULL_BYTES_MAX as u64) as usize),
            filter,
            commit: self.unsigned("commitOffset")?.filter(|_| flags & COMMITS != 0),
        };
        let positions = &self.shared.receiver.positions;
        let incarnation = self.incarnation(&partition).await?;
        if !positions.on_pull(&partition, group, incarnation, pull.offset) {
            let bounds = self.rocketmq.ask(&partition, Work::Bounds).await?.bounds()?;
            return Ok(pull_response(Pulled::Moved, bounds.start, bounds).into());
        }
        let wait = if flags & MAY_WAIT == 0 { Duration::ZERO } else { self.millis("suspendTimeoutMillis")? };
        let (PullResult { status, next, bounds, messages }, turn) =
            self.shared.receiver.pull(self.client, &partition, group, pull, wait).await?;
        let command = pull_response(status, if offset.is_some() { next } else { bounds.start }, bounds);
        Ok(Response { command: command.with_body(messages), turn: Some(turn) })
    }

    /// Returns the incarnation of a partition's topic. That of an implicit topic is unknown, and never changes.
    async fn incarnation(&self, partition: &TopicName) -> Outcome<u64> {
        Ok(self.rocketmq.describe(&partition.without_partition()).await?.incarnation.unwrap_or(0))
    }

    pub(super) async fn get_offset(&self) -> Outcome<Command> {
        let (partition, group) = self.consumed_queue().await?;
        self.shared.receiver.positions.on_query(&partition, group, self.incarnation(&partition).await?);
        let starts_young = self.command.field("setZeroIfNotFound") != Some("false");
        Ok(success().with(
            "offset",
            self.rocketmq.ask_for(&partition, group, GroupWork::Offset { starts_young }).await?.offset()?,
        ))
    }

    pub(super) async fn store_offset(&self) -> Outcome<Command> {
        let (partition, group) = self.consumed_queue().await?;
        let incarnation = self.incarnation(&partition).await?;
        if let Some(offset) = self.unsigned("commitOffset")?
            && self.shared.receiver.positions.allows_commit(&partition, group, incarnation, offset)
        {
            if names::group_of_retries(&partition).is_some() {
                self.client.check_commit(&partition, group, offset).await?;
            }
            self.rocketmq.ask_for(&partition, group, GroupWork::Commit { offset }).await?;
        }
        Ok(success())
    }

    pub(super) async fn find_offset(&self) -> Outcome<Command> {
        let topic = self.topic()?;
        self.client.check_lookup(&topic).await?;
        let partition = self.rocketmq.partition_of(&topic, self.required("queueId")?).await?;
        let bounds = self.rocketmq.ask(&partition, Work::Bounds).await?.bounds()?;
        let offset = match self.command.code {
            code::START_TIME => {
                return Ok(success().with(
                    "timestamp",
                    self.stored_ms(&partition, bounds.start).await.map_or(-1, u64::cast_signed),
                ));
            }
            code::START_OFFSET => bounds.start,
            code::END_OFFSET => bounds.end,
            _ => {
                // The upper boundary is the last message up to the time.
                let upper = u64::from(
                    self.command.field("boundaryType").is_some_and(|kind| kind.eq_ignore_ascii_case("upper")),
                );
                let unix_ms = self.unsigned("timestamp")?.unwrap_or(0) + upper;
                self.rocketmq
                    .ask(&partition, Work::OffsetAt { unix_ms })
                    .await?
                    .offset()?
                    .saturating_sub(upper)
                    .max(bounds.start)
            }
        };
        Ok(success().with("offset", offset))
    }

    /// Returns the time at which a message was stored, if it can be read.
    pub(super) async fn stored_ms(&self, partition: &TopicName, offset: u64) -> Option<u64> {
        let _turn = self.shared.receiver.turn(self.client).await;
        let read = self.rocketmq.ask(partition, Work::Read { offset }).await.ok()?;
        Some(Message::decode_all(read.payload).ok()?.pop()?.1.stored_ms)
    }

    /// Locks or unlocks queues. A queue that cannot be reached is left out of the answer, like one that another client holds.
    pub(super) async fn lock(&self) -> Outcome<Command> {
        let OfGroup { consumer_group: group, client_id: client, mq_set, .. } = self.json()?;
        check_client_id(&client)?;
        self.client.check_member(&group).await?;
        let work = if self.command.code == code::LOCK {
            GroupWork::Lock { client }
        } else {
            GroupWork::Unlock { client }
        };
        let group = &group;
        let work = &work;
        let change = |queue: Queue| async move {
            let topic = self.client.topic(&queue.topic).ok()?;
            self.client.check_puller(&topic, group).await.ok()?;
            let partition = self.rocketmq.partition_of(&topic, queue.queue_id.try_into().ok()?).await.ok()?;
            self.rocketmq.ask_for(&partition, group, work.clone()).await.ok()?.is_true().then_some(queue)
        };
        let locked: Vec<_> = stream::iter(mq_set).map(change).buffered(CONCURRENT_LOCKS).collect().await;
        Ok(success()
            .with_body(json!({ "lockOKMQSet": Vec::from_iter(locked.into_iter().flatten()) }).to_string()))
    }

    /// Assigns queues to a consumer that leaves that to the broker.
    pub(super) async fn assignment(&self) -> Outcome<Command> {
        let OfGroup { consumer_group: group, client_id, topic: name, message_model, .. } = self.json()?;
        let topic = self.client.topic(&name)?;
        self.client.check_puller(&topic, &group).await?;
        let queues = 0..self.rocketmq.describe(&topic).await?.queues().cast_signed();
        let pops =
            self.rocketmq.group_settings(&self.client.namespace, &group).await?.popped_topics.contains(&name);
        let (mode, assigned) = if message_model.as_deref() == Some("BROADCASTING") {
            ("PULL", Vec::from_iter(queues))
        } else if pops {
            ("POP", vec![-1])
        } else {
            let members = self.members(&group).await?;
            let own = members.iter().position(|member| member.client == client_id);
            (
                "PULL",
                queues
                    .filter(|queue| own.is_some_and(|own| *queue as usize % members.len() == own))
                    .collect(),
            )
        };
        let assignment = |queue_id| json!({ "messageQueue": Queue { topic: name.clone(), broker_name: BROKER.into(), queue_id }, "mode": mode });
        Ok(success().with_body(
            json!({ "messageQueueAssignments": Vec::from_iter(assigned.into_iter().map(assignment)) })
                .to_string(),
        ))
    }

    pub(super) async fn pop(&self) -> Outcome<Response> {
        let topic = self.topic()?;
        let group = self.text("consumerGroup")?;
        self.client.check_consumer(&topic, group).await?;
        let partitions = match self.unsigned("queueId")? {
            Some(_) => vec![self.consumed_queue().await?.0],
            None => self.rocketmq.describe(&topic).await?.all_partitions(),
        };
        let invisible_for = self.millis("invisibleTime")?.min(INVISIBLE_MAX);
        let settings = self.rocketmq.group_settings(&self.client.namespace, group).await?;
        let pop = Pop {
            count_max: self.count_max()?,
            filter: Expression::new(
                self.command.field("exp").unwrap_or_default(),
                self.command.field("expType"),
            )?,
            invisible_for,
            is_ordered: self.command.field("order") == Some("true"),
            starts_at_oldest: self.command.field("initMode") == Some("0"),
            retries_max: self.rocketmq.retries_max(&topic, group, settings.retries_max).await?,
        };
        let (messages, turn) =
            self.shared.receiver.pop(self.client, partitions, group, pop, self.millis("pollTime")?).await?;
        let command = if messages.is_empty() {
            Command::new(response::POLLING_TIMEOUT)
        } else {
            success().with_body(messages)
        };
        Ok(Response {
            command: self.with_invisibility(command, invisible_for).with("restNum", 0),
            turn: Some(turn),
        })
    }

    fn with_invisibility(&self, command: Command, invisible_for: Duration) -> Command {
        command
            .with("popTime", self.rocketmq.service.clock.unix_ms())
            .with("invisibleTime", invisible_for.as_millis())
            .with("reviveQid", 0)
    }

    /// Acknowledges a popped message, or hides it for another time.
    pub(super) async fn settle(&self) -> Outcome<Command> {
        let (partition, group) = self.consumed_queue().await?;
        self.client.check_consumer(&partition.without_partition(), group).await?;
        let offset = self.required("offset")?;
        let invisible_for = self.millis("invisibleTime")?.min(INVISIBLE_MAX);
        let work = if self.command.code == code::HIDE {
            GroupWork::Hide { offset, attempt: None, invisible_for }
        } else {
            GroupWork::Acknowledge { offset }
        };
        self.rocketmq.ask_for(&partition, group, work).await?;
        Ok(self.with_invisibility(success(), invisible_for))
    }
}
