//! Handles the requests of `kafka-transactions`: ListTransactions, DescribeTransactions, DescribeProducers and
//! WriteTxnMarkers.

use std::collections::{BTreeMap, HashSet};

use magnetar_broker_core::transactions::{self, Local, ProducerDescription, Request, STATE_TOPIC};
use magnetar_broker_metadata::access::Object;
use magnetar_broker_topic::transactions::{OpenTransaction, Outcome, Participant};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::messages::describe_producers_request::DescribeProducersRequestData;
use magnetar_proto_kafka::messages::describe_producers_response::{
    DescribeProducersResponseData, PartitionResponse, ProducerState, TopicResponse,
};
use magnetar_proto_kafka::messages::describe_transactions_request::DescribeTransactionsRequestData;
use magnetar_proto_kafka::messages::describe_transactions_response::{
    self as described, DescribeTransactionsResponseData, TopicData,
};
use magnetar_proto_kafka::messages::list_transactions_request::ListTransactionsRequestData;
use magnetar_proto_kafka::messages::list_transactions_response::{
    self as listed, ListTransactionsResponseData,
};
use magnetar_proto_kafka::messages::write_txn_markers_request::{
    WritableTxnMarker, WriteTxnMarkersRequestData,
};
use magnetar_proto_kafka::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
    WriteTxnMarkersResponseData,
};
use magnetar_proto_kafka::{Code, text};

use super::code_of;
use crate::consumer_groups::whole_name_pattern;
use crate::context::{Context, Operation};
use crate::error::{KafkaError, error_fields};

/// The names of Kafka's transaction states. The last two never occur here.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state_of(producer: &ProducerDescription) -> &'static str {
    match (producer.transaction.as_ref().map(|transaction| transaction.outcome), producer.last_outcome) {
        (None, None) => "Empty",
        (Some(None), _) => "Ongoing",
        (Some(Some(Outcome::Committed)), _) => "PrepareCommit",
        (Some(Some(Outcome::Aborted)), _) => "PrepareAbort",
        (None, Some(Outcome::Committed)) => "CompleteCommit",
        (None, Some(Outcome::Aborted)) => "CompleteAbort",
    }
}

impl Context {
    pub(crate) async fn list_transactions(
        &self,
        request: ListTransactionsRequestData,
    ) -> ListTransactionsResponseData {
        let pattern = request.transactional_id_pattern.filter(|pattern| !pattern.as_str().is_empty());
        let pattern = match pattern.map(|pattern| whole_name_pattern(pattern.as_str())).transpose() {
            Ok(pattern) => pattern,
            Err(error) => {
                return ListTransactionsResponseData { error_code: error.code.code(), ..Default::default() };
            }
        };
        let prefix_bytes = self.namespace.as_str().len() + 1;
        let producers = self.own_producers().await;
        let error_code = code_of(&producers, false);
        let states = HashSet::<&str>::from_iter(request.state_filters.iter().map(|state| state.as_str()));
        let producer_ids = HashSet::<i64>::from_iter(request.producer_id_filters.iter().copied());
        let now_ms = self.service.clock.unix_ms();
        let is_wanted = |producer: &ProducerDescription| {
            let age_ms = producer
                .transaction
                .as_ref()
                .map(|transaction| now_ms.saturating_sub(transaction.info.began_ms));
            (states.is_empty() || states.contains(state_of(producer)))
                && (producer_ids.is_empty() || producer_ids.contains(&producer.producer.producer_id))
                && u64::try_from(request.duration_filter).ok().is_none_or(|min_ms| age_ms > Some(min_ms))
                && pattern.as_ref().is_none_or(|pattern| pattern.is_match(&producer.name[prefix_bytes..]))
        };
        let wanted = producers.unwrap_or_default().into_iter().filter(is_wanted).map(|producer| {
            listed::TransactionState {
                transactional_id: text(&producer.name[prefix_bytes..]),
                producer_id: producer.producer.producer_id,
                transaction_state: text(state_of(&producer)),
                ..Default::default()
            }
        });
        let unknown = request.state_filters.iter().filter(|state| !STATES.contains(&state.as_str()));
        ListTransactionsResponseData {
            error_code,
            unknown_state_filters: unknown.cloned().collect(),
            transaction_states: wanted.collect(),
            ..Default::default()
        }
    }

    /// Returns the namespace's transactional ids that this broker coordinates, and that the client may describe.
    async fn own_producers(&self) -> Result<Vec<ProducerDescription>, KafkaError> {
        if !self.may_enter().await? {
            return Ok(Vec::new());
        }
        let mut producers = Vec::new();
        let count = STATE_TOPIC.read_count(&self.service).await?;
        for shard in 0..count {
            let topic = STATE_TOPIC.shard_topic(shard);
            if !self.service.store.topic_exists(&topic).await? {
                continue;
            }
            if self.service.calls.serving(&topic).await.ok_or(Code::CoordinatorNotAvailable)?
                == self.service.advertised
            {
                let coordinator = Local::get(&self.service.transactions, shard.into()).await?;
                for producer in coordinator.list_producers(self.namespace.to_string()).await? {
                    let id = producer.name[self.namespace.as_str().len() + 1..].to_owned();
                    if self
                        .allows(Object::TransactionalId(self.namespace.clone(), id), Operation::Describe)
                        .await?
                    {
                        producers.push(producer);
                    }
                }
            }
        }
        Ok(producers)
    }

