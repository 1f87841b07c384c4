//! A transactional Kafka producer that writes to several partitions, and commits an offset, in each transaction.
//!
//! The offset is the transaction's number in the history. After an unknown outcome, it shows whether the transaction
//! has committed, and the checks then require the same outcome for its messages.

use futures::future::join_all;
use kacrab_protocol::generated::add_offsets_to_txn_request::AddOffsetsToTxnRequestData;
use kacrab_protocol::generated::add_offsets_to_txn_response::AddOffsetsToTxnResponseData;
use kacrab_protocol::generated::add_partitions_to_txn_request::{
    AddPartitionsToTxnRequestData, AddPartitionsToTxnTopic,
};
use kacrab_protocol::generated::add_partitions_to_txn_response::AddPartitionsToTxnResponseData;
use kacrab_protocol::generated::end_txn_request::EndTxnRequestData;
use kacrab_protocol::generated::end_txn_response::EndTxnResponseData;
use kacrab_protocol::generated::init_producer_id_request::InitProducerIdRequestData;
use kacrab_protocol::generated::init_producer_id_response::InitProducerIdResponseData;
use kacrab_protocol::generated::offset_fetch_request::{OffsetFetchRequestData, OffsetFetchRequestTopic};
use kacrab_protocol::generated::offset_fetch_response::OffsetFetchResponseData;
use kacrab_protocol::generated::produce_request::{
    PartitionProduceData, ProduceRequestData, TopicProduceData,
};
use kacrab_protocol::generated::produce_response::ProduceResponseData;
use kacrab_protocol::generated::txn_offset_commit_request::{
    TxnOffsetCommitRequestData, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kacrab_protocol::generated::txn_offset_commit_response::TxnOffsetCommitResponseData;
use magnetar_proto_kafka::batch::Sequence;
use magnetar_proto_kafka::{Api, Code, Text, text};
use magnetar_test_history::{Event, Position, Rule, Transaction};

use super::{Connection, GROUP_KEY, Kind, Read, TRANSACTION_KEY, Write, group_name, only, records};
use crate::clients::application::Application;
use crate::clients::transactions::{Ending, dawdle};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{ProducerClient, ProducerPlan, StepId, TransactorPlan};
use crate::world::sleep;

/// The errors after which the producer initializes itself again, which aborts its transaction.
const FATAL: [Code; 6] = [
    Code::InvalidProducerEpoch,
    Code::ProducerFenced,
    Code::InvalidTxnState,
    Code::InvalidProducerIdMapping,
    Code::OutOfOrderSequenceNumber,
    Code::UnknownProducerId,
];

/// The version of OffsetFetch that can wait for open transactions.
const STABLE_OFFSET_FETCH: Kind = Kind { key: Api::OffsetFetch as i16, version: 7 };

/// The reason why a producer gives up its epoch.
struct Fatal;

/// Returns when all messages are sent, and a transaction has committed on the healed cluster.
pub(crate) async fn run(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &TransactorPlan,
    has_epoch_per_transaction: bool,
) {
    let link = |peer| Link { context, dice, peer, connection: None, retries: 0 };
    let id = format!("transactor-{step}");
    let writers = plan.producers_of(step).map(|(id, plan)| Writer {
        plan,
        application: Application::new(context, dice, id, plan),
        leader: link(Peer::Leader(plan)),
        next_sequence: 0,
    });
    let mut transactor = Transactor {
        context,
        dice,
        step,
        plan,
        writers: writers.collect(),
        identity: Identity { id: text(&id), producer_id: -1, epoch: -1, has_epoch_per_transaction },
        coordinator: link(Peer::Coordinator(id, TRANSACTION_KEY)),
        group: link(Peer::Coordinator(group_name(step), GROUP_KEY)),
        last_commit: None,
        unknown: None,
    };
    loop {
        while transactor.run_epoch().await.is_err() {
            sleep(dice.millis(1..=2_000)).await;
        }
        let rounds =
            Vec::from_iter(transactor.writers.iter_mut().map(|writer| writer.application.next_round()));
        if join_all(rounds).await.contains(&false) {
            return;
        }
    }
}

enum Peer<'a> {
    Leader(&'a ProducerPlan),
    Coordinator(String, i8),
}

/// A connection to a leader or a coordinator, which is opened again after each failure.
struct Link<'a> {
    context: &'a Context,
    dice: &'a Dice,
    peer: Peer<'a>,
    connection: Option<Connection>,
    /// The number of failed attempts of the last request.
    retries: u32,
}

