//! Handles the requests about transactions. It translates them into requests to the coordinators that all protocols
//! share, and must never decide an outcome itself.
//!
//! The version of a request shows whether its client uses the original protocol or that of KIP-890.

mod admin;
mod offsets;
mod producing;

use magnetar_broker_core::transactions::Local;
use magnetar_broker_metadata::access::Object;
use magnetar_broker_topic::transactions::TransactionError;
use magnetar_proto_kafka::Code;

use crate::context::{Context, Operation};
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
    /// the connection's namespace.
    pub(crate) async fn transactional_name(
        &self,
        id: &str,
        operation: Operation,
    ) -> Result<String, KafkaError> {
        if id.is_empty() || id.len() > ID_BYTES_MAX || id.contains(char::is_control) {
            let reason =
                format!("a transactional id must have 1 to {ID_BYTES_MAX} bytes and no control characters");
            return Err(KafkaError::new(Code::InvalidRequest, reason));
        }
        let permission = Object::TransactionalId(self.namespace.clone(), id.into()).permission(operation);
        self.check(permission, Code::TransactionalIdAuthorizationFailed).await?;
        Ok(format!("{}/{id}", self.namespace))
    }

    /// Returns the coordinator and the full name of a transactional id. Fails unless this broker is the coordinator.
    async fn transaction_coordinator(
        &self,
        id: &str,
        operation: Operation,
    ) -> Result<(Local, String), KafkaError> {
        let name = self.transactional_name(id, operation).await?;
        Ok((Local::of_producer(&self.service.transactions, &name).await?, name))
    }

    /// Works like [`Self::transaction_coordinator`], and charges the writes to the tenant's publish rate limit.
    async fn charged_coordinator(&self, id: &str) -> Result<(Local, String), KafkaError> {
        let (coordinator, name) = self.transaction_coordinator(id, Operation::Write).await?;
        Ok((coordinator.charged_to(self.service.rates.publish_quota(&self.namespace).await?).await?, name))
    }

    pub(crate) fn role(&self) -> Option<String> {
        self.session.caller().principal().map(str::to_owned)
    }
}
