//! Decides where a client's message goes: to its queue, to a holding log, or to a group's retries or dead letters.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE, Engine};
use magnetar_broker_core::scheduler::Log;
use magnetar_broker_topic::dead_letter_notes as notes;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api::MessageMetadata;
use magnetar_proto_pulsar::entry;
use magnetar_proto_rocketmq::message::{self, Message};
use magnetar_proto_rocketmq::properties::{
    DELAY_LEVEL, DELAY_MS, DELAY_SECONDS, DUE_AT_MS, FIRST_CHECK_SECONDS, FIRST_ID, FIRST_TOPIC, ID, IS_HALF,
    PRODUCER_GROUP,
};

use crate::access::Client;
use crate::calls::{Answer, Held, Work};
use crate::entries::{self, Codec};
use crate::failure::{Kind, Outcome};
use crate::names::{self, Physical, Source};
use crate::{RocketMqBroker, Timing};

const DELAY_MS_MAX: u64 = 366 * 86_400_000;

/// The receipt of a send. A held message has no offset yet, so both numbers then name its place in the holding log.
pub(crate) struct Receipt {
    pub(crate) physical: Physical,
    pub(crate) offset: u64,
    /// The id that the producer or the broker has given the first message.
    pub(crate) id: String,
    /// The text with which the producer can cancel a delayed message.
    pub(crate) recall_handle: Option<String>,
}

impl Client {
    /// Returns the partition of a queue, or of any queue. A topic that does not exist is created with `new_queues`.
    pub(crate) async fn partition_for_send(
        &self,
        topic: &TopicName,
        queue: Option<u32>,
        new_queues: Option<u32>,
    ) -> Outcome<TopicName> {
        let rocketmq = &self.rocketmq;
        self.check_producer(topic).await?;
        let described = match (rocketmq.describe(topic).await, new_queues) {
            (Err(failure), Some(queues)) if failure.kind == Kind::NoTopic => {
                // The producer has chosen its queue before the topic had any.
                rocketmq.service.check_creation(&self.caller, topic).await?;
                let created = Box::pin(rocketmq.create_by_use(topic, queues)).await?;
                return Ok(created
                    .partition(queue.unwrap_or(0) % created.queues())
                    .expect("the queue exists"));
            }
            (described, _) => described?,
        };
        let queue = queue.unwrap_or_else(|| rocketmq.service.random.next_u64() as u32 % described.queues());
        match described.partition(queue) {
            Some(partition) => Ok(partition),
            None => Box::pin(rocketmq.partition_of(topic, queue)).await,
        }
    }

    /// Logs and counts a message of this client that is refused for its size.
    pub(crate) fn note_too_large(&self, bytes: usize) {
        self.rocketmq.service.note_above_limit(crate::RocketMqProtocol::NAME, &self.peer, bytes);
    }

    fn check_entry_size(&self, metadata: &MessageMetadata, body: &[u8]) -> Outcome {
        let checked = entries::check_size(metadata, body, self.rocketmq.service.config.max_message_bytes);
        checked.inspect_err(|_| self.note_too_large(prost::Message::encoded_len(metadata) + body.len()))
    }

    /// Checks a message's size, and gives it an id if it has none.
    fn admit(&self, message: &mut Message) -> Outcome<String> {
        let service = &self.rocketmq.service;
        let properties = &mut message.properties;
        if message.body.len() > service.config.max_message_bytes {
            self.note_too_large(message.body.len());
            return Err(Kind::TooLarge.because(format_args!(
                "the body is larger than {} bytes",
                service.config.max_message_bytes
            )));
        }
        if properties.encoded_bytes() > entries::PROPERTY_BYTES_MAX {
            return Err(Kind::IllegalMessage.because(format_args!(
                "the properties are larger than {} bytes",
                entries::PROPERTY_BYTES_MAX
            )));
        }
        properties.set_if_missing(ID, || {
            format!("{:016X}{:016X}", service.random.next_u64(), service.random.next_u64())
        });
        Ok(properties.get(ID).unwrap_or_default().to_owned())
    }