    pub(crate) async fn describe_transactions(
        &self,
        request: DescribeTransactionsRequestData,
    ) -> DescribeTransactionsResponseData {
        let mut transaction_states = Vec::new();
        let mut seen = HashSet::new();
        // Each id is described once, so that a small request cannot cause a huge response.
        for transactional_id in request.transactional_ids.into_iter().filter(|id| seen.insert(id.clone())) {
            let found = self.describe_transaction(transactional_id.as_str()).await;
            let error_code = code_of(&found, false);
            transaction_states.push(described::TransactionState {
                error_code,
                transactional_id,
                ..found.unwrap_or_default()
            });
        }
        DescribeTransactionsResponseData { transaction_states, ..Default::default() }
    }

    async fn describe_transaction(&self, id: &str) -> Result<described::TransactionState, KafkaError> {
        let (coordinator, name) = self.transaction_coordinator(id, Operation::Describe).await?;
        let producer = coordinator.describe_producer(name).await?;
        let mut topics = BTreeMap::<String, Vec<i32>>::new();
        for participant in producer.transaction.iter().flat_map(|transaction| &transaction.participants) {
            if let Participant::Topic(name) = participant
                && let Ok(topic) = name.parse::<TopicName>()
                && self.check_topic(&topic, Operation::Describe).await.is_ok()
            {
                let number = topic.partition().unwrap_or(0).cast_signed();
                topics.entry(self.short_name(&topic.without_partition())).or_default().push(number);
            }
        }
        let topic = |(topic, partitions)| TopicData { topic: text(topic), partitions, ..Default::default() };
        Ok(described::TransactionState {
            transaction_state: text(state_of(&producer)),
            transaction_timeout_ms: producer.timeout_ms as i32,
            transaction_start_time_ms: producer
                .transaction
                .as_ref()
                .map_or(-1, |found| found.info.began_ms.cast_signed()),
            producer_id: producer.producer.producer_id,
            producer_epoch: producer.producer.epoch,
            topics: topics.into_iter().map(topic).collect(),
            ..Default::default()
        })
    }

    async fn open_transactions(
        &self,
        name: &str,
        number: i32,
        operation: Operation,
    ) -> Result<Vec<OpenTransaction>, KafkaError> {
        let stats = self.open(name, number, operation, |opened| async move {
            Ok(opened.handle.transaction_stats().await?)
        });
        Ok(stats.await?.open)
    }

    /// Lists the producers that have an open transaction in each partition.
    pub(crate) async fn describe_producers(
        &self,
        request: DescribeProducersRequestData,
    ) -> DescribeProducersResponseData {
        let state = |open: OpenTransaction| {
            let producer = open.producer?;
            Some(ProducerState {
                producer_id: producer.producer_id,
                producer_epoch: producer.epoch.into(),
                last_sequence: -1,
                last_timestamp: open.info.map_or(-1, |info| info.began_ms.cast_signed()),
                coordinator_epoch: 0,
                current_txn_start_offset: open.first_index.map_or(-1, u64::cast_signed),
                ..Default::default()
            })
        };
        let mut topics = Vec::new();
        let mut seen = HashSet::new();
        for topic in request.topics {
            let mut partitions = Vec::new();
            for partition_index in topic.partition_indexes {
                if !seen.insert((topic.name.clone(), partition_index)) {
                    continue;
                }
                let open =
                    self.open_transactions(topic.name.as_str(), partition_index, Operation::Read).await;
                let (error_code, error_message) = error_fields(&open);
                let active_producers = open.unwrap_or_default().into_iter().filter_map(state).collect();
                partitions.push(PartitionResponse {
                    partition_index,
                    error_code,
                    error_message,
                    active_producers,
                    ..Default::default()
                });
            }
            topics.push(TopicResponse { name: topic.name, partitions, ..Default::default() });
        }
        DescribeProducersResponseData { topics, ..Default::default() }
    }

    /// Handles WriteTxnMarkers from an operator. It aborts the whole transaction through its coordinator, because a
    /// marker in one partition alone would tear the transaction.
    pub(crate) async fn write_markers(
        &self,
        request: WriteTxnMarkersRequestData,
    ) -> WriteTxnMarkersResponseData {
        let mut markers = Vec::new();
        for marker in &request.markers {
            let mut topics = Vec::new();
            for topic in &marker.topics {
                let mut partitions = Vec::new();
                for &partition_index in &topic.partition_indexes {
                    let abort = self.abort_in(topic.name.as_str(), partition_index, marker);
                    let error_code =
                        error_fields(&self.audited("WriteTxnMarkers", topic.name.as_str(), abort).await).0;
                    partitions.push(WritableTxnMarkerPartitionResult {
                        partition_index,
                        error_code,
                        ..Default::default()
                    });
                }
                topics.push(WritableTxnMarkerTopicResult {
                    name: topic.name.clone(),
                    partitions,
                    ..Default::default()
                });
            }
            markers.push(WritableTxnMarkerResult {
                producer_id: marker.producer_id,
                topics,
                ..Default::default()
            });
        }
        WriteTxnMarkersResponseData { markers, ..Default::default() }
    }

    async fn abort_in(&self, name: &str, number: i32, marker: &WritableTxnMarker) -> Result<(), KafkaError> {
        let open = self.open_transactions(name, number, Operation::Alter).await?;
        if marker.transaction_result {
            return Err(KafkaError::new(
                Code::InvalidRequest,
                "only its own producer can commit a transaction",
            ));
        }
        let of_producer = |open: &OpenTransaction| {
            open.producer
                .filter(|producer| producer.producer_id == marker.producer_id)
                .map(|producer| (open.id, producer))
        };
        let Some((id, producer)) = open.iter().find_map(of_producer) else { return Ok(()) };
        if producer.epoch != marker.producer_epoch {
            return Err(Code::InvalidProducerEpoch.into());
        }
        Ok(transactions::call(&self.service.transactions, id.coordinator, Request::Abort(id.number))
            .await
            .map(drop)?)
    }
}
