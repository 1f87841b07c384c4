//! Opens and ends the broker's transaction in which a client's publishes and acknowledgements are committed together.
//!
//! A protocol keeps its client's work until the commit, so this transaction is open only briefly and never holds up readers for long.

use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::transactions::{self, Request, Response};
use magnetar_broker_topic::transactions::{Claim, Outcome, TransactionError, TransactionId};

const TIMEOUT_MS: u64 = 30_000;

/// An open transaction. Dropping it aborts it.
pub struct Commit {
    service: Arc<BrokerService>,
    id: TransactionId,
    role: Option<String>,
    is_open: bool,
}

impl Commit {
    /// Begins a transaction for a role. `client` is a random number that spreads the clients over the coordinators.
    pub async fn begin(
        service: Arc<BrokerService>,
        role: Option<String>,
        client: u64,
    ) -> Result<Commit, TransactionError> {
        let coordinator = client / 2 % u64::from(service.transactions.count());
        let begin = Request::Begin { role: role.clone(), timeout_ms: TIMEOUT_MS };
        match call(Arc::clone(&service), coordinator, begin).await? {
            Response::Begun(id) => Ok(Commit { service, id, role, is_open: true }),
            _ => Err(TransactionError::Unavailable("the coordinator has sent an unexpected response".into())),
        }
    }

    /// Takes over an open transaction that an XA branch has begun.
    pub(crate) fn adopt(service: Arc<BrokerService>, id: TransactionId, role: Option<String>) -> Commit {
        Commit { service, id, role, is_open: true }
    }

    /// Lets go of a transaction that its XA branch has ended.
    pub(crate) fn release(mut self) {
        self.is_open = false;
    }

    /// Returns the claim that makes a publish or an acknowledgement part of the transaction.
    pub fn claim(&self) -> Claim {
        Claim::Id { id: self.id, role: self.role.clone() }
    }

    /// Commits or aborts. After a transient error, the outcome is unknown.
    pub async fn end(mut self, is_committed: bool) -> Result<(), TransactionError> {
        self.end_with(if is_committed { Outcome::Committed } else { Outcome::Aborted }).await.map(drop)
    }

    fn end_with(
        &mut self,
        outcome: Outcome,
    ) -> impl Future<Output = Result<Response, TransactionError>> + use<> {
        self.is_open = false;
        let end = Request::End { number: self.id.number, role: self.role.take(), outcome };
        call(Arc::clone(&self.service), self.id.coordinator, end)
    }
}

impl Drop for Commit {
    fn drop(&mut self) {
        // Without a runtime the process is ending, and the transaction times out.
        if self.is_open && tokio::runtime::Handle::try_current().is_ok() {
            drop(self.end_with(Outcome::Aborted));
        }
    }
}

/// Calls a coordinator at once. The call is finished even if its result is dropped, so that no transaction stays open.
fn call(
    service: Arc<BrokerService>,
    coordinator: u64,
    request: Request,
) -> impl Future<Output = Result<Response, TransactionError>> {
    let call =
        tokio::spawn(async move { transactions::call(&service.transactions, coordinator, request).await });
    async { call.await.unwrap_or_else(|error| Err(TransactionError::Unavailable(error.to_string()))) }
}
