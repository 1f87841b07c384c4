//! Handles the requests about transactions. It translates them into requests to the coordinators that all protocols
//! share, and must never decide an outcome itself.
//!
//! The version of a request shows whether its client uses the original protocol or that of KIP-890.

mod admin;
mod offsets;
mod producing;

use bytes::{Bytes, BytesMut};
use magnetar_broker_core::access::{Permission, Scope};
use magnetar_broker_core::transactions::{Local, STATE_TOPIC};
use magnetar_broker_topic::transactions::TransactionError;
use magnetar_proto::kafka::Code;
use magnetar_proto::kafka::frame::RequestError;
use magnetar_proto::kafka::transactions::{
    Api, Header, add_offsets_to_txn_request, add_partitions_to_txn_request, describe_producers_request,
    describe_transactions_request, end_txn_request, list_transactions_request, txn_offset_commit_request,
    write_txn_markers_request,
};

use crate::REQUEST_ITEMS_MAX;
use crate::connection::CloseReason;
use crate::context::Context;
use crate::error::KafkaError;

/// Maximum length of a transactional id.
const ID_BYTES_MAX: usize = 1_024;

/// The name and the level of the feature with which a cluster announces KIP-890.
pub(crate) const FEATURE: (&str, i16) = ("transaction.version", 2);

impl From<TransactionError> for KafkaError {
    fn from(error: TransactionError) -> Self {
        let code = match error {
            TransactionError::NotCoordinator | TransactionError::StaleConnection => Code::NotCoordinator,
            TransactionError::Unavailable(_) => Code::CoordinatorLoadInProgress,
            TransactionError::Busy => Code::ConcurrentTransactions,
            TransactionError::NotFound => Code::TransactionalIdNotFound,
            TransactionError::Ended { .. }
            | TransactionError::InvalidState(_)
            | TransactionError::Conflict(_) => Code::InvalidTxnState,
            TransactionError::Fenced => Code::InvalidProducerEpoch,
            TransactionError::UnknownProducer => Code::InvalidProducerIdMapping,
            TransactionError::InvalidTimeout { .. } => Code::InvalidTransactionTimeout,
            // Clients would retry on any other code until they time out.
            TransactionError::OtherRole | TransactionError::NotAllowed(_) => {
                Code::TransactionalIdAuthorizationFailed
            }
        };
        KafkaError::new(code, error)
    }
}

/// Returns the error code of a coordinator's response. Only newer versions of a request know PRODUCER_FENCED.
fn code_of<T>(result: &Result<T, KafkaError>, knows_fenced: bool) -> i16 {
    let Err(error) = result else { return Code::None.code() };
    if error.code == Code::TransactionalIdAuthorizationFailed {
        // The responses have no field for the reason.
        tracing::info!(reason = error.message, "rejected a request of a transactional Kafka producer");
    }
    match error.clone().with_retriable_code(Code::CoordinatorLoadInProgress).code {
        Code::InvalidProducerEpoch if knows_fenced => Code::ProducerFenced.code(),
        code => code.code(),
    }
}

impl Context {
    /// Validates a transactional id, checks the caller's permission, and returns the id's full name. An id belongs to
    /// the connection's namespace, and needs the permission to produce to that namespace.
    pub(crate) async fn transactional_name(&self, id: &str) -> Result<String, KafkaError> {
        if id.is_empty() || id.len() > ID_BYTES_MAX || id.contains(char::is_control) {
            let reason =
                format!("a transactional id must have 1 to {ID_BYTES_MAX} bytes and no control characters");
            return Err(KafkaError::new(Code::InvalidRequest, reason));
        }
        self.check_transactional_ids().await?;
        Ok(format!("{}/{id}", self.namespace))
    }

    async fn check_transactional_ids(&self) -> Result<(), KafkaError> {
        self.check(
            Permission::Produce(Scope::Namespace(self.namespace.clone())),
            Code::TransactionalIdAuthorizationFailed,
        )
        .await
    }

    /// Returns the coordinator and the full name of a transactional id. Fails unless this broker is the coordinator.
    async fn transaction_coordinator(&self, id: &str) -> Result<(Local, String), KafkaError> {
        let name = self.transactional_name(id).await?;
        Ok((Local::get(&self.service, STATE_TOPIC.shard_of(&name).into()).await?, name))
    }

    /// Works like [`Self::transaction_coordinator`], and charges the writes to the tenant's publish rate limit.
    async fn charged_coordinator(&self, id: &str) -> Result<(Local, String), KafkaError> {
        let (coordinator, name) = self.transaction_coordinator(id).await?;
        Ok((coordinator.charged_to(self.service.publish_quota(&self.namespace).await?).await?, name))
    }

    pub(crate) fn role(&self) -> Option<String> {
        self.session.caller().principal().map(str::to_owned)
    }

    /// Decodes and handles a request, and appends the encoded response to `out`.
    pub(crate) async fn handle_transaction_request(
        &self,
        header: &Header,
        mut body: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), CloseReason> {
        /// Decodes the request, checks the number of its items, and encodes the response.
        macro_rules! serve {
            ($type:ty, |$request:ident| $items:expr => $response:expr) => {{
                let $request = <$type>::read(&mut body, header.version)?;
                if $items > REQUEST_ITEMS_MAX {
                    return Err(RequestError::TooMany(REQUEST_ITEMS_MAX).into());
                }
                let response = $response;
                Ok(header.answer(out, |out, version| response.write(out, version))?)
            }};
        }
        let version = header.version;
        match header.api {
            Api::AddPartitionsToTxn => serve!(add_partitions_to_txn_request::AddPartitionsToTxnRequestData,
                |r| total(&r.v3_and_below_topics, |topic| topic.partitions.len()) => self.add_partitions(r, version).await),
            Api::AddOffsetsToTxn => serve!(add_offsets_to_txn_request::AddOffsetsToTxnRequestData,
                |r| 1 => self.add_offsets(r, version).await),
            Api::EndTxn => serve!(end_txn_request::EndTxnRequestData,
                |r| 1 => self.end_transaction(r, version).await?),
            Api::TxnOffsetCommit => serve!(txn_offset_commit_request::TxnOffsetCommitRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => self.commit_in_transaction(r, version).await),
            Api::WriteTxnMarkers => serve!(write_txn_markers_request::WriteTxnMarkersRequestData,
                |r| total(&r.markers, |marker| total(&marker.topics, |topic| topic.partition_indexes.len())) => self.write_markers(r).await),
            Api::DescribeProducers => serve!(describe_producers_request::DescribeProducersRequestData,
                |r| total(&r.topics, |topic| topic.partition_indexes.len()) => self.describe_producers(r).await),
            Api::DescribeTransactions => {
                serve!(describe_transactions_request::DescribeTransactionsRequestData,
                |r| r.transactional_ids.len() => self.describe_transactions(r).await)
            }
            Api::ListTransactions => serve!(list_transactions_request::ListTransactionsRequestData,
                |r| r.state_filters.len() + r.producer_id_filters.len() => self.list_transactions(r).await),
        }
    }
}

/// Counts the items of nested lists. An empty inner list counts as one.
fn total<T>(lists: &[T], items: impl Fn(&T) -> usize) -> usize {
    lists.iter().map(|list| items(list).max(1)).sum()
}
