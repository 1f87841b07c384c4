//! Handles the requests that store messages or decide about them.

use std::net::SocketAddrV4;

use magnetar_broker_core::scheduler::Log;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::codes::request as code;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{self, Message, NO_HOST, system_flag};
use magnetar_proto_rocketmq::properties::{DELAY_LEVEL, ID, IS_HALF, PRODUCER_GROUP, Properties, REQUESTER};

use super::request::{Request, success};
use crate::calls::Work;
use crate::clients::{self, ClientCall};
use crate::entries::Codec;
use crate::failure::{Kind, Outcome};
use crate::groups::RETRIES_DEFAULT;
use crate::names::{self, Physical, Source};
use crate::sending::{first_topic, store_dead_letter};
use crate::timing::FIRST_RETRY_LEVEL;

const BATCH_MESSAGES_MAX: usize = 10_000;

/// The fields of a send, by their long names and by the letters of the short form.
const PRODUCER: [&str; 2] = ["producerGroup", "a"];
const TOPIC: [&str; 2] = ["topic", "b"];
const NEW_QUEUES: [&str; 2] = ["defaultTopicQueueNums", "d"];
const QUEUE: [&str; 2] = ["queueId", "e"];
const SYSTEM_FLAG: [&str; 2] = ["sysFlag", "f"];
const BORN_MS: [&str; 2] = ["bornTimestamp", "g"];
const FLAG: [&str; 2] = ["flag", "h"];
const PROPERTIES: [&str; 2] = ["properties", "i"];
const RETRIES: [&str; 2] = ["reconsumeTimes", "j"];
const RETRIES_MAX: [&str; 2] = ["maxReconsumeTimes", "l"];
const IS_BATCH: [&str; 2] = ["batch", "m"];

fn codec(flags: u32) -> Option<Codec> {
    (flags & system_flag::COMPRESSED != 0).then_some(match flags & system_flag::CODEC {
        system_flag::LZ4 => Codec::Lz4,
        system_flag::ZSTD => Codec::Zstd,
        _ => Codec::Zlib,
    })
}

/// Returns whether a message that a consumer sends to its retry topic is a dead letter.
fn has_no_retry_left(message: &Message, retries_max: u32) -> bool {
    // An orderly consumer of version 4 sends the count of the attempt that has failed, and all others send the next one.
    // Both derive the delay level from the attempt that has failed.
    let level = message.properties.get(DELAY_LEVEL).and_then(|level| level.parse::<u32>().ok());
    let has_old_count = level == Some(FIRST_RETRY_LEVEL + message.retries);
    message.retries + u32::from(has_old_count) > retries_max
}

