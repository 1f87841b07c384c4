//! A member of a share group on one partition. The group has the name of the routes' subscription.

use std::convert::Infallible;
use std::time::Duration;

use kacrab_protocol::generated::share_fetch_request::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ShareFetchRequestData,
};
use kacrab_protocol::generated::share_fetch_response::ShareFetchResponseData;
use kacrab_protocol::generated::share_group_heartbeat_request::ShareGroupHeartbeatRequestData;
use kacrab_protocol::generated::share_group_heartbeat_response::ShareGroupHeartbeatResponseData;
use magnetar_proto_kafka::{Api, id_of, text, uuid};
use tokio::sync::watch;

use super::plain::Partition;
use super::{Connection, GROUP_KEY, records, succeeded};
use crate::clients::Retry;
use crate::clients::route::{Received, SUBSCRIPTION};
use crate::world::sleep;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;

pub(crate) struct ShareMember<'a>(pub(crate) Partition<'a>);

impl ShareMember<'_> {
    fn new_id(&self) -> String {
        format!("member-{}", self.0.context.cluster.world.dice.seed())
    }

    /// Stays in the group without fetching, as a member does while its application is busy.
    pub(crate) async fn stay_busy(&self) -> Result<Infallible, Retry> {
        self.send_heartbeats(&self.new_id(), &watch::Sender::default()).await
    }

    /// Accepts every record that the member acquires.
    pub(crate) async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        self.settle_all(ACCEPT, received).await
    }

    /// Gives every record back, as a member does whose database is down.
    pub(crate) async fn fail_all(&self) -> Result<Infallible, Retry> {
        self.settle_all(RELEASE, &Received::default()).await
    }

    async fn settle_all(&self, settlement: i8, received: &Received) -> Result<Infallible, Retry> {
        let id = self.new_id();
        let assigned = watch::Sender::default();
        let fetch = async {
            let topic_id = *assigned.subscribe().wait_for(Option::is_some).await?;
            self.fetch(&id, topic_id.expect("the topic is assigned"), settlement, received).await
        };
        tokio::select! {
            biased;
            failure = self.send_heartbeats(&id, &assigned) => failure,
            failure = fetch => failure,
        }
    }

    /// Sets `assigned` to the id of the topic once the member has it.
    async fn send_heartbeats(
        &self,
        id: &str,
        assigned: &watch::Sender<Option<u128>>,
    ) -> Result<Infallible, Retry> {
        let mut coordinator = Connection::to_coordinator_of(self.0.context, SUBSCRIPTION, GROUP_KEY).await?;
        let mut request = ShareGroupHeartbeatRequestData {
            group_id: text(SUBSCRIPTION),
            member_id: text(id),
            member_epoch: 0,
            subscribed_topic_names: Some(vec![text(self.0.topic)]),
            ..Default::default()
        };
        loop {
            let write = ShareGroupHeartbeatRequestData::write;
            let read = ShareGroupHeartbeatResponseData::read;
            let response = coordinator.request(Api::ShareGroupHeartbeat, &request, write, read).await?;
            succeeded(response.error_code)?;
            request.member_epoch = response.member_epoch;
            if let Some(topic) =
                response.assignment.and_then(|mut assignment| assignment.topic_partitions.pop())
            {
                assigned.send_replace(Some(id_of(topic.topic_id)));
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    async fn fetch(
        &self,
        id: &str,
        topic_id: u128,
        settlement: i8,
        received: &Received,
    ) -> Result<Infallible, Retry> {
        let mut leader = self.0.to_leader().await?;
        let mut share_session_epoch = 0;
        let mut accepted = Vec::new();
        loop {
            let partition = FetchPartition {
                partition_index: self.0.number as i32,
                acknowledgement_batches: std::mem::take(&mut accepted),
                ..Default::default()
            };
            let request = ShareFetchRequestData {
                group_id: Some(text(SUBSCRIPTION)),
                member_id: Some(text(id)),
                share_session_epoch,
                max_wait_ms: 500,
                min_bytes: 1,
                max_bytes: 1 << 20,
                max_records: 100,
                batch_size: 100,
                topics: vec![FetchTopic {
                    topic_id: uuid(topic_id),
                    partitions: vec![partition],
                    ..Default::default()
                }],
                ..Default::default()
            };
            let write = ShareFetchRequestData::write;
            let response =
                leader.request(Api::ShareFetch, &request, write, ShareFetchResponseData::read).await?;
            succeeded(response.error_code)?;
            share_session_epoch += 1;
            for data in response.responses.into_iter().flat_map(|topic| topic.partitions) {
                succeeded(data.error_code)?;
                let fetched = records::parse(data.records.unwrap_or_default());
                let fetched = fetched.expect("a fetch must return only what was sent");
                for acquired in data.acquired_records {
                    let offsets = acquired.first_offset..=acquired.last_offset;
                    let messages = fetched.messages.iter().filter(|(offset, _)| offsets.contains(offset));
                    received
                        .send_modify(|numbers| numbers.extend(messages.map(|(_, message)| message.number)));
                    accepted.push(AcknowledgementBatch {
                        first_offset: acquired.first_offset,
                        last_offset: acquired.last_offset,
                        acknowledge_types: vec![settlement],
                        ..Default::default()
                    });
                }
            }
        }
    }
}
