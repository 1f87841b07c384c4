//! Handles the requests with which `mqadmin` and the admin library look at topics, groups and messages.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32;
use magnetar_proto_rocketmq::codes::{request as code, response};
use magnetar_proto_rocketmq::frame::{Command, VERSION};
use magnetar_proto_rocketmq::message::{Message, Place};
use serde_json::{Map, Value, json};

use super::request::{Request, Response, refusal, success};
use super::routes::READ_AND_WRITE;
use crate::calls::{GroupWork, Search, Work};
use crate::clients::{self, ClientCall};
use crate::failure::{Kind, Outcome};
use crate::names::{self, BROKER, Physical, Source};

/// Maximum number of messages that a search by key returns, and the size at which it stops.
const FOUND_MAX: u64 = 64;
const FOUND_BYTES_MAX: usize = 4 << 20;

/// The broker's statistics that `clusterList` requires. Magnetar's own are in its metrics.
const ZERO_STATISTICS: [&str; 13] = [
    "sendThreadPoolQueueSize",
    "pullThreadPoolQueueSize",
    "ackThreadPoolQueueSize",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "ackThreadPoolQueueHeadWaitTimeMills",
    "pageCacheLockTimeMills",
    "commitLogDiskRatio",
    "timerReadBehind",
    "timerOffsetBehind",
    "timerCongestNum",
    "timerEnqueueTps",
    "timerDequeueTps",
];

/// Writes a map whose keys are queues. It is not JSON, because each key is an object.
pub(super) fn by_queue(values: &[(TopicName, Value)]) -> String {
    let pair = |(partition, value): &(TopicName, Value)| {
        let queue = json!({ "brokerName": BROKER, "queueId": partition.partition().unwrap_or(0), "topic": partition.without_partition().local() });
        format!("{queue}:{value}")
    };
    format!("{{{}}}", Vec::from_iter(values.iter().map(pair)).join(","))
}

fn with_json(body: &Value) -> Command {
    success().with_body(body.to_string())
}