    /// Stores one message, and returns when it is durable. `half_of` is the producer group if it is a half message.
    pub(crate) async fn send(
        &self,
        partition: &TopicName,
        mut message: Message,
        codec: Option<Codec>,
        half_of: Option<&str>,
    ) -> Outcome<Receipt> {
        let rocketmq = &self.rocketmq;
        let id = self.admit(&mut message)?;
        if names::group_of_retries(partition).is_some() {
            self.check_sent(partition, std::slice::from_ref(&message)).await?;
        }
        let compression = match codec {
            Some(codec) => {
                let checked = Box::pin(rocketmq.check_compressed(&mut message.body, codec)).await;
                if checked.as_ref().is_err_and(|failure| failure.kind == Kind::TooLarge) {
                    // Decompression has stopped one byte after the limit.
                    self.note_too_large(rocketmq.service.config.max_message_bytes + 1);
                }
                checked?
            }
            None => None,
        };
        let now_ms = rocketmq.service.clock.unix_ms();
        let due_ms = take_due_ms(&mut message, rocketmq.timing(), now_ms)?;
        message.properties.remove(IS_HALF);
        let (log, source, due_ms) = match (half_of, due_ms) {
            (None, None) => {
                let (metadata, body) = entries::parts(message, compression, now_ms);
                self.check_entry_size(&metadata, &body)?;
                return append(rocketmq, partition, entry::build(&metadata, &body), id).await;
            }
            (None, Some(due_ms)) => (Log::Delayed, Source::Delayed, due_ms),
            (Some(group), None) => {
                message.properties.set(PRODUCER_GROUP, group);
                let own =
                    message.properties.get(FIRST_CHECK_SECONDS).and_then(|text| text.parse::<u32>().ok());
                let delay = own
                    .map_or(rocketmq.timing().check_interval, |seconds| Duration::from_secs(seconds.into()));
                (Log::Half, Source::Half, now_ms + DELAY_MS_MAX.min(delay.as_millis() as u64))
            }
            (Some(_), Some(_)) => {
                return Err(Kind::IllegalMessage.because("a half message cannot be delayed"));
            }
        };
        let (metadata, body) = entries::parts(message, compression, now_ms);
        self.check_entry_size(&metadata, &body)?;
        // A half message is checked at its commit. A retry belongs to its group, whichever member has sent it back.
        let needs_check = log == Log::Delayed && names::group_of_retries(partition).is_none();
        let sender = needs_check.then_some(&self.caller);
        let (ledger, entry) =
            Box::pin(rocketmq.hold(log, partition, sender, (metadata, body), due_ms)).await?;
        // The Java client reads the broker's name from the handle.
        let handle = || {
            BASE64_URL_SAFE.encode(format!(
                "v1 {} {} {due_ms} {id} {ledger}:{entry}",
                partition.without_partition().local(),
                names::BROKER
            ))
        };
        Ok(Receipt {
            physical: Physical { source, number: ledger },
            offset: entry,
            recall_handle: (log == Log::Delayed).then(handle),
            id,
        })
    }

    /// Stores messages as one entry. They get consecutive offsets.
    pub(crate) async fn send_batch(
        &self,
        partition: &TopicName,
        mut messages: Vec<Message>,
    ) -> Outcome<Receipt> {
        let now_ms = self.rocketmq.service.clock.unix_ms();
        self.check_sent(partition, &messages).await?;
        let mut first_id = None;
        for message in &mut messages {
            first_id.get_or_insert(self.admit(message)?);
            if take_due_ms(message, self.rocketmq.timing(), now_ms)?.is_some() {
                return Err(Kind::IllegalMessage.because("a message of a batch cannot be delayed"));
            }
        }
        let id = first_id.ok_or_else(|| Kind::IllegalMessage.because("the batch is empty"))?;
        let entry = entries::of_batch(messages, now_ms);
        if entry.len() > self.rocketmq.service.config.max_message_bytes {
            self.note_too_large(entry.len());
            return Err(Kind::TooLarge.because(format_args!(
                "the batch is larger than {} bytes",
                self.rocketmq.service.config.max_message_bytes
            )));
        }
        append(&self.rocketmq, partition, entry, id).await
    }

