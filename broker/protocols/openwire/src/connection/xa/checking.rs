//! Follows the branches that go on through another connection, and abandons those of a closing one.

use std::time::Duration;

use magnetar_broker_queue::xa::{BranchState, XaBranch, XaError};
use magnetar_broker_topic::transactions::Outcome;

use crate::connection::transactions::{Key, Transaction};
use crate::connection::{Connection, Handled};

/// The longest delay between the checks of a branch.
const CHECK_DELAY_MAX: Duration = Duration::from_secs(1);

impl Connection<'_> {
    pub(super) fn check_later(&mut self, key: &Key, delay: Duration) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        let at = self.broker.service.clock.now() + delay;
        transaction.membership.check = Some((at, delay));
        self.branches.check_at = Some(self.branches.check_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Follows the branches that are prepared or finished through another connection.
    pub(in crate::connection) async fn check_branches(&mut self) -> Handled {
        if !std::mem::take(&mut self.branches.is_check_due) {
            return Ok(());
        }
        let now = self.broker.service.clock.now();
        let mut due = Vec::new();
        for (key, transaction) in &self.transactions {
            match (key, transaction.membership.check) {
                (Key::Xa(xid), Some((at, delay))) if at <= now => due.push((xid.clone(), delay)),
                (_, Some((at, _))) => {
                    self.branches.check_at =
                        Some(self.branches.check_at.map_or(at, |earlier| earlier.min(at)))
                }
                (_, None) => {}
            }
        }
        let mut is_available = true;
        for (xid, delay) in due {
            let branch = self.broker.layer.xa_branch(&self.client.namespace, &xid, self.plain_actor());
            let key = Key::Xa(xid);
            self.check_later(&key, (2 * delay).min(CHECK_DELAY_MAX));
            // One wait for a coordinator is enough, because the client's commands wait meanwhile.
            if is_available {
                is_available = self.check_branch(&key, &branch).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the branch's coordinator has answered.
    async fn check_branch(&mut self, key: &Key, branch: &XaBranch) -> Handled<bool> {
        let state = match self.while_serving(Box::pin(branch.peek())).await? {
            Ok(state) => state,
            Err(XaError::NotFound) => BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false },
            Err(_) => return Ok(false),
        };
        match state {
            BranchState::Sealed => self.store_work(key, branch).await?,
            // The transaction manager may still ask this connection, and must then learn of the rollback.
            BranchState::Ended { outcome: Outcome::Aborted, .. } => self.discard_work(key),
            state => self.note_state(key, state),
        }
        let has_failed = self.transactions.get(key).is_some_and(Transaction::has_failed);
        if state == BranchState::Sealed && has_failed {
            self.discard_work(key);
            // The other connection gives up by itself if the coordinator is unavailable.
            return Ok(self.while_serving(Box::pin(branch.abandon())).await?.is_ok());
        }
        Ok(true)
    }

    /// Rolls back the branches that a closing connection has joined, unless they are prepared.
    pub(in crate::connection) fn abandon_branches(&self) {
        for (key, transaction) in &self.transactions {
            if let Key::Xa(xid) = key
                && transaction.membership.claim.is_some()
            {
                let branch = self.broker.layer.xa_branch(&self.client.namespace, xid, self.plain_actor());
                // After a failure, the branch times out.
                self.broker.layer.spawn(async move { _ = branch.abandon().await });
            }
        }
    }
}