impl Request<'_> {
    fn name(&self, names: [&'static str; 2]) -> &'static str {
        names[usize::from(!matches!(self.command.code, code::SEND | code::REPLY))]
    }

    fn count(&self, names: [&'static str; 2]) -> Outcome<Option<u32>> {
        Ok(self.unsigned(self.name(names))?.map(|number| number.try_into().unwrap_or(u32::MAX)))
    }

    fn born_host(&self) -> SocketAddrV4 {
        self.client.peer.parse().unwrap_or(NO_HOST)
    }

    fn message(&self) -> Outcome<Message> {
        Ok(Message {
            flag: self.optional(self.name(FLAG))?.unwrap_or(0),
            born_ms: self.unsigned(self.name(BORN_MS))?.unwrap_or(0),
            born_host: self.born_host(),
            stored_ms: 0,
            retries: self.count(RETRIES)?.unwrap_or(0).min(u16::MAX.into()),
            properties: Properties::decode(self.command.field(self.name(PROPERTIES)).unwrap_or_default()),
            body: self.command.body.clone(),
        })
    }

    pub(super) async fn send(&self) -> Outcome<Command> {
        let client = self.client;
        let topic = self.client.topic(self.text(self.name(TOPIC))?)?;
        self.shared.producing.get_or_init(|| self.rocketmq.state.producers.enter());
        let new_queues = self.count(NEW_QUEUES)?.unwrap_or(1).max(1);
        let partition = client.partition_for_send(&topic, self.count(QUEUE)?, Some(new_queues)).await?;
        let flags = self.count(SYSTEM_FLAG)?.unwrap_or(0);
        let message = self.message()?;
        let sent = success().with("queueId", partition.partition().unwrap_or(0));
        let host = self.rocketmq.addresses().in_ids;
        if self.command.code == code::SEND_BATCH || self.command.field(self.name(IS_BATCH)) == Some("true") {
            if codec(flags).is_some() {
                return Err(Kind::IllegalMessage.because("a batch cannot be compressed"));
            }
            let born_ms = message.born_ms;
            let born_host = message.born_host;
            let messages = Message::decode_batch(message.body, BATCH_MESSAGES_MAX)?.into_iter();
            let messages = Vec::from_iter(messages.map(|one| Message { born_ms, born_host, ..one }));
            let count = messages.len() as u64;
            let receipt = Box::pin(client.send_batch(&partition, messages)).await?;
            let ids =
                Vec::from_iter((0..count).map(|index| message::id(host, receipt.physical.encode() + index)));
            return Ok(sent.with("msgId", ids.join(",")).with("queueOffset", receipt.offset));
        }
        if let Some(group) = names::group_of_retries(&topic)
            && has_no_retry_left(&message, Box::pin(self.retries_max_of(&topic, group, &message)).await?)
        {
            client.check_sent(&topic, std::slice::from_ref(&message)).await?;
            let mut letter = message;
            if let Some(codec) = codec(flags) {
                letter.body = Box::pin(self.rocketmq.inflate(letter.body, codec)).await?;
            }
            Box::pin(store_dead_letter(self.rocketmq, &topic, group, letter)).await?;
            return Ok(sent.with("msgId", message::id(host, 0)).with("queueOffset", 0));
        }
        // A consumer that sends a committed message on to its retry topic leaves the property in it.
        let is_half = flags & system_flag::TRANSACTION_STATE == system_flag::HALF
            && message.properties.get(IS_HALF).is_some()
            && message.retries == 0;
        let group = is_half.then(|| {
            message
                .properties
                .get(PRODUCER_GROUP)
                .or(self.command.field(self.name(PRODUCER)))
                .unwrap_or_default()
                .to_owned()
        });
        let receipt = client.send(&partition, message, codec(flags), group.as_deref()).await?;
        let sent = sent
            .with("msgId", message::id(host, receipt.physical.encode()))
            .with("queueOffset", receipt.offset)
            .with("transactionId", receipt.id);
        Ok(receipt.recall_handle.into_iter().fold(sent, |sent, handle| sent.with("recallHandle", handle)))
    }

    /// Returns the limit for a message that a consumer sends to its retry topic.
    async fn retries_max_of(&self, retries: &TopicName, group: &str, message: &Message) -> Outcome<u32> {
        let own = self.count(RETRIES_MAX)?.unwrap_or(RETRIES_DEFAULT);
        self.rocketmq.retries_max(&first_topic(message, retries), group, own).await
    }

    pub(super) async fn end_transaction(&self) -> Outcome<Command> {
        let releases = match self.required("commitOrRollback")? {
            system_flag::COMMITTED => true,
            system_flag::ROLLED_BACK => false,
            _ => return Ok(success()),
        };
        let physical = Physical::decode(self.required("commitLogOffset")?);
        if physical.source != Source::Half {
            return Err(Kind::Invalid.because("the offset is not that of a half message"));
        }
        self.client
            .decide(
                Log::Half,
                (physical.number, self.required("tranStateTableOffset")?),
                self.text("msgId")?,
                releases,
            )
            .await?;
        Ok(success())
    }

    pub(super) async fn recall(&self) -> Outcome<Command> {
        Ok(success().with("msgId", self.client.recall(self.text("recallHandle")?).await?))
    }

    /// Stores a message that a consumer could not process for a retry, or as a dead letter.
    pub(super) async fn send_back(&self) -> Outcome<Command> {
        let client = self.client;
        let group = self.text("group")?;
        let physical = Physical::decode(self.required("offset")?);
        let topic = match physical.source {
            Source::Topic => client.topic(self.text("originTopic")?)?,
            Source::Retries => names::retries_of(&client.namespace, group)?,
            Source::Half | Source::Delayed => {
                return Err(Kind::Invalid.because("the offset is not that of a delivered message"));
            }
        };
        client.check_puller(&topic, group).await?;
        client.check_member(group).await?;
        let (queue, offset) = physical.queue_and_offset();
        let _turn = self.shared.receiver.turn(self.client).await;
        let read = self
            .rocketmq
            .ask(&self.rocketmq.partition_of(&topic, queue).await?, Work::Read { offset })
            .await?;
        let (place, message) = Message::decode_all(read.payload)?
            .pop()
            .ok_or_else(|| Kind::NotFound.because("the message does not exist"))?;
        client.check_retried(&topic, std::slice::from_ref(&message)).await?;
        // The topic may have been deleted and created again since the consumer received its message.
        let is_same = |id: &str| {
            id.is_empty()
                || message.properties.get(ID) == Some(id)
                || id.ends_with(&format!("{:016X}", place.physical_offset))
        };
        if !self.command.field("originMsgId").is_none_or(is_same) {
            return Err(Kind::NotFound.because("the message at the offset has another id"));
        }
        let own = match self.unsigned("maxReconsumeTimes")? {
            Some(given) => given.try_into().unwrap_or(u32::MAX),
            None => self.rocketmq.group_settings(&client.namespace, group).await?.retries_max,
        };
        let retries_max = self.rocketmq.retries_max(&first_topic(&message, &topic), group, own).await?;
        let level = self.unsigned("delayLevel")?.filter(|_| message.retries < retries_max);
        let delay = level.map(|level| {
            if level == 0 {
                self.rocketmq.timing().retry_delay(message.retries)
            } else {
                self.rocketmq.timing().level_delay(level.try_into().unwrap_or(u32::MAX))
            }
        });
        client.retry(group, &place, message, delay).await?;
        Ok(success())
    }

    /// Passes a reply to the client that has sent the request. The reply is not stored.
    pub(super) async fn reply(&self) -> Outcome<Command> {
        let message = self.message()?;
        let namespace = &self.client.namespace;
        self.client.check_namespace().await?;
        let requester = message
            .properties
            .get(REQUESTER)
            .ok_or_else(|| Kind::IllegalMessage.because("the reply does not name its requester"))?;
        let copied = [PRODUCER, TOPIC, QUEUE, SYSTEM_FLAG, BORN_MS, FLAG, PROPERTIES, RETRIES]
            .map(|names| Some((names[0].to_owned(), self.command.field(self.name(names))?.to_owned())));
        let host = self.rocketmq.addresses().in_ids;
        let added = [
            ("defaultTopic", "TBW102".to_owned()),
            (NEW_QUEUES[0], "1".to_owned()),
            ("bornHost", message.born_host.to_string()),
            ("storeHost", host.to_string()),
            ("storeTimestamp", self.rocketmq.service.clock.unix_ms().to_string()),
        ];
        let fields = copied.into_iter().flatten().chain(added.map(|(name, value)| (name.to_owned(), value)));
        let request = clients::Request { code: code::DELIVER_REPLY, fields: fields.collect() };
        let call =
            ClientCall::Request { namespace: namespace.to_string(), client: requester.to_owned(), request };
        self.rocketmq
            .call_a_client(call, message.body)
            .await
            .ok_or_else(|| Kind::Invalid.because("the requester is not connected any more"))?;
        Ok(success().with("msgId", message::id(host, 0)).with("queueId", 0).with("queueOffset", 0))
    }
}