impl Link<'_> {
    /// Repeats a request until it succeeds or has a fatal error. `code` finds the error code in a response.
    async fn request<T, R>(
        &mut self,
        kind: Kind,
        request: &T,
        (write, read): (Write<T>, Read<R>),
        code: fn(&R) -> i16,
    ) -> Result<R, Fatal> {
        self.retries = 0;
        loop {
            let attempt = async {
                let mut connection = match (self.connection.take(), &self.peer) {
                    (Some(connection), _) => connection,
                    (None, Peer::Leader(plan)) => {
                        Connection::to_leader(self.context, plan.topic, plan.partition).await?
                    }
                    (None, Peer::Coordinator(key, key_type)) => {
                        Connection::to_coordinator_of(self.context, key, *key_type).await?
                    }
                };
                let response = connection.request(kind, request, write, read).await?;
                match code(&response) {
                    _ if self.context.is_turbulent() && self.dice.percent(3) => {
                        Err(Retry("the response is lost".into()))
                    }
                    0 => Ok(Ok((connection, response))),
                    code if FATAL.map(|fatal| fatal.code()).contains(&code) => Ok(Err(code)),
                    code => Err(Retry(format!("Kafka error code {code} for request type {}", kind.key))),
                }
            };
            match attempt.await {
                Ok(Ok((connection, response))) => {
                    self.connection = Some(connection);
                    return Ok(response);
                }
                Ok(Err(code)) => {
                    tracing::debug!(
                        "a transactor got the fatal error code {code} for request type {}",
                        kind.key
                    );
                    return Err(Fatal);
                }
                Err(retry) => retry.back_off(self.dice).await,
            }
            self.retries += 1;
        }
    }
}

struct Identity {
    id: Text,
    producer_id: i64,
    epoch: i16,
    has_epoch_per_transaction: bool,
}

impl Identity {
    /// Returns the request type in its version for the original protocol, or in that for KIP-890.
    fn kind(&self, key: i16, [original, newer]: [i16; 2]) -> Kind {
        Kind { key, version: if self.has_epoch_per_transaction { newer } else { original } }
    }
}

struct Writer<'a> {
    plan: &'a ProducerPlan,
    application: Application<'a>,
    leader: Link<'a>,
    next_sequence: i32,
}

impl Writer<'_> {
    async fn write(&mut self, identity: &Identity, transaction: Transaction) -> Result<(), Fatal> {
        let context = self.leader.context;
        self.application.transaction = Some(transaction);
        let keys = self.application.burst();
        let contents = Vec::from_iter(keys.iter().map(|key| self.application.create(key, true, None)));
        let sequence =
            Sequence { producer_id: identity.producer_id, epoch: identity.epoch, first: self.next_sequence };
        self.next_sequence += contents.len() as i32;
        let is_compressed = matches!(self.plan.client, ProducerClient::Kafka { is_compressed: true, .. });
        let batch = records::build(
            &contents,
            context.cluster.clients.unix_ms() as i64,
            is_compressed,
            Some(sequence),
        );
        let partition = PartitionProduceData {
            index: self.plan.partition as i32,
            records: Some(records::transactional(batch)),
            ..Default::default()
        };
        let topic = TopicProduceData {
            name: text(context.plan.topics[self.plan.topic].path()),
            partition_data: vec![partition],
            ..Default::default()
        };
        let request = ProduceRequestData {
            transactional_id: Some(identity.id.clone()),
            acks: -1,
            timeout_ms: 20_000,
            topic_data: vec![topic],
            ..Default::default()
        };
        let kind = identity.kind(Api::Produce as i16, [5, 12]);
        let code = |response: &ProduceResponseData| response.responses[0].partition_responses[0].error_code;
        let response = self
            .leader
            .request(kind, &request, (ProduceRequestData::write, ProduceResponseData::read), code)
            .await?;
        for (content, offset) in
            contents.into_iter().zip(response.responses[0].partition_responses[0].base_offset..)
        {
            let position = Some(Position::Offset(offset));
            context.history.record(Event::Stored {
                message: content.message,
                partition: self.plan.partition,
                position,
            });
        }
        Ok(())
    }
}