impl Request<'_> {
    pub(super) fn broker_statistics(&self) -> Command {
        let mut table = Map::from_iter(ZERO_STATISTICS.map(|name| (name.to_owned(), json!("0"))));
        table.extend(
            ["putTps", "getTransferedTps", "getTransferredTps"]
                .map(|name| (name.to_owned(), json!("0.0 0.0 0.0"))),
        );
        let facts = [
            ("brokerVersionDesc", "Magnetar".to_owned()),
            ("brokerVersion", VERSION.to_string()),
            ("brokerActive", true.to_string()),
            ("earliestMessageTimeStamp", self.rocketmq.service.clock.unix_ms().to_string()),
        ];
        table.extend(facts.map(|(name, value)| (name.to_owned(), json!(value))));
        with_json(&json!({ "table": table }))
    }

    pub(super) async fn list_topics(&self) -> Outcome<Command> {
        self.client.check_namespace().await?;
        let mut topics = self.all_topics().await?;
        if topics.len() <= super::admin::SEARCHED_TOPICS_MAX {
            let retry_topics = self.retry_topics(&topics).await?;
            topics.extend(retry_topics);
        }
        Ok(with_json(&json!({ "topicList": Vec::from_iter(topics.iter().map(TopicName::local)) })))
    }

    /// Returns the partitions of the request's topic, after a check that the client may look at it.
    async fn looked_up(&self) -> Outcome<Vec<TopicName>> {
        let topic = self.topic()?;
        self.client.check_lookup(&topic).await?;
        Ok(self.rocketmq.describe(&topic).await?.all_partitions())
    }

    pub(super) async fn topic_settings(&self) -> Outcome<Command> {
        let queues = self.looked_up().await?.len();
        Ok(with_json(&json!({
            "topicName": self.text("topic")?, "readQueueNums": queues, "writeQueueNums": queues, "perm": READ_AND_WRITE,
            "topicFilterType": "SINGLE_TAG", "topicSysFlag": 0, "order": false, "attributes": {},
        })))
    }

    /// Returns the time at which the message before `offset` was stored, or 0.
    async fn time_before(&self, partition: &TopicName, offset: u64) -> u64 {
        if offset == 0 { 0 } else { self.stored_ms(partition, offset - 1).await.unwrap_or(0) }
    }

    pub(super) async fn topic_statistics(&self) -> Outcome<Command> {
        let mut queues = Vec::new();
        for partition in self.looked_up().await? {
            let bounds = self.rocketmq.ask(&partition, Work::Bounds).await?.bounds()?;
            let last_ms = self.time_before(&partition, bounds.end).await;
            queues.push((
                partition,
                json!({ "minOffset": bounds.start, "maxOffset": bounds.end, "lastUpdateTimestamp": last_ms }),
            ));
        }
        Ok(success().with_body(format!(r#"{{"offsetTable":{},"topicPutTps":0.0}}"#, by_queue(&queues))))
    }

    pub(super) async fn groups_of_topic(&self) -> Outcome<Command> {
        let mut groups = BTreeSet::new();
        for partition in self.looked_up().await? {
            groups.extend(self.rocketmq.ask(&partition, Work::Groups).await?.names()?);
        }
        Ok(with_json(&json!({ "groupList": groups })))
    }

    pub(super) async fn group_settings(&self) -> Outcome<Command> {
        let group = self.text("group")?;
        self.client.check_member(group).await?;
        let settings = self.rocketmq.group_settings(&self.client.namespace, group).await?;
        Ok(with_json(
            &json!({ "groupName": group, "consumeEnable": true, "retryMaxTimes": settings.retries_max, "consumeMessageOrderly": settings.is_ordered }),
        ))
    }

    pub(super) async fn group_progress(&self) -> Outcome<Command> {
        let group = self.text("consumerGroup")?;
        self.client.check_member(group).await?;
        let topics = match self.command.field("topic").filter(|name| !name.is_empty()) {
            Some(name) => vec![self.client.topic(name)?],
            None => self.topics_with(group).await?,
        };
        let mut queues = Vec::new();
        for topic in topics {
            self.client.check_puller(&topic, group).await?;
            for partition in self.rocketmq.describe(&topic).await?.all_partitions() {
                let offset = match self
                    .rocketmq
                    .ask_for(&partition, group, GroupWork::Offset { starts_young: false })
                    .await
                {
                    Err(failure) if failure.kind == Kind::NotFound => 0,
                    reply => reply?.offset()?,
                };
                let end = self.rocketmq.ask(&partition, Work::Bounds).await?.bounds()?.end;
                let last_ms = self.time_before(&partition, offset).await;
                queues.push((partition, json!({ "brokerOffset": end, "consumerOffset": offset, "pullOffset": offset, "lastTimestamp": last_ms })));
            }
        }
        Ok(success().with_body(format!(r#"{{"consumeTps":0.0,"offsetTable":{}}}"#, by_queue(&queues))))
    }

    pub(super) async fn consumer_connections(&self) -> Outcome<Command> {
        let members = self.members(self.text("consumerGroup")?).await?;
        let Some(first) = members.first() else {
            return Ok(refusal(response::GROUP_OFFLINE, "the group has no consumer that is connected"));
        };
        let connections = members.iter().map(|member| {
            json!({ "clientId": member.client, "clientAddr": member.address, "language": if member.language.is_empty() { "OTHER" } else { &member.language }, "version": member.version })
        });
        let subscriptions = first.filters.iter().map(|(topic, (filter, version))| {
            let tags = Vec::from_iter(filter.text.split("||").map(str::trim).filter(|tag| !filter.is_sql && *tag != "*"));
            let kind = if filter.is_sql { "SQL92" } else { "TAG" };
            (topic.clone(), json!({ "topic": topic, "subString": filter.text, "expressionType": kind, "subVersion": version, "tagsSet": tags }))
        });
        Ok(with_json(&json!({
            "connectionSet": Vec::from_iter(connections), "subscriptionTable": Map::from_iter(subscriptions),
            "consumeType": first.consume_type, "messageModel": first.model, "consumeFromWhere": first.start,
        })))
    }

    /// Passes the request on to the consumer that it names.
    pub(super) async fn consumer_status(&self) -> Outcome<Command> {
        let group = self.text("consumerGroup")?;
        let client = self.text("clientId")?;
        self.client.check_member(group).await?;
        let fields = [("consumerGroup", group), ("clientId", client), ("jstackEnable", "false")];
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let request = clients::Request { code: code::CONSUMER_STATUS, fields };
        let call = ClientCall::Request {
            namespace: self.client.namespace.to_string(),
            client: client.to_owned(),
            request,
        };
        let status = self.rocketmq.call_a_client(call, Default::default()).await;
        Ok(success()
            .with_body(status.ok_or_else(|| {
                Kind::Invalid.because("the consumer is not connected, or has not answered")
            })?))
    }

    pub(super) async fn find_by_id(&self) -> Outcome<Response> {
        let topic = self.topic()?;
        let physical = Physical::decode(self.required("offset")?);
        self.client.check_reader(&topic).await?;
        if physical.source
            != if names::group_of_retries(&topic).is_some() { Source::Retries } else { Source::Topic }
        {
            return Err(Kind::NotFound.because("the id is not that of a message in this topic; a held message gets its id when it is released"));
        }
        let (queue, offset) = physical.queue_and_offset();
        let turn = self.shared.receiver.turn(self.client).await;
        let read = self
            .rocketmq
            .ask(&self.rocketmq.partition_of(&topic, queue).await?, Work::Read { offset })
            .await?;
        Ok(Response { command: success().with_body(self.for_tools(read.payload)?), turn: Some(turn) })
    }

    /// Gives encoded messages the host that tools know as the cluster's broker, which depends on the use of TLS.
    fn for_tools(&self, encoded: Bytes) -> Outcome<Bytes> {
        let host = self.address_for_tools().parse().unwrap_or(self.rocketmq.addresses().in_ids);
        let mut out = BytesMut::with_capacity(encoded.len());
        for (Place { topic, queue, offset, physical_offset, .. }, message) in Message::decode_all(encoded)? {
            message.put(&Place { topic: &*topic, queue, offset, physical_offset, host }, &mut out);
        }
        Ok(out.freeze())
    }

    /// Returns false if the other broker of the client's route answers the same search.
    async fn must_answer(&self, first_queue: &TopicName, search: &Search) -> bool {
        let rocketmq = self.rocketmq;
        let broker = self.own_address().to_owned();
        if rocketmq.standby_address(self.shared.door.link.is_encrypted, &broker).is_none() {
            return true;
        }
        let host = self.client.peer.rsplit_once(':').map_or("", |(host, _)| host);
        let search = crc32(json!([host, search]).to_string().as_bytes());
        let claimed = rocketmq.ask(first_queue, Work::ClaimSearch { search, broker }).await;
        claimed.map_or(true, |reply| reply.is_true())
    }

    pub(super) async fn find_by_key(&self) -> Outcome<Response> {
        let topic = self.topic()?;
        self.client.check_reader(&topic).await?;
        let search = Search {
            key: self.text("key")?.to_owned(),
            from_ms: self.unsigned("beginTimestamp")?.unwrap_or(0),
            to_ms: self.unsigned("endTimestamp")?.unwrap_or(u64::MAX),
            count_max: self.unsigned("maxNum")?.unwrap_or(1).clamp(1, FOUND_MAX) as usize,
        };
        let mut found = BytesMut::new();
        let mut partitions = self.rocketmq.describe(&topic).await?.all_partitions();
        if !self.must_answer(&partitions[0], &search).await {
            partitions.clear();
        }
        let turn = self.shared.receiver.turn(self.client).await;
        for partition in partitions {
            if found.len() < FOUND_BYTES_MAX {
                found.extend_from_slice(
                    &self.rocketmq.ask(&partition, Work::Search(search.clone())).await?.payload,
                );
            }
        }
        let command = if found.is_empty() {
            refusal(response::NOT_FOUND, "no message has the key")
        } else {
            success().with_body(self.for_tools(found.freeze())?)
        };
        let command = command
            .with("indexLastUpdateTimestamp", self.rocketmq.service.clock.unix_ms())
            .with("indexLastUpdatePhyoffset", 0);
        Ok(Response { command, turn: Some(turn) })
    }
}
