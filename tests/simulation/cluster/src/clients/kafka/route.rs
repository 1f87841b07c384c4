//! Sends numbered messages through a partition in Kafka's protocol. A message counts as received once its group has
//! committed it.

use std::convert::Infallible;

use magnetar_proto_kafka::Api;
use magnetar_test_history::Message;

use super::plain::Partition;
use super::{Connection, records, succeeded};
use crate::clients::Retry;
use crate::clients::route::{Received, Route, back_off};
use crate::content::Content;
use crate::plan::StepId;

pub(crate) struct KafkaRoute<'a> {
    pub(crate) partition: Partition<'a>,
    /// The group of all commits, or `None` for a new group with each commit.
    pub(crate) group: Option<StepId>,
}

pub(crate) struct Producer(Connection);

/// The first of the new groups, which is above those that routes keep.
const FIRST_NEW_GROUP: StepId = 100;

impl KafkaRoute<'_> {
    /// Makes the route's group a reader of the partition.
    pub(crate) async fn commit_start(&self) {
        while let Err(retry) = self.commit(&mut None, self.group.unwrap_or(FIRST_NEW_GROUP), 0).await {
            back_off(retry, &self.partition.context.cluster.world.dice).await;
        }
    }

    /// Commits an offset and reads it back. The second request writes nothing by itself.
    async fn commit(&self, kept: &mut Option<Connection>, group: StepId, offset: i64) -> Result<(), Retry> {
        let Partition { context, topic, number } = self.partition;
        let mut coordinator = match kept.take() {
            Some(coordinator) => coordinator,
            None => Connection::to_coordinator(context, group).await?,
        };
        succeeded(coordinator.commit(group, None, topic, number, offset).await?)?;
        let committed = coordinator.committed_offset(group, topic, number).await?;
        assert!(committed.is_some(), "a group must find the offset that it has committed");
        *kept = self.group.map(|_| coordinator);
        Ok(())
    }
}

impl Route for KafkaRoute<'_> {
    type Producer = Producer;

    async fn connect(&self) -> Result<Producer, Retry> {
        self.partition.to_leader().await.map(Producer)
    }

    async fn send(&self, Producer(leader): &mut Producer, number: u64) -> Result<(), Retry> {
        let content = Content { message: Message { producer: 0, number }, key: "key".into(), size: 10 };
        let unix_ms = self.partition.context.cluster.clients.unix_ms() as i64;
        let batch = records::build(&[content], unix_ms, false, None);
        self.partition.append(leader, Api::Produce.into(), None, batch).await.map(drop)
    }

    async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        let mut leader = self.partition.to_leader().await?;
        let mut kept_coordinator = None;
        let mut offset = 0;
        loop {
            let (fetched, _) = self.partition.fetch(&mut leader, offset).await?;
            if fetched.end <= offset {
                continue;
            }
            offset = fetched.end;
            let group = self.group.unwrap_or(FIRST_NEW_GROUP + offset as StepId);
            while let Err(retry) = self.commit(&mut kept_coordinator, group, offset).await {
                back_off(retry, &self.partition.context.cluster.world.dice).await;
            }
            let numbers = fetched.messages.iter().map(|(_, message)| message.number);
            received.send_modify(|received| received.extend(numbers));
        }
    }
}
