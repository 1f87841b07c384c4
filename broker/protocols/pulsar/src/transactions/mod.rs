//! Handles the commands about transactions. It translates them into requests to the coordinators, and must never
//! keep any state of a transaction.

mod requests;
mod watch;

pub(crate) use requests::TransactionRequest;
pub(crate) use watch::{WATCHES_MAX, WatchRequest};

use magnetar_broker_topic::transactions::{Claim, TransactionError, TransactionId};
use magnetar_proto_pulsar::api::ServerError;

use crate::connection::context::Context;
use crate::wire::error::PulsarError;

impl Context {
    fn role(&self) -> Option<String> {
        self.caller.principal().map(str::to_owned)
    }

    /// Returns the claim of a SEND or an ACK, if the command has both parts of a transaction's id.
    pub(crate) fn claim(&self, most_bits: Option<u64>, least_bits: Option<u64>) -> Option<Claim> {
        Some(Claim::Id {
            id: TransactionId { coordinator: most_bits?, number: least_bits? },
            role: self.role(),
        })
    }
}

impl From<TransactionError> for PulsarError {
    fn from(error: TransactionError) -> Self {
        let code = match error {
            // This is the only code on which the Java client retries.
            TransactionError::NotCoordinator | TransactionError::Unavailable(_) | TransactionError::Busy => {
                ServerError::TransactionCoordinatorNotFound
            }
            TransactionError::NotFound => ServerError::TransactionNotFound,
            TransactionError::Ended { .. } => ServerError::InvalidTxnStatus,
            TransactionError::Conflict(_) => ServerError::TransactionConflict,
            TransactionError::OtherRole => ServerError::AuthorizationError,
            TransactionError::InvalidState(_)
            | TransactionError::Fenced
            | TransactionError::UnknownProducer
            | TransactionError::StaleConnection
            | TransactionError::InvalidTimeout { .. }
            | TransactionError::NotAllowed(_) => ServerError::NotAllowedError,
        };
        PulsarError::new(code, error.to_string())
    }
}
