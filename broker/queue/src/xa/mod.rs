//! Implements XA: branches that a transaction manager prepares first, and commits or rolls back later.
//!
//! A protocol keeps a client's work in its connection, and drives an [`XaBranch`]. The xid selects one of the broker's
//! transaction coordinators, which stores the branch, so any broker can finish it. This module must never know a protocol's
//! frames, or write to the metadata store. These invariants hold:
//!
//! - A connection with work joins the branch before its client learns that the work has ended. The branch can be prepared or
//!   committed only when every member has stored its work, so it is never committed in part.
//! - The acknowledgements of a prepared branch are pending in a transaction without a timeout. That transaction writes to no
//!   topic, so it holds up no reader.
//! - The sends wait in the coordinator's records. Each attempt to commit aborts the previous one, and writes them in a short
//!   transaction. One record commits the branch and both transactions, so the sends appear once.
//! - A backup has no coordinator's records and no pending acknowledgements, so it has a branch in doubt as rolled back. Its
//!   pause of commits covers both transactions.
//! - Only an answer of the coordinator reports an outcome. Every other failure is [`XaError::Unavailable`].

mod committing;
mod sends;
mod xid;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use magnetar_broker_core::transactions::{
    self, BranchName, BranchSize, Member, Request, Response, Sends, Step,
};
pub use magnetar_broker_core::transactions::{Actor, Branch, BranchState};
use magnetar_broker_topic::transactions::{Claim, Outcome, TransactionError, TransactionId};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::NamespaceName;

