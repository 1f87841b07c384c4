//! A Kafka consumer with an assigned partition. It can commit offsets and resume from them.

use bytes::{Buf, Bytes};
use kacrab_protocol::generated::fetch_request::{FetchPartition, FetchRequestData, FetchTopic};
use kacrab_protocol::generated::fetch_response::FetchResponseData;
use kacrab_protocol::generated::offset_fetch_request::{OffsetFetchRequestData, OffsetFetchRequestTopic};
use kacrab_protocol::generated::offset_fetch_response::OffsetFetchResponseData;
use magnetar_proto::kafka::{Api, Code, batch, record, text};

use super::{Connection, group_name, only, succeeded};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::history::{Event, Message, Position, Rule, Session};
use crate::plan::{StepId, TopicId};
use crate::world::now;

/// The bytes of a record batch up to the end of its length field.
const LENGTH_END: usize = 12;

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

    fn register(&self) -> String {
        format!("the offset of {} on partition {}", group_name(self.step), self.partition)
    }

    async fn run_connection(&self, offset: &mut i64) -> Result<(), Retry> {
        let session =
            Session { reader: self.step, topic: self.topic, partition: self.partition, opened: now() };
        let mut coordinator = if self.commits {
            Some(Connection::to_coordinator(self.context, self.step).await?)
        } else {
            None
        };
        if let Some(coordinator) = &mut coordinator {
            *offset = self.committed_offset(coordinator).await?.unwrap_or(0);
        }
        let mut leader = Connection::to_leader(self.context, &self.topic_name(), self.partition).await?;
        loop {
            let is_draining = self.context.is_draining();
            let before = *offset;
            let end = self.fetch(&mut leader, session, offset).await?;
            if let Some(coordinator) = &mut coordinator
                && *offset > before
                && self.dice.percent(30)
            {
                self.commit(coordinator, *offset).await?;
            }
            if is_draining && *offset >= end {
                return Ok(());
            }
            if !is_draining && self.dice.percent(3) {
                return Err(Retry("the consumer restarts".into()));
            }
        }
    }

    /// Fetches once, moves `offset` past the records, and returns the high watermark.
    async fn fetch(&self, leader: &mut Connection, session: Session, offset: &mut i64) -> Result<i64, Retry> {
        let partition = FetchPartition {
            partition: self.partition as i32,
            fetch_offset: *offset,
            partition_max_bytes: self.dice.pick(&[1, 2_000, 1 << 20]),
            ..Default::default()
        };
        let topic =
            FetchTopic { topic: text(self.topic_name()), partitions: vec![partition], ..Default::default() };
        let request =
            FetchRequestData { max_wait_ms: 500, min_bytes: 1, topics: vec![topic], ..Default::default() };
        let response =
            leader.request(Api::Fetch, &request, FetchRequestData::write, FetchResponseData::read).await?;
        let partition = only(only(response.responses)?.partitions)?;
        if partition.error_code == Code::OffsetOutOfRange.code() {
            self.context
                .history
                .record(Event::Note(format!("{session:?} is out of range at offset {offset}")));
            *offset = 0;
            return Ok(i64::MAX);
        }
        succeeded(partition.error_code)?;
        let history = &self.context.history;
        let Some(records) = parse(partition.records.unwrap_or_default()) else {
            let details = format!("{session:?} fetched records at offset {offset} that no producer sent");
            history.wrong(Rule::NothingInvented, details);
            return Err(Retry("a batch is corrupt".into()));
        };
        // The first batch can begin before the requested offset.
        let first = *offset;
        for (record_offset, message) in
            records.into_iter().filter(|(record_offset, _)| *record_offset >= first)
        {
            let position = Position::Offset(record_offset);
            history.record(Event::Delivered { session, message, position, entry_key: String::new() });
            history.record(Event::Acked { session, message });
            *offset = record_offset + 1;
        }
        Ok(partition.high_watermark)
    }

    async fn committed_offset(&self, coordinator: &mut Connection) -> Result<Option<i64>, Retry> {
        let topic = OffsetFetchRequestTopic {
            name: text(self.topic_name()),
            partition_indexes: vec![self.partition as i32],
            ..Default::default()
        };
        let request = OffsetFetchRequestData {
            group_id: text(group_name(self.step)),
            topics: Some(vec![topic]),
            ..Default::default()
        };
        let (write, read) = (OffsetFetchRequestData::write, OffsetFetchResponseData::read);
        let response = coordinator.request(Api::OffsetFetch, &request, write, read).await?;
        succeeded(response.error_code)?;
        let partition = only(only(response.topics)?.partitions)?;
        succeeded(partition.error_code)?;
        let value = Some(partition.committed_offset).filter(|offset| *offset >= 0);
        self.context.history.record(Event::Read { register: self.register(), value });
        Ok(value)
    }

    async fn commit(&self, coordinator: &mut Connection, offset: i64) -> Result<(), Retry> {
        let response = coordinator.commit(self.step, None, &self.topic_name(), self.partition, offset).await;
        let outcome = response.and_then(succeeded);
        let event = Event::Wrote { register: self.register(), value: offset, is_confirmed: outcome.is_ok() };
        self.context.history.record(event);
        outcome
    }
}

/// Returns the offsets and messages of a fetch, or `None` if it holds anything that no producer could have made.
fn parse(mut batches: Bytes) -> Option<Vec<(i64, Message)>> {
    let mut messages = Vec::new();
    while !batches.is_empty() {
        let mut head = batches.get(..LENGTH_END)?;
        let base_offset = head.get_i64();
        let length = LENGTH_END + head.get_u32() as usize;
        let bytes = (length <= batches.len()).then(|| batches.split_to(length))?;
        let header = batch::verify_checksum(&bytes).ok()?;
        for record in record::read(&header, bytes.slice(batch::HEADER_BYTES..)) {
            let record = record.ok()?;
            let message = Message::parse(str::from_utf8(&record.key?).ok()?, &record.value?)?;
            messages.push((base_offset + i64::from(record.offset_delta), message));
        }
    }
    Some(messages)
}
