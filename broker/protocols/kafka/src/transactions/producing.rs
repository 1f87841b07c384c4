//! Handles the requests of a transactional producer to its coordinator: InitProducerId, AddPartitionsToTxn,
//! AddOffsetsToTxn and EndTxn.

use std::time::Duration;

use magnetar_broker_core::transactions::Protocol;
use magnetar_broker_topic::transactions::{Outcome, Participant, ProducerEpoch, TransactionError};
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::messages::add_offsets_to_txn_request::AddOffsetsToTxnRequestData;
use magnetar_proto_kafka::messages::add_offsets_to_txn_response::AddOffsetsToTxnResponseData;
use magnetar_proto_kafka::messages::add_partitions_to_txn_request::AddPartitionsToTxnRequestData;
use magnetar_proto_kafka::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnResponseData, AddPartitionsToTxnTopicResult,
};
use magnetar_proto_kafka::messages::end_txn_request::EndTxnRequestData;
use magnetar_proto_kafka::messages::end_txn_response::EndTxnResponseData;
use magnetar_proto_kafka::messages::init_producer_id_request::InitProducerIdRequestData;
use magnetar_proto_kafka::messages::init_producer_id_response::InitProducerIdResponseData;

use super::code_of;
use crate::close_reason::CloseReason;
use crate::context::{Context, Operation};
use crate::error::KafkaError;

/// The first version of EndTxn that returns a new epoch.
const END_WITH_NEW_EPOCH: i16 = 5;

/// The values of a response that has no producer.
const NO_PRODUCER: ProducerEpoch = ProducerEpoch { producer_id: -1, epoch: -1 };

impl Context {
    pub(crate) async fn init_transactional(
        &self,
        id: &str,
        request: &InitProducerIdRequestData,
        version: i16,
    ) -> InitProducerIdResponseData {
        let init = async {
            let (coordinator, name) = self.charged_coordinator(id).await?;
            if !self.handler.kafka.is_namespace_live(&self.namespace, Duration::ZERO).await? {
                let reason = format!("namespace {} does not exist or is being deleted", self.namespace);
                return Err(KafkaError::new(Code::TransactionalIdAuthorizationFailed, reason));
            }
            let held = ProducerEpoch { producer_id: request.producer_id, epoch: request.producer_epoch };
            let timeout_ms = u64::try_from(request.transaction_timeout_ms).unwrap_or(0);
            Ok(coordinator
                .init_producer(name, timeout_ms, Some(held).filter(|held| held.producer_id >= 0))
                .await?)
        };
        let result = init.await;
        let error_code = code_of(&result, version >= 4);
        let ProducerEpoch { producer_id, epoch } = result.unwrap_or(NO_PRODUCER);
        InitProducerIdResponseData { error_code, producer_id, producer_epoch: epoch, ..Default::default() }
    }

    async fn add(
        &self,
        id: &str,
        producer: ProducerEpoch,
        participants: Vec<Participant>,
    ) -> Result<(), KafkaError> {
        let (coordinator, name) = self.charged_coordinator(id).await?;
        Ok(coordinator.add_for_producer(name, producer, self.role(), participants, self.origin).await?)
    }

    pub(crate) async fn add_partitions(
        &self,
        request: AddPartitionsToTxnRequestData,
        version: i16,
    ) -> AddPartitionsToTxnResponseData {
        let id = request.v3_and_below_transactional_id.as_str();
        let permitted = self.transactional_name(id, Operation::Write).await;
        let mut found = Vec::new();
        for topic in &request.v3_and_below_topics {
            for number in &topic.partitions {
                let partition = match &permitted {
                    Ok(_) => self.partition(topic.name.as_str(), *number, Operation::Write).await,
                    Err(error) => Err(error.clone()),
                };
                found.push(partition.map(|(_, partition)| Participant::Topic(partition.to_string())));
            }
        }
        let producer = ProducerEpoch {
            producer_id: request.v3_and_below_producer_id,
            epoch: request.v3_and_below_producer_epoch,
        };
        let added = match found.iter().cloned().collect() {
            Ok(participants) => self.add(id, producer, participants).await,
            Err(_) => Err(Code::OperationNotAttempted.into()),
        };
        let shared_code = code_of(&added, version >= 2);
        let mut codes =
            found.iter().map(|found| if found.is_ok() { shared_code } else { code_of(found, false) });
        let topics = request.v3_and_below_topics.into_iter().map(|topic| {
            let result = |(partition_index, partition_error_code)| AddPartitionsToTxnPartitionResult {
                partition_index,
                partition_error_code,
                ..Default::default()
            };
            let results_by_partition = topic.partitions.into_iter().zip(&mut codes).map(result).collect();
            AddPartitionsToTxnTopicResult { name: topic.name, results_by_partition, ..Default::default() }
        });
        AddPartitionsToTxnResponseData {
            results_by_topic_v3_and_below: topics.collect(),
            ..Default::default()
        }
    }

    pub(crate) async fn add_offsets(
        &self,
        request: AddOffsetsToTxnRequestData,
        version: i16,
    ) -> AddOffsetsToTxnResponseData {
        let producer = ProducerEpoch { producer_id: request.producer_id, epoch: request.producer_epoch };
        let add = async {
            self.transactional_name(request.transactional_id.as_str(), Operation::Write).await?;
            let group = self.group(request.group_id.as_str(), Operation::Read).await?;
            self.add(request.transactional_id.as_str(), producer, vec![group.participant()]).await
        };
        AddOffsetsToTxnResponseData { error_code: code_of(&add.await, version >= 2), ..Default::default() }
    }

    pub(crate) async fn end_transaction(
        &self,
        request: EndTxnRequestData,
        version: i16,
    ) -> Result<EndTxnResponseData, CloseReason> {
        let producer = ProducerEpoch { producer_id: request.producer_id, epoch: request.producer_epoch };
        let outcome = if request.committed { Outcome::Committed } else { Outcome::Aborted };
        let protocol = if version >= END_WITH_NEW_EPOCH { Protocol::NewEpoch } else { Protocol::SameEpoch };
        let result = match self.charged_coordinator(request.transactional_id.as_str()).await {
            Ok((coordinator, name)) => {
                match coordinator.end_for_producer(name, producer, outcome, protocol, self.origin).await {
                    // A client that is still waiting for the response repeats the request on a new connection.
                    Err(error @ TransactionError::StaleConnection) => {
                        return Err(CloseReason::Rejected(error.to_string()));
                    }
                    result => result.map_err(KafkaError::from),
                }
            }
            Err(error) => Err(error),
        };
        let error_code = code_of(&result, version >= 2);
        let ProducerEpoch { producer_id, epoch } =
            result.ok().filter(|_| protocol == Protocol::NewEpoch).unwrap_or(NO_PRODUCER);
        Ok(EndTxnResponseData { error_code, producer_id, producer_epoch: epoch, ..Default::default() })
    }
}