struct Transactor<'a> {
    context: &'a Context,
    dice: &'a Dice,
    step: StepId,
    plan: &'a TransactorPlan,
    writers: Vec<Writer<'a>>,
    identity: Identity,
    coordinator: Link<'a>,
    group: Link<'a>,
    last_commit: Option<Transaction>,
    /// The transaction whose commit has failed with an error that does not tell its outcome.
    unknown: Option<Transaction>,
}

impl Transactor<'_> {
    /// Initializes the producer, and runs transactions until the messages of this round are sent.
    async fn run_epoch(&mut self) -> Result<(), Fatal> {
        let request = InitProducerIdRequestData {
            transactional_id: Some(self.identity.id.clone()),
            transaction_timeout_ms: self.plan.transactions.timeout.as_millis() as i32,
            ..Default::default()
        };
        let codec: (Write<_>, Read<_>) = (InitProducerIdRequestData::write, InitProducerIdResponseData::read);
        let response = self
            .coordinator
            .request(Api::InitProducerId.into(), &request, codec, |response| response.error_code)
            .await?;
        self.adopt(response.producer_id, response.producer_epoch);
        loop {
            self.check_offset().await?;
            if self.transact().await? && self.writers.iter().all(|writer| writer.application.is_finished()) {
                return self.check_offset().await;
            }
        }
    }

    fn adopt(&mut self, producer_id: i64, epoch: i16) {
        self.identity.producer_id = producer_id;
        self.identity.epoch = epoch;
        for writer in &mut self.writers {
            writer.next_sequence = 0;
        }
    }

    /// Returns the partition whose offset the transactions commit, unless its deletion may remove that offset.
    fn offset_partition(&self) -> Option<(Text, i32)> {
        let plan = &self.context.plan;
        let producer = &self.plan.producers[0];
        (!plan.is_recreated(producer.topic))
            .then(|| (text(plan.topics[producer.topic].path()), producer.partition as i32))
    }

    /// Runs one transaction, and returns whether it has committed.
    async fn transact(&mut self) -> Result<bool, Fatal> {
        let transaction = self.context.history.new_transaction();
        if !self.identity.has_epoch_per_transaction {
            self.add_participants().await?;
        }
        for _ in 0..self.dice.between(1..=2) {
            let writes = Vec::from_iter(
                self.writers.iter_mut().map(|writer| writer.write(&self.identity, transaction)),
            );
            join_all(writes).await.into_iter().collect::<Result<(), _>>()?;
            dawdle(self.context, self.dice).await;
        }
        self.send_offset(transaction).await?;
        let is_committed = match self.plan.transactions.ending(self.context, self.dice) {
            Ending::Abandon => {
                sleep(self.dice.millis(0..=2 * self.plan.transactions.timeout.as_millis() as u64)).await;
                return Err(Fatal);
            }
            ending => ending == Ending::Commit,
        };
        if is_committed {
            self.context.history.record(Event::Committing { transaction });
            self.unknown = Some(transaction);
        }
        let Identity { id, producer_id, epoch, .. } = &self.identity;
        let request = EndTxnRequestData {
            transactional_id: id.clone(),
            producer_id: *producer_id,
            producer_epoch: *epoch,
            committed: is_committed,
            ..Default::default()
        };
        let kind = self.identity.kind(Api::EndTxn as i16, [1, 5]);
        let codec: (Write<_>, Read<_>) = (EndTxnRequestData::write, EndTxnResponseData::read);
        let response =
            self.coordinator.request(kind, &request, codec, |response| response.error_code).await?;
        self.ended(transaction, is_committed);
        if self.identity.has_epoch_per_transaction {
            self.adopt(response.producer_id, response.producer_epoch);
        }
        Ok(is_committed)
    }

    fn ended(&mut self, transaction: Transaction, is_committed: bool) {
        self.context.history.record(Event::Ended { transaction, is_committed });
        self.unknown = None;
        self.last_commit = is_committed.then_some(transaction).or(self.last_commit);
    }

    async fn add_participants(&mut self) -> Result<(), Fatal> {
        let Identity { ref id, producer_id, epoch, .. } = self.identity;
        for producer in &self.plan.producers {
            let name = text(self.context.plan.topics[producer.topic].path());
            let request = AddPartitionsToTxnRequestData {
                v3_and_below_transactional_id: id.clone(),
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: epoch,
                v3_and_below_topics: vec![AddPartitionsToTxnTopic {
                    name,
                    partitions: vec![producer.partition as i32],
                    ..Default::default()
                }],
                ..Default::default()
            };
            let kind = Kind { key: Api::AddPartitionsToTxn as i16, version: 0 };
            let code = |response: &AddPartitionsToTxnResponseData| {
                response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
            };
            self.coordinator
                .request(
                    kind,
                    &request,
                    (AddPartitionsToTxnRequestData::write, AddPartitionsToTxnResponseData::read),
                    code,
                )
                .await?;
        }
        let request = AddOffsetsToTxnRequestData {
            transactional_id: id.clone(),
            producer_id,
            producer_epoch: epoch,
            group_id: text(group_name(self.step)),
            ..Default::default()
        };
        let kind = Kind { key: Api::AddOffsetsToTxn as i16, version: 0 };
        let codec: (Write<_>, Read<_>) =
            (AddOffsetsToTxnRequestData::write, AddOffsetsToTxnResponseData::read);
        self.coordinator.request(kind, &request, codec, |response| response.error_code).await.map(drop)
    }

    async fn send_offset(&mut self, transaction: Transaction) -> Result<(), Fatal> {
        let Some((name, partition_index)) = self.offset_partition() else { return Ok(()) };
        let partition = TxnOffsetCommitRequestPartition {
            partition_index,
            committed_offset: transaction as i64,
            ..Default::default()
        };
        let request = TxnOffsetCommitRequestData {
            transactional_id: self.identity.id.clone(),
            group_id: text(group_name(self.step)),
            producer_id: self.identity.producer_id,
            producer_epoch: self.identity.epoch,
            topics: vec![TxnOffsetCommitRequestTopic {
                name,
                partitions: vec![partition],
                ..Default::default()
            }],
            ..Default::default()
        };
        let kind = self.identity.kind(Api::TxnOffsetCommit as i16, [3, 5]);
        let code = |response: &TxnOffsetCommitResponseData| response.topics[0].partitions[0].error_code;
        self.group
            .request(
                kind,
                &request,
                (TxnOffsetCommitRequestData::write, TxnOffsetCommitResponseData::read),
                code,
            )
            .await?;
        // In the original protocol, only a new epoch keeps a delayed attempt out of the next transaction.
        if self.group.retries > 0 && !self.identity.has_epoch_per_transaction { Err(Fatal) } else { Ok(()) }
    }

    /// Requires that the group has the offset of the last commit, and learns an unknown outcome from it.
    async fn check_offset(&mut self) -> Result<(), Fatal> {
        let Some((name, partition)) = self.offset_partition() else { return Ok(()) };
        let request = OffsetFetchRequestData {
            group_id: text(group_name(self.step)),
            topics: Some(vec![OffsetFetchRequestTopic {
                name,
                partition_indexes: vec![partition],
                ..Default::default()
            }]),
            require_stable: true,
            ..Default::default()
        };
        let code = |response: &OffsetFetchResponseData| match response.error_code {
            0 => response.topics[0].partitions[0].error_code,
            code => code,
        };
        let response = self
            .group
            .request(
                STABLE_OFFSET_FETCH,
                &request,
                (OffsetFetchRequestData::write, OffsetFetchResponseData::read),
                code,
            )
            .await?;
        let partition = only(response.topics).and_then(|topic| only(topic.partitions)).map_err(|_| Fatal)?;
        let offset = Transaction::try_from(partition.committed_offset).ok();
        if let Some(transaction) = self.unknown {
            self.ended(transaction, offset == Some(transaction));
        }
        if offset != self.last_commit {
            let details = format!(
                "{} has the offset {offset:?}, but the last commit is {:?}",
                group_name(self.step),
                self.last_commit
            );
            self.context.history.wrong(Rule::TransactionIsAtomic, details);
        }
        Ok(())
    }
}
