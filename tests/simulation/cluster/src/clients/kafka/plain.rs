//! A producer, a reader and a group on one partition outside the plan. They record nothing, so their caller checks the
//! result.

use bytes::Bytes;
use kacrab_protocol::generated::end_txn_request::EndTxnRequestData;
use kacrab_protocol::generated::end_txn_response::EndTxnResponseData;
use kacrab_protocol::generated::fetch_request::{FetchPartition, FetchRequestData, FetchTopic};
use kacrab_protocol::generated::fetch_response::FetchResponseData;
use kacrab_protocol::generated::init_producer_id_request::InitProducerIdRequestData;
use kacrab_protocol::generated::init_producer_id_response::InitProducerIdResponseData;
use kacrab_protocol::generated::produce_request::{
    PartitionProduceData, ProduceRequestData, TopicProduceData,
};
use kacrab_protocol::generated::produce_response::{PartitionProduceResponse, ProduceResponseData};
use magnetar_proto_kafka::batch::Sequence;
use magnetar_proto_kafka::{Api, Code, Text, text};
use magnetar_test_history::Message;

use super::{Connection, Kind, TRANSACTION_KEY, only, records, succeeded};
use crate::clients::{Context, Retry};
use crate::content::Content;
use crate::dice::Dice;
use crate::plan::StepId;
use crate::world::sleep;

/// The versions of KIP-890, in which a partition joins a transaction with its first write.
const TRANSACTIONAL_PRODUCE: Kind = Kind { key: Api::Produce as i16, version: 12 };
const END_TRANSACTION: Kind = Kind { key: Api::EndTxn as i16, version: 5 };
const TRANSACTION_TIMEOUT_MS: i32 = 10_000;
const READ_COMMITTED: i8 = 1;
const GROUP: StepId = 0;

/// A message with its offset.
pub(crate) type Record = (i64, Message);

#[derive(Clone, Copy)]
pub(crate) struct Partition<'a> {
    pub(crate) context: &'a Context,
    pub(crate) topic: &'a str,
    pub(crate) number: u32,
}

/// The committed records of a partition, and the offset of its next record.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Log {
    pub(crate) records: Vec<Record>,
    pub(crate) end: i64,
}

/// A producer that sends each message at most once.
pub(crate) struct Producer<'a> {
    partition: Partition<'a>,
    dice: &'a Dice,
    next: Message,
    /// The records with a receipt, and with a confirmed commit if they belong to a transaction.
    pub(crate) stored: Vec<Record>,
}

impl Partition<'_> {
    pub(super) async fn to_leader(self) -> Result<Connection, Retry> {
        Connection::to_leader_of(self.context, self.topic, self.number, false).await
    }

    /// Repeats a step until it succeeds.
    async fn retrying<T, F: Future<Output = Result<T, Retry>>>(self, step: impl Fn() -> F) -> T {
        loop {
            match step().await {
                Ok(value) => return value,
                Err(retry) => retry.back_off(&self.context.cluster.world.dice).await,
            }
        }
    }

    pub(crate) async fn read(self) -> Log {
        self.retrying(|| self.read_once()).await
    }

    async fn read_once(self) -> Result<Log, Retry> {
        let mut leader = self.to_leader().await?;
        let mut log = Log::default();
        loop {
            let (fetched, high_watermark) = self.fetch(&mut leader, log.end).await?;
            log.records.extend(fetched.messages.into_iter().filter(|(offset, _)| *offset >= log.end));
            log.end = log.end.max(fetched.end);
            if log.end >= high_watermark {
                return Ok(log);
            }
        }
    }

    /// Returns some committed records from `offset` on, and the high watermark.
    pub(super) async fn fetch(
        self,
        leader: &mut Connection,
        offset: i64,
    ) -> Result<(records::Fetched, i64), Retry> {
        let partition = FetchPartition {
            partition: self.number as i32,
            fetch_offset: offset,
            partition_max_bytes: 1 << 20,
            ..Default::default()
        };
        let request = FetchRequestData {
            max_wait_ms: 500,
            min_bytes: 1,
            isolation_level: READ_COMMITTED,
            topics: vec![FetchTopic {
                topic: text(self.topic),
                partitions: vec![partition],
                ..Default::default()
            }],
            ..Default::default()
        };
        let response =
            leader.request(Api::Fetch, &request, FetchRequestData::write, FetchResponseData::read).await?;
        let data = only(only(response.responses)?.partitions)?;
        succeeded(data.error_code)?;
        let fetched =
            records::parse(data.records.unwrap_or_default()).expect("a fetch must return only what was sent");
        Ok((fetched, data.high_watermark))
    }

    /// Stores a batch, and returns its first offset.
    pub(super) async fn append(
        self,
        leader: &mut Connection,
        kind: Kind,
        transactional_id: Option<Text>,
        batch: Bytes,
    ) -> Result<i64, Retry> {
        let receipt = self.produce(leader, kind, transactional_id, batch).await?;
        succeeded(receipt.error_code)?;
        Ok(receipt.base_offset)
    }

    /// Stores a batch of one record. Returns its offset, or `None` if its sequence number is out of order.
    pub(crate) async fn append_idempotently(
        self,
        producer_id: i64,
        first: i32,
    ) -> Result<Option<i64>, Retry> {
        let content = Content { message: Message { producer: 0, number: 0 }, key: "key".into(), size: 10 };
        let sequence = Sequence { producer_id, epoch: 0, first };
        let batch =
            records::build(&[content], self.context.cluster.clients.unix_ms() as i64, false, Some(sequence));
        let receipt = self.produce(&mut self.to_leader().await?, Api::Produce.into(), None, batch).await?;
        if receipt.error_code == Code::OutOfOrderSequenceNumber.code() {
            return Ok(None);
        }
        succeeded(receipt.error_code).map(|()| Some(receipt.base_offset))
    }

    async fn produce(
        self,
        leader: &mut Connection,
        kind: Kind,
        transactional_id: Option<Text>,
        batch: Bytes,
    ) -> Result<PartitionProduceResponse, Retry> {
        let partition =
            PartitionProduceData { index: self.number as i32, records: Some(batch), ..Default::default() };
        let topic = TopicProduceData {
            name: text(self.topic),
            partition_data: vec![partition],
            ..Default::default()
        };
        let request = ProduceRequestData {
            transactional_id,
            acks: -1,
            timeout_ms: 20_000,
            topic_data: vec![topic],
            ..Default::default()
        };
        let response =
            leader.request(kind, &request, ProduceRequestData::write, ProduceResponseData::read).await?;
        only(only(response.responses)?.partition_responses)
    }

    pub(crate) async fn group_offset(self) -> Option<i64> {
        let fetch = || async {
            Connection::to_coordinator(self.context, GROUP)
                .await?
                .committed_offset(GROUP, self.topic, self.number)
                .await
        };
        self.retrying(fetch).await
    }

    /// Commits the group's offset once, and ignores the outcome.
    async fn commit_offset(self, offset: i64) {
        if let Ok(mut coordinator) = Connection::to_coordinator(self.context, GROUP).await {
            _ = coordinator.commit(GROUP, None, self.topic, self.number, offset).await;
        }
    }
}

