//! Seals a branch or rolls it back, and applies its outcome to the connection's work.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_queue::Settlement;
use magnetar_broker_queue::xa::{BranchState, XaBranch, XaError};
use magnetar_broker_topic::transactions::Outcome;
use magnetar_proto_openwire::commands::Head;

use super::{CHECK_DELAY_MIN, failure_of};
use crate::connection::transactions::Key;
use crate::connection::{Connection, Failure, Handled};
use crate::exception::Exception;

/// Time in which the other connections of a branch must store their work.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(15);

impl Connection<'_> {
    /// Has all connections store their work, and with `prepares` also prepares the branch. Returns false if it has no work.
    pub(super) async fn seal(
        &mut self,
        head: Head,
        key: &Key,
        branch: &XaBranch,
        prepares: bool,
    ) -> Handled<bool> {
        self.store_work(key, branch).await?;
        if let Some(failure) = self.transactions.get_mut(key).and_then(|known| known.failure.take()) {
            return self.give_up(head, key, branch, failure).await.map(|()| true);
        }
        let is_empty = self.transactions.get(key).is_some_and(|known| known.membership.is_idle());
        let clock = Arc::clone(&self.broker.service.clock);
        let deadline = clock.now() + MEMBERS_TIMEOUT;
        loop {
            let reason = match self.while_serving(Box::pin(branch.seal(prepares))).await? {
                Ok(true) => return Ok(true),
                Ok(false) if clock.now() < deadline => {
                    // Another connection may be waiting for this one in the same way.
                    self.check_branches().await?;
                    self.while_serving(clock.sleep(CHECK_DELAY_MIN)).await?;
                    continue;
                }
                Err(XaError::NotFound | XaError::Disabled(_)) if is_empty => {
                    self.note_state(
                        key,
                        BranchState::Ended { outcome: Outcome::Committed, is_heuristic: false },
                    );
                    return Ok(false);
                }
                Ok(false) => "one of its connections did not store its work in time".to_owned(),
                Err(XaError::Unavailable(reason)) => reason,
                Err(error) => return self.finish_branch(key, Outcome::Aborted, Err(error)).map(|()| true),
            };
            // The request may have prepared the branch, so only the coordinator can say that it is rolled back.
            let state = self.while_serving(Box::pin(branch.abandon())).await?.map_err(failure_of)?;
            if state == (BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false }) {
                return self
                    .finish_branch(key, Outcome::Aborted, Err(XaError::RolledBack(reason)))
                    .map(|()| true);
            }
            return Ok(true);
        }
    }

    /// Rolls back a branch whose work has failed here. Succeeds if that work was only the replay of a prepared branch.
    async fn give_up(&mut self, head: Head, key: &Key, branch: &XaBranch, failure: Failure) -> Handled {
        let is_fatal = matches!(failure, Failure::Fatal(_));
        let reason = failure.to_string();
        if let Some(transaction) = self.transactions.get_mut(key) {
            transaction.fail(failure);
        }
        let abandoned = self.while_serving(Box::pin(branch.abandon())).await?;
        let error = match abandoned {
            // Without a failover, the work is no repetition, and nobody has asked to prepare it.
            _ if self.client.returned_at.is_none() => XaError::RolledBack(reason),
            Ok(BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false })
            | Err(XaError::Disabled(_)) => XaError::RolledBack(reason),
            Ok(_) => {
                self.drop_branch(key);
                return Ok(());
            }
            Err(error) => return Err(failure_of(error)),
        };
        self.drop_branch(key);
        let exception = Exception::from(error);
        if !is_fatal {
            return Err(exception.into());
        }
        self.answer(head, Err(&exception));
        Err(Failure::Answered(exception))
    }

    pub(super) async fn roll_back_branch(&mut self, key: &Key, branch: &XaBranch) -> Handled {
        let is_known = self.transactions.contains_key(key);
        let is_only_here = self.client.returned_at.is_none()
            && self.transactions.get(key).is_some_and(|known| !known.membership.has_stored);
        let outcome = match self.while_serving(Box::pin(branch.roll_back())).await? {
            Err(XaError::NotFound | XaError::Disabled(_)) if is_known => Ok(()),
            // The branch cannot be prepared without this connection's work, and times out.
            Err(XaError::Unavailable(_)) if is_only_here => Ok(()),
            outcome => outcome,
        };
        self.finish_branch(key, Outcome::Aborted, outcome)
    }

    /// Applies the result of a request for `wanted` to the connection's work.
    pub(super) fn finish_branch(
        &mut self,
        key: &Key,
        wanted: Outcome,
        result: Result<(), XaError>,
    ) -> Handled {
        let outcome = match &result {
            Ok(()) => Some(wanted),
            Err(XaError::Heuristic(outcome)) => Some(*outcome),
            Err(XaError::RolledBack(_) | XaError::NotFound | XaError::Disabled(_)) => Some(Outcome::Aborted),
            Err(XaError::InvalidState(_) | XaError::Unavailable(_)) => None,
        };
        if let Some(outcome) = outcome {
            self.note_state(key, BranchState::Ended { outcome, is_heuristic: false });
        }
        result.map_err(failure_of)
    }

    /// Forgets a branch once nothing in the connection waits for its outcome.
    pub(super) fn note_state(&mut self, key: &Key, state: BranchState) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        match state {
            BranchState::Ended { outcome: Outcome::Committed, .. } if transaction.membership.has_stored => {
                for (_, known) in std::mem::take(&mut transaction.acknowledged) {
                    known.receipt.settle(&mut self.links, Some(Settlement::Acknowledge));
                }
            }
            BranchState::Ended { .. } => {}
            BranchState::Prepared if transaction.acknowledged.is_empty() => {}
            _ => return,
        }
        self.drop_branch(key);
    }

    fn drop_branch(&mut self, key: &Key) {
        if let Some(transaction) = self.transactions.remove(key) {
            self.roll_back(transaction);
        }
    }
}
