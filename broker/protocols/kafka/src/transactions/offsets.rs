//! Handles TxnOffsetCommit, which gives a group offsets that take effect when their transaction commits.

use magnetar_broker_core::transactions;
use magnetar_broker_topic::transactions::{Claim, ProducerEpoch};
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::messages::offset_commit_request::OffsetCommitRequestPartition;
use magnetar_proto_kafka::messages::txn_offset_commit_request::TxnOffsetCommitRequestData;
use magnetar_proto_kafka::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponseData, TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};

use super::code_of;
use crate::context::{Context, Operation};
use crate::error::KafkaError;
use crate::group_requests::identity;
use crate::groups::{CommittedOffset, Coordinator, GroupName, JoinedTransaction, Partition};

/// The first version of TxnOffsetCommit that adds the group to the transaction by itself.
const IMPLICIT_ADD: i16 = 5;

impl Context {
    pub(crate) async fn commit_in_transaction(
        &self,
        request: TxnOffsetCommitRequestData,
        version: i16,
    ) -> TxnOffsetCommitResponseData {
        // Each partition's own error, if it has one, precedes the error of the whole request.
        let mut checked = Vec::new();
        let commit = async {
            let name = self.transactional_name(request.transactional_id.as_str(), Operation::Write).await?;
            let (coordinator, group) = self.coordinator_for_write(request.group_id.as_str()).await?;
            coordinator.throttle().await?;
            for topic in &request.topics {
                for partition in &topic.partitions {
                    let requested = OffsetCommitRequestPartition {
                        partition_index: partition.partition_index,
                        committed_offset: partition.committed_offset,
                        committed_leader_epoch: partition.committed_leader_epoch,
                        committed_metadata: partition.committed_metadata.clone(),
                        ..Default::default()
                    };
                    checked.push(
                        self.committed(coordinator.purged_at(), topic.name.as_str(), &requested, None).await,
                    );
                }
            }
            let offsets = checked.iter().flatten().cloned().collect();
            self.store_pending(&coordinator, group, name, &request, version >= IMPLICIT_ADD, offsets).await
        };
        let shared_code = code_of(&commit.await, false);
        let own_codes =
            checked.iter().map(|checked| if checked.is_ok() { shared_code } else { code_of(checked, false) });
        let mut codes = own_codes.chain(std::iter::repeat(shared_code));
        let topics = request.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().zip(&mut codes).map(|(partition, error_code)| {
                TxnOffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code,
                    ..Default::default()
                }
            });
            TxnOffsetCommitResponseTopic {
                partitions: partitions.collect(),
                name: topic.name,
                ..Default::default()
            }
        });
        TxnOffsetCommitResponseData { topics: topics.collect(), ..Default::default() }
    }

    async fn store_pending(
        &self,
        coordinator: &Coordinator,
        group: GroupName,
        name: String,
        request: &TxnOffsetCommitRequestData,
        is_implicit: bool,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<(), KafkaError> {
        let producer = ProducerEpoch { producer_id: request.producer_id, epoch: request.producer_epoch };
        let claim = Claim::Producer { producer, name, is_implicit, role: self.role() };
        let asked_at = self.service.clock.now();
        let joined = transactions::join(&self.service.transactions, claim, group.participant(), None)
            .await
            .map_err(|error| match error {
            // The client would take the other codes for a statement about the group's coordinator.
            error if error.is_transient() => KafkaError::new(Code::CoordinatorLoadInProgress, error),
            error => KafkaError::from(error),
        })?;
        let identity =
            identity(&request.member_id, request.group_instance_id.as_ref(), request.generation_id);
        let transaction = Some(JoinedTransaction { id: joined.id, asked_at });
        Ok(self.handler.kafka.store_commit(coordinator, group, identity, offsets, transaction).await?)
    }
}