impl<'a> Producer<'a> {
    pub(crate) fn new(partition: Partition<'a>, dice: &'a Dice, id: StepId) -> Self {
        Producer { partition, dice, next: Message { producer: id, number: 0 }, stored: Vec::new() }
    }

    /// Sends batches and transactions during the turbulence, and moves the group's offset behind some of them.
    pub(crate) async fn run(&mut self) {
        while self.partition.context.is_turbulent() {
            let sent = if self.dice.percent(50) { self.transact().await } else { self.send().await };
            if let Err(retry) = sent {
                retry.back_off(self.dice).await;
            }
            if let Some((offset, _)) = self.stored.last().filter(|_| self.dice.percent(30)) {
                self.partition.commit_offset(offset + 1).await;
            }
            sleep(self.dice.millis(0..=500)).await;
        }
    }

    /// Sends new batches until one has a receipt.
    pub(crate) async fn store_a_batch(&mut self) {
        while let Err(retry) = self.send().await {
            retry.back_off(self.dice).await;
        }
    }

    async fn send(&mut self) -> Result<(), Retry> {
        let stored = self.write(None).await?;
        self.stored.extend(stored);
        Ok(())
    }

    /// Writes a batch in a transaction, and commits or aborts it. A failure leaves the transaction open.
    async fn transact(&mut self) -> Result<(), Retry> {
        let name = format!("plain-{}", self.next.producer);
        let mut coordinator =
            Connection::to_coordinator_of(self.partition.context, &name, TRANSACTION_KEY).await?;
        let request = InitProducerIdRequestData {
            transactional_id: Some(text(&name)),
            transaction_timeout_ms: TRANSACTION_TIMEOUT_MS,
            ..Default::default()
        };
        let write = InitProducerIdRequestData::write;
        let read = InitProducerIdResponseData::read;
        let identity = coordinator.request(Api::InitProducerId, &request, write, read).await?;
        succeeded(identity.error_code)?;
        let sequence =
            Sequence { producer_id: identity.producer_id, epoch: identity.producer_epoch, first: 0 };
        let written = self.write(Some((text(&name), sequence))).await?;
        sleep(self.dice.millis(0..=500)).await;
        let request = EndTxnRequestData {
            transactional_id: text(&name),
            producer_id: identity.producer_id,
            producer_epoch: identity.producer_epoch,
            committed: self.dice.percent(60),
            ..Default::default()
        };
        let write = EndTxnRequestData::write;
        let read = EndTxnResponseData::read;
        succeeded(coordinator.request(END_TRANSACTION, &request, write, read).await?.error_code)?;
        self.stored.extend(written.into_iter().filter(|_| request.committed));
        Ok(())
    }

    /// Writes a batch of new messages, in the transaction with this id and sequence if there is one.
    async fn write(&mut self, transaction: Option<(Text, Sequence)>) -> Result<Vec<Record>, Retry> {
        let mut leader = self.partition.to_leader().await?;
        let contents = Vec::from_iter((0..self.dice.between(1..=5)).map(|_| {
            self.next.number += 1;
            Content { message: self.next, key: "key".into(), size: 1 + self.dice.index(300) }
        }));
        let (transactional_id, sequence) = transaction.unzip();
        let unix_ms = self.partition.context.cluster.clients.unix_ms() as i64;
        let batch = records::build(&contents, unix_ms, self.dice.percent(30), sequence);
        let (kind, batch): (Kind, Bytes) = match transactional_id {
            Some(_) => (TRANSACTIONAL_PRODUCE, records::transactional(batch)),
            None => (Api::Produce.into(), batch),
        };
        let base_offset = self.partition.append(&mut leader, kind, transactional_id, batch).await?;
        Ok((base_offset..).zip(contents.into_iter().map(|content| content.message)).collect())
    }
}
