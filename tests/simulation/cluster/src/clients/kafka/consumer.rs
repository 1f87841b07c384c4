//! A Kafka consumer with an assigned partition. It can commit offsets and resume from them.

use kacrab_protocol::generated::fetch_request::{FetchPartition, FetchRequestData, FetchTopic};
use kacrab_protocol::generated::fetch_response::FetchResponseData;
use kacrab_protocol::generated::list_offsets_request::{
    ListOffsetsPartition, ListOffsetsRequestData, ListOffsetsTopic,
};
use kacrab_protocol::generated::list_offsets_response::ListOffsetsResponseData;
use magnetar_proto_kafka::{Api, Code, text};
use magnetar_test_history::{Change, Event, Outcome, Position, Register, Rule, Scope, Session};

use super::{Connection, group_name, only, records, succeeded};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{CompactionPlan, StepId, TopicId};
use crate::world::now;

/// The timestamp with which ListOffsets asks for the first offset.
const EARLIEST: i64 = -2;

pub(crate) struct Fetcher<'a> {
    pub(crate) context: &'a Context,
    pub(crate) dice: &'a Dice,
    pub(crate) step: StepId,
    pub(crate) topic: TopicId,
    pub(crate) partition: u32,
    pub(crate) commits: bool,
}

impl Fetcher<'_> {
    /// Returns when the consumer has reached the end of the partition after all messages were stored.
    pub(crate) async fn run(&self) {
        let mut offset = 0;
        while let Err(retry) = self.run_connection(&mut offset).await {
            retry.back_off(self.dice).await;
        }
    }

    fn topic_name(&self) -> String {
        self.context.plan.topics[self.topic].path()
    }

    fn register(&self) -> Register {
        let name = format!("the offset of {} on partition {}", group_name(self.step), self.partition);
        Register { name, topic: self.topic, scope: Scope::Partition }
    }

    async fn run_connection(&self, offset: &mut i64) -> Result<(), Retry> {
        let session = self.context.history.session(self.step, self.partition);
        let mut coordinator = if self.commits {
            Some(Connection::to_coordinator(self.context, self.step).await?)
        } else {
            None
        };
        if let Some(coordinator) = &mut coordinator {
            *offset = self.committed_offset(coordinator).await?.unwrap_or(0);
        }
        let mut leader = Connection::to_leader(self.context, self.topic, self.partition).await?;
        let mut known_bounds = None;
        loop {
            let is_draining = self.context.is_draining();
            let before = *offset;
            let Some(bounds @ (start, end)) = self.fetch(&mut leader, session, offset).await? else {
                continue;
            };
            if known_bounds.replace(bounds) != Some(bounds) {
                self.context.history.record(Event::Bounds { session, start, end });
            }
            if let Some(coordinator) = coordinator.as_mut().filter(|_| *offset > before) {
                // A tool that monitors the group's lag reads its offsets too.
                if self.dice.percent(30) {
                    self.committed_offset(coordinator).await?;
                }
                if self.dice.percent(40) {
                    self.commit(coordinator, *offset).await?;
                }
            }
            if is_draining && *offset >= end {
                return Ok(());
            }
            if self.context.is_turbulent() && self.dice.percent(3) {
                // The result of this search by time is not checked.
                self.list_offset(&mut leader, self.context.cluster.clients.unix_ms() as i64 - 3_000).await?;
                return Err(Retry("the consumer restarts".into()));
            }
        }
    }

    /// Fetches once, and moves `offset` past the records. Returns the log start offset and the high watermark, unless
    /// `offset` was out of range.
    async fn fetch(
        &self,
        leader: &mut Connection,
        session: Session,
        offset: &mut i64,
    ) -> Result<Option<(i64, i64)>, Retry> {
        let has_transactions = self.context.plan.has_transactions(self.topic);
        let partition = FetchPartition {
            partition: self.partition as i32,
            fetch_offset: *offset,
            partition_max_bytes: self.dice.pick(&[1, 2_000, 1 << 20]),
            ..Default::default()
        };
        let topic =
            FetchTopic { topic: text(self.topic_name()), partitions: vec![partition], ..Default::default() };
        let request = FetchRequestData {
            max_wait_ms: 500,
            min_bytes: 1,
            isolation_level: has_transactions.into(),
            topics: vec![topic],
            ..Default::default()
        };
        let response =
            leader.request(Api::Fetch, &request, FetchRequestData::write, FetchResponseData::read).await?;
        let partition = only(only(response.responses)?.partitions)?;
        if partition.error_code == Code::OffsetOutOfRange.code() {
            self.context.history.note(format!("{session:?} is out of range at offset {offset}"));
            *offset = self.list_offset(leader, EARLIEST).await?;
            return Ok(None);
        }
        succeeded(partition.error_code)?;
        let history = &self.context.history;
        let Some(fetched) = records::parse(partition.records.unwrap_or_default()) else {
            let details = format!("{session:?} fetched records at offset {offset} that no producer sent");
            history.wrong(Rule::NothingInvented, details);
            return Err(Retry("a batch is corrupt".into()));
        };
        // A client that advances only past the records that it gets, as kafka-go does, would never reach the end.
        let is_compacted =
            matches!(self.context.plan.topics[self.topic].compaction, CompactionPlan::Kafka { .. });
        let last = fetched.messages.last().map(|(last, _)| *last);
        if is_compacted
            && !has_transactions
            && fetched.end > *offset
            && fetched.end == partition.high_watermark
            && last != Some(fetched.end - 1)
        {
            history.wrong(
                Rule::ProtocolIsFollowed,
                format!("{session:?} found no record at the last offset {}", fetched.end - 1),
            );
        }
        // The first batch can begin before the requested offset.
        for (record_offset, message) in fetched.messages.into_iter().filter(|(found, _)| found >= offset) {
            history.read(session, message, Position::Offset(record_offset));
        }
        *offset = fetched.end.max(*offset);
        Ok(Some((partition.log_start_offset, partition.high_watermark)))
    }

    async fn list_offset(&self, leader: &mut Connection, timestamp: i64) -> Result<i64, Retry> {
        let partition =
            ListOffsetsPartition { partition_index: self.partition as i32, timestamp, ..Default::default() };
        let topic = ListOffsetsTopic {
            name: text(self.topic_name()),
            partitions: vec![partition],
            ..Default::default()
        };
        let request = ListOffsetsRequestData { replica_id: -1, topics: vec![topic], ..Default::default() };
        let write = ListOffsetsRequestData::write;
        let read = ListOffsetsResponseData::read;
        let partition =
            only(only(leader.request(Api::ListOffsets, &request, write, read).await?.topics)?.partitions)?;
        succeeded(partition.error_code)?;
        Ok(partition.offset)
    }

    async fn committed_offset(&self, coordinator: &mut Connection) -> Result<Option<i64>, Retry> {
        let began = now();
        let value = coordinator.committed_offset(self.step, &self.topic_name(), self.partition).await?;
        self.context.history.record(Event::Read { register: self.register(), value, began });
        Ok(value)
    }

    async fn commit(&self, coordinator: &mut Connection, offset: i64) -> Result<(), Retry> {
        let history = &self.context.history;
        let began = now();
        let request = history.request(Change::Write { register: self.register(), value: offset });
        succeeded(coordinator.commit(self.step, None, &self.topic_name(), self.partition, offset).await?)?;
        history.answer(request, Outcome::Applied);
        history.record(Event::Registered { reader: self.step, began });
        Ok(())
    }
}
