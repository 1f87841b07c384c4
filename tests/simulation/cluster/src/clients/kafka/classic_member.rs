//! A member of a classic consumer group. It joins, sends heartbeats, commits, and sometimes vanishes.

use std::time::Duration;

use bytes::Bytes;
use kacrab_protocol::generated::heartbeat_request::HeartbeatRequestData;
use kacrab_protocol::generated::heartbeat_response::HeartbeatResponseData;
use kacrab_protocol::generated::join_group_request::{JoinGroupRequestData, JoinGroupRequestProtocol};
use kacrab_protocol::generated::join_group_response::JoinGroupResponseData;
use kacrab_protocol::generated::sync_group_request::{SyncGroupRequestAssignment, SyncGroupRequestData};
use kacrab_protocol::generated::sync_group_response::SyncGroupResponseData;
use magnetar_proto_kafka::{Api, Code, Text, text};
use magnetar_test_history::Event;

use super::{Connection, group_name, succeeded};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{StepId, TopicId};
use crate::world::{now, sleep};

const SESSION_TIMEOUT_MS: i32 = 6_000;
const REBALANCE_TIMEOUT_MS: i32 = 10_000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the member has an assignment and a confirmed commit after all messages were stored.
pub(crate) async fn take_part(context: &Context, dice: &Dice, group: StepId, topic: TopicId) {
    let mut member = Member { context, dice, group, topic, id: Text::default(), generation: None };
    while let Err(retry) = member.run_connection().await {
        retry.back_off(dice).await;
    }
}

struct Member<'a> {
    context: &'a Context,
    dice: &'a Dice,
    group: StepId,
    topic: TopicId,
    id: Text,
    /// The generation of the member's assignment. A member keeps it when it only loses its connection.
    generation: Option<i32>,
}

impl Member<'_> {
    async fn run_connection(&mut self) -> Result<(), Retry> {
        let mut coordinator = Connection::to_coordinator(self.context, self.group).await?;
        loop {
            let generation = match self.generation {
                Some(generation) => generation,
                None => self.join(&mut coordinator).await?,
            };
            self.generation = Some(generation);
            let is_draining = self.context.is_draining();
            // A long pause outlasts the session, so the commit after it comes from an old generation.
            let is_stalled = self.context.is_turbulent() && self.dice.percent(3);
            sleep(HEARTBEAT_INTERVAL * if is_stalled { 20 } else { 1 }).await;

            let sent = now();
            let topic = self.context.plan.topics[self.topic].path();
            let member = Some((generation, self.id.clone()));
            let error_code = coordinator.commit(self.group, member, &topic, 0, 0).await?;
            self.handle_error(error_code)?;
            self.context.history.record(Event::MemberCommitted { group: self.group, generation, sent });
            if is_draining {
                return Ok(());
            }
            self.heartbeat(&mut coordinator, generation).await?;
        }
    }

    fn handle_error(&mut self, error_code: i16) -> Result<(), Retry> {
        let must_rejoin = [Code::UnknownMemberId, Code::IllegalGeneration, Code::RebalanceInProgress];
        if must_rejoin.iter().any(|code| code.code() == error_code) {
            self.generation = None;
        }
        if error_code == Code::UnknownMemberId.code() {
            self.id = Text::default();
        }
        succeeded(error_code)
    }

    async fn heartbeat(&mut self, coordinator: &mut Connection, generation_id: i32) -> Result<(), Retry> {
        let request = HeartbeatRequestData {
            group_id: text(group_name(self.group)),
            generation_id,
            member_id: self.id.clone(),
            ..Default::default()
        };
        let write = HeartbeatRequestData::write;
        let read = HeartbeatResponseData::read;
        let response = coordinator.request(Api::Heartbeat, &request, write, read).await?;
        self.handle_error(response.error_code)
    }

    /// Joins the group and returns the generation. As the leader, it gives each member the list of all members.
    async fn join(&mut self, coordinator: &mut Connection) -> Result<i32, Retry> {
        let request = JoinGroupRequestData {
            group_id: text(group_name(self.group)),
            session_timeout_ms: SESSION_TIMEOUT_MS,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            member_id: self.id.clone(),
            protocol_type: text("simulation"),
            protocols: vec![JoinGroupRequestProtocol { name: text("roster"), ..Default::default() }],
            ..Default::default()
        };
        let write = JoinGroupRequestData::write;
        let read = JoinGroupResponseData::read;
        let joined = coordinator.request(Api::JoinGroup, &request, write, read).await?;
        self.handle_error(joined.error_code)?;
        self.id = joined.member_id;

        let ids: Vec<&str> = joined.members.iter().map(|member| member.member_id.as_str()).collect();
        let roster = Bytes::from(ids.join(" "));
        let assign = |id: &&str| SyncGroupRequestAssignment {
            member_id: text(*id),
            assignment: roster.clone(),
            ..Default::default()
        };
        let generation = joined.generation_id;
        let request = SyncGroupRequestData {
            group_id: text(group_name(self.group)),
            generation_id: generation,
            member_id: self.id.clone(),
            assignments: ids.iter().map(assign).collect(),
            ..Default::default()
        };
        let write = SyncGroupRequestData::write;
        let read = SyncGroupResponseData::read;
        let synced = coordinator.request(Api::SyncGroup, &request, write, read).await?;
        self.handle_error(synced.error_code)?;
        let roster = String::from_utf8_lossy(&synced.assignment).into_owned();
        let member = self.id.to_string();
        self.context.history.record(Event::Assigned { group: self.group, generation, member, roster });
        Ok(generation)
    }
}
