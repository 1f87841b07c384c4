//! Keeps a retried message under the permissions of its first topic.
//!
//! The permission for a group covers its retry topic, which holds messages of all the group's topics. A client that may
//! not read that topic as a whole therefore needs the permission for the first topic of each message that it reads, writes
//! or skips there. It is refused otherwise, because leaving a message out would lose it for the whole group.

use std::collections::BTreeSet;

use bytes::Bytes;
use magnetar_broker_metadata::access::rules::Operation;
use magnetar_broker_metadata::access::{Object, Otherwise};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::message::Message;

use crate::access::Client;
use crate::calls::{GroupWork, Work};
use crate::failure::{Kind, Outcome};
use crate::names;
use crate::sending::first_topic;

impl Client {
    /// Returns whether the topic is a retry topic, of which the client may use only some messages.
    pub(crate) async fn is_limited_in(&self, topic: &TopicName) -> bool {
        self.rocketmq.service.access.is_on()
            && names::group_of_retries(topic).is_some()
            && !self.may_read_all(topic).await
    }

    /// Checks messages that the client has made itself. In a retry topic they pass for those of their first topics, so a
    /// rule that denies writing to one of those holds there too.
    #[magnetar_common::boxed]
    pub(crate) async fn check_sent(&self, topic: &TopicName, messages: &[Message]) -> Outcome {
        if names::group_of_retries(topic).is_none() {
            return Ok(());
        }
        self.check_retried(topic, messages).await?;
        for first in BTreeSet::from_iter(messages.iter().map(|message| first_topic(message, topic))) {
            self.check(Object::Topic(first).needs(Operation::Write, Otherwise::Allow)).await?;
        }
        Ok(())
    }

    /// Checks messages that the client puts into a retry topic, or gets from it.
    #[magnetar_common::boxed]
    pub(crate) async fn check_retried(&self, topic: &TopicName, messages: &[Message]) -> Outcome {
        if !self.is_limited_in(topic).await {
            return Ok(());
        }
        self.check_first_topics(topic, messages.iter().map(|message| first_topic(message, topic)).collect())
            .await
    }

    /// Checks the response to a pull.
    #[magnetar_common::boxed]
    pub(crate) async fn check_pulled(&self, topic: &TopicName, payload: Bytes) -> Outcome {
        let messages = Vec::from_iter(Message::decode_all(payload)?.into_iter().map(|(_, message)| message));
        self.check_retried(topic, &messages).await
    }

    /// Checks the messages that a group would skip by committing `offset` in a retry topic.
    #[magnetar_common::boxed]
    pub(crate) async fn check_commit(&self, topic: &TopicName, group: &str, offset: u64) -> Outcome {
        let rocketmq = &self.rocketmq;
        if !self.is_limited_in(topic).await {
            return Ok(());
        }
        let from = match rocketmq.ask_for(topic, group, GroupWork::Offset { starts_young: false }).await {
            Err(failure) if failure.kind == Kind::NotFound => 0,
            reply => reply?.offset()?,
        };
        if offset <= from {
            return Ok(());
        }
        let names = rocketmq.ask(topic, Work::FirstTopics { from, until: offset }).await?.names()?;
        self.check_first_topics(topic, names.iter().map(|name| self.topic(name)).collect::<Outcome<_>>()?)
            .await
    }

    /// A message without a first topic counts as one of the retry topic itself, which such a client may not use.
    async fn check_first_topics(&self, retries: &TopicName, topics: BTreeSet<TopicName>) -> Outcome {
        let group = names::group_of_retries(retries).expect("only a retry topic limits its clients");
        for topic in topics {
            self.check_consumer(&topic, group).await?;
        }
        Ok(())
    }
}