    /// Commits or rolls back a half message, or recalls a delayed one. Returns false if it was decided or due before.
    pub(crate) async fn decide(&self, log: Log, held: Held, id: &str, releases: bool) -> Outcome<bool> {
        let rocketmq = &self.rocketmq;
        let topic = log.topic(&self.namespace);
        let mut id = id;
        if rocketmq.service.access.is_on() {
            match rocketmq.ask(&topic, Work::TargetOf(held)).await {
                Ok(reply) => self.check_producer(&self.topic(&reply.names()?.concat())?).await?,
                // The owner must learn of a contradicting outcome. No message has an empty id, so none is decided unchecked.
                Err(failure) if failure.kind == Kind::NotFound => id = "",
                Err(failure) => return Err(failure),
            }
        }
        match rocketmq.ask(&topic, Work::Decide { held, id: id.to_owned(), releases }).await {
            Err(failure) if failure.kind == Kind::NotFound => Ok(false),
            decided => Ok(decided?.is_true()),
        }
    }

    /// Cancels a delayed message, and returns its id.
    pub(crate) async fn recall(&self, handle: &str) -> Outcome<String> {
        let parse = || {
            let text = String::from_utf8(BASE64_URL_SAFE.decode(handle).ok()?).ok()?;
            let (rest, held) = text.rsplit_once(' ')?;
            Some((rest.splitn(5, ' ').nth(4)?.to_owned(), parse_held(held)?))
        };
        let (id, held) = parse().ok_or_else(|| Kind::Invalid.because("the recall handle is not valid"))?;
        let is_recalled = self.decide(Log::Delayed, held, &id, false).await?;
        is_recalled
            .then_some(id)
            .ok_or_else(|| Kind::NotFound.because("the message was delivered or recalled already"))
    }

    /// Stores a copy of a message that a consumer could not process. It becomes a dead letter if `delay` is `None`.
    pub(crate) async fn retry(
        &self,
        group: &str,
        place: &message::Place,
        mut message: Message,
        delay: Option<Duration>,
    ) -> Outcome {
        let rocketmq = &self.rocketmq;
        let source = self.topic(&place.topic)?;
        message.retries += 1;
        message.properties.set_if_missing(FIRST_ID, || message::id(place.host, place.physical_offset));
        let Some(delay) = delay else { return store_dead_letter(rocketmq, &source, group, message).await };
        // A producer must not choose under which topic's permissions its message is retried.
        message.properties.set(FIRST_TOPIC, first_topic(&message, &source).local());
        let now_ms = rocketmq.service.clock.unix_ms();
        let retries = names::retries_of(&self.namespace, group)?;
        rocketmq
            .hold(
                Log::Delayed,
                &retries,
                None,
                entries::parts(message, None, now_ms),
                now_ms + delay.as_millis() as u64,
            )
            .await
            .map(drop)
    }
}

/// Parses `LEDGER:ENTRY`.
pub(crate) fn parse_held(text: &str) -> Option<Held> {
    let (ledger, entry) = text.split_once(':')?;
    ledger.parse().ok().zip(entry.parse().ok())
}

/// Returns the topic to which a message was first sent. A retry names it in a property.
pub(crate) fn first_topic(message: &Message, current: &TopicName) -> TopicName {
    let named =
        message.properties.get(FIRST_TOPIC).and_then(|name| names::topic(current.namespace(), name).ok());
    named.filter(|_| names::group_of_retries(current).is_some()).unwrap_or_else(|| current.clone())
}