pub use self::xid::{InvalidXid, Xid};
use crate::QueueLayer;
use crate::definition::Queue;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum XaError {
    #[error("the XA branch is not known; it has ended long ago, or was never begun")]
    NotFound,
    #[error("the XA branch was rolled back: {0}")]
    RolledBack(String),
    #[error("an operator has decided the XA branch, which is {0}")]
    Heuristic(Outcome),
    /// The request does not fit the branch's state.
    #[error("{0}")]
    InvalidState(&'static str),
    /// The cluster's format version does not allow XA, so no branch exists.
    #[error("{0}")]
    Disabled(String),
    /// The request may or may not have taken effect, and can be repeated.
    #[error("{0}")]
    Unavailable(String),
}

fn unavailable(reason: impl ToString) -> XaError {
    XaError::Unavailable(reason.to_string())
}

fn unexpected() -> XaError {
    unavailable("the coordinator has sent an unexpected response")
}

impl From<TransactionError> for XaError {
    fn from(error: TransactionError) -> Self {
        unavailable(error)
    }
}

/// Returns the reason why a branch in this state has not taken a step.
fn refusal(state: BranchState) -> XaError {
    match state {
        BranchState::Ended { outcome, is_heuristic: true } => XaError::Heuristic(outcome),
        BranchState::Ended { outcome: Outcome::Aborted, .. } => XaError::RolledBack(
            "its transaction manager has asked for that, it has lost a connection, or it was not prepared in time".into(),
        ),
        BranchState::Ended { .. } => XaError::InvalidState("the XA branch is committed already"),
        BranchState::Prepared => XaError::InvalidState("the XA branch is prepared already"),
        BranchState::Sealed => XaError::InvalidState("the XA branch is still being prepared"),
        BranchState::Active => XaError::InvalidState("the XA branch is not prepared"),
    }
}

/// A caller's handle to a branch. Every call can be repeated, and is cancel-safe.
#[derive(Clone)]
pub struct XaBranch {
    layer: QueueLayer,
    namespace: NamespaceName,
    name: BranchName,
    actor: Actor,
}

impl QueueLayer {
    pub fn xa_branch(&self, namespace: &NamespaceName, xid: &Xid, actor: Actor) -> XaBranch {
        let name = BranchName { namespace: namespace.to_string(), xid: xid.to_string() };
        XaBranch { layer: self.clone(), namespace: namespace.clone(), name, actor }
    }

    /// Returns the prepared branches and the heuristic outcomes that the actor may finish. Fails unless the list is complete.
    pub async fn xa_branches_in_doubt(
        &self,
        namespace: &NamespaceName,
        actor: &Actor,
    ) -> Result<Vec<(Xid, Branch)>, XaError> {
        match self.check_xa().await {
            Err(XaError::Disabled(_)) => return Ok(Vec::new()),
            checked => checked?,
        }
        let request = Request::BranchesInDoubt(namespace.to_string());
        let mut found = Vec::new();
        for response in transactions::call_all(&self.service.transactions, &request).await?.into_values() {
            let Response::Branches(branches) = response else { return Err(unexpected()) };
            for (xid, branch) in branches.into_iter().filter(|(_, branch)| actor.may_finish(branch)) {
                found.push((xid.parse::<Xid>().map_err(unavailable)?, branch));
            }
        }
        found.sort_by_key(|(_, branch)| branch.since_ms);
        Ok(found)
    }

    async fn check_xa(&self) -> Result<(), XaError> {
        if self.state.has_xa.load(Ordering::Relaxed) {
            return Ok(());
        }
        match format_version::require(&self.service.metadata, FormatVersion::WHOLE_JMS, "XA").await {
            Ok(()) => self.state.has_xa.store(true, Ordering::Relaxed),
            Err(MetadataError::Refused(reason)) => return Err(XaError::Disabled(reason)),
            Err(error) => return Err(unavailable(error)),
        }
        Ok(())
    }
}

impl XaBranch {
    /// Makes the branch wait for a connection's work, and returns the claim for its acknowledgements. `client` stays the same
    /// when the client connects again, and `connection` does not.
    pub async fn join(&self, client: u64, connection: u64) -> Result<Claim, XaError> {
        let member = Member { client, connection, has_stored: false };
        let (coordinator, branch) = self.located_after(Step::Join(member)).await?;
        if branch.state != BranchState::Active || !branch.members.contains(&member) {
            return Err(refusal(branch.state));
        }
        Ok(Claim::Id { id: TransactionId { coordinator, number: branch.number }, role: branch.role })
    }

    /// Stores a member's sends. Its acknowledgements must be durable under the claim from [`Self::join`].
    pub async fn store(
        &self,
        connection: u64,
        copies: &[(Bytes, Arc<Queue>)],
        acknowledgements: usize,
    ) -> Result<(), XaError> {
        let size = BranchSize {
            sends: copies.len() as u64,
            bytes: copies.iter().map(|(entry, _)| entry.len() as u64).sum(),
            acknowledgements: acknowledgements as u64,
        };
        let mut parts = sends::encode(copies).peekable();
        let mut index = 0;
        while let Some(text) = parts.next() {
            let total = parts.peek().is_none().then_some(size);
            let branch = self.known_after(Step::Store(Sends { connection, index, text, total })).await?;
            if matches!(branch.state, BranchState::Ended { outcome: Outcome::Aborted, .. }) {
                return Err(refusal(branch.state));
            }
            index += 1;
        }
        Ok(())
    }

    /// Asks the members for their work, and with `prepares` also prepares the branch. Returns false while work is missing.
    pub async fn seal(&self, prepares: bool) -> Result<bool, XaError> {
        let branch = self.known_after(Step::Seal { prepares }).await?;
        match branch.state {
            BranchState::Sealed => Ok(branch.is_complete()),
            // A failover client replays its request for a branch that has gone further.
            BranchState::Prepared
            | BranchState::Ended { outcome: Outcome::Committed, .. }
            | BranchState::Ended { is_heuristic: true, .. } => Ok(true),
            state => Err(refusal(state)),
        }
    }

    pub async fn roll_back(&self) -> Result<(), XaError> {
        match self.known_after(Step::RollBack { is_heuristic: false }).await?.state {
            BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false } => Ok(()),
            state => Err(refusal(state)),
        }
    }

    /// Rolls the branch back unless it is prepared, and returns its state.
    pub async fn abandon(&self) -> Result<BranchState, XaError> {
        Ok(self.known_after(Step::Abandon).await?.state)
    }

    /// Decides a prepared branch for an operator. Its transaction manager then gets [`XaError::Heuristic`].
    pub async fn decide(&self, outcome: Outcome) -> Result<(), XaError> {
        let state = match outcome {
            Outcome::Committed => self.attempt_commit(false, true).await?,
            Outcome::Aborted => self.known_after(Step::RollBack { is_heuristic: true }).await?.state,
        };
        match state {
            BranchState::Ended { outcome: decided, .. } if decided == outcome => Ok(()),
            state => Err(refusal(state)),
        }
    }

    /// Removes a heuristic outcome from the branches in doubt.
    pub async fn forget(&self) -> Result<(), XaError> {
        match self.known_after(Step::Forget).await?.state {
            BranchState::Ended { .. } => Ok(()),
            _ => Err(XaError::InvalidState("the XA branch has no outcome yet; commit it or roll it back")),
        }
    }

    /// Returns the branch's state, which may be out of date.
    pub async fn peek(&self) -> Result<BranchState, XaError> {
        Ok(self.known_after(Step::Peek).await?.state)
    }

    async fn known_after(&self, step: Step) -> Result<Branch, XaError> {
        self.located_after(step).await.map(|(_, branch)| branch)
    }

    /// Takes a step, and returns the number of the branch's coordinator together with the branch.
    async fn located_after(&self, step: Step) -> Result<(u64, Branch), XaError> {
        match self.call(Request::StepBranch(self.name.clone(), self.actor.clone(), step)).await? {
            (coordinator, Response::Branch(branch)) => Ok((coordinator, branch.ok_or(XaError::NotFound)?)),
            _ => Err(unexpected()),
        }
    }

    async fn call(&self, request: Request) -> Result<(u64, Response), XaError> {
        self.layer.check_xa().await?;
        Ok(transactions::call_for_name(&self.layer.service.transactions, &self.name.full(), request).await?)
    }
}