/// Stores a message in its group's dead letters, with the notes by which an operator can replay it.
pub(crate) async fn store_dead_letter(
    rocketmq: &RocketMqBroker,
    source: &TopicName,
    group: &str,
    mut message: Message,
) -> Outcome {
    message.properties.set_if_missing(FIRST_TOPIC, || source.local().to_owned());
    message.properties.set(notes::REAL_TOPIC, first_topic(&message, source));
    message.properties.set(notes::REAL_SUBSCRIPTION, group);
    message.properties.set(notes::REASON, format_args!("delivered {} times", message.retries));
    let (metadata, body) = entries::parts(message, None, rocketmq.service.clock.unix_ms());
    rocketmq
        .call(
            &names::dead_letters_of(source.namespace(), group)?,
            Work::Append,
            entry::build(&metadata, &body),
        )
        .await
        .map(drop)
}

async fn append(
    rocketmq: &RocketMqBroker,
    partition: &TopicName,
    entry: bytes::Bytes,
    id: String,
) -> Outcome<Receipt> {
    let reply = rocketmq.call(partition, Work::Append, entry).await?;
    let Answer::Stored { offset, .. } = reply.answer else { return reply.unexpected() };
    Ok(Receipt { physical: Physical::in_queue(partition, offset), offset, id, recall_handle: None })
}

/// Returns the time at which a message is due, if that is later than now. A relative timer is removed, so that a copy of
/// the message is not delayed again. Consumers expect the delay level to stay.
fn take_due_ms(message: &mut Message, timing: &Timing, now_ms: u64) -> Outcome<Option<u64>> {
    let properties = &mut message.properties;
    let number = |name: &str, text: Option<String>| {
        let parsed =
            text.map(|text| text.parse::<i64>().map(|number| number.max(0).unsigned_abs())).transpose();
        parsed.map_err(|_| {
            Kind::IllegalMessage.because(format_args!("the property {name} must be a whole number"))
        })
    };
    let level =
        number(DELAY_LEVEL, properties.get(DELAY_LEVEL).map(str::to_owned))?.filter(|level| *level > 0);
    let delays = [
        level.map(|level| timing.level_delay(level.try_into().unwrap_or(u32::MAX)).as_millis() as u64),
        number(DELAY_SECONDS, properties.remove(DELAY_SECONDS))?.map(|seconds| seconds.saturating_mul(1_000)),
        number(DELAY_MS, properties.remove(DELAY_MS))?,
        number(DUE_AT_MS, properties.get(DUE_AT_MS).map(str::to_owned))?
            .map(|at_ms| at_ms.saturating_sub(now_ms)),
    ];
    match delays.into_iter().flatten().next().filter(|delay_ms| *delay_ms > 0) {
        Some(delay_ms) if delay_ms > DELAY_MS_MAX => {
            Err(Kind::IllegalMessage.because("a message can be delayed by at most 366 days"))
        }
        delay_ms => Ok(delay_ms.map(|delay_ms| now_ms + delay_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_read_from_any_of_its_properties_and_checked() {
        let due_ms = |name: &str, value: &str| {
            let mut message = Message::default();
            message.properties.set(name, value);
            take_due_ms(&mut message, &Timing::default(), 1_000).map_err(|failure| failure.kind)
        };
        for (name, value, expected) in [
            (DELAY_LEVEL, "2", Some(6_000)),
            (DELAY_LEVEL, "99", Some(7_201_000)),
            (DELAY_LEVEL, "-1", None),
            (DELAY_SECONDS, "3", Some(4_000)),
            (DUE_AT_MS, "999", None),
            (DUE_AT_MS, "1001", Some(1_001)),
        ] {
            assert_eq!(due_ms(name, value), Ok(expected), "{name} = {value}");
        }
        assert_eq!(
            [due_ms(DELAY_MS, "soon"), due_ms(DELAY_SECONDS, "9223372036854775807")],
            [Err(Kind::IllegalMessage); 2]
        );
    }
}
