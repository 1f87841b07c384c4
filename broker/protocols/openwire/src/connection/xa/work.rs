//! Ends a connection's work in a branch, and hands it over to the branch or discards it.

use magnetar_broker_queue::xa::XaBranch;
use magnetar_proto_openwire::commands::Head;

use super::{CHECK_DELAY_MIN, failure_of};
use crate::connection::transactions::Key;
use crate::connection::{Connection, Failure, Handled};
use crate::exception::Code;

impl Connection<'_> {
    fn connection_number(&mut self) -> u64 {
        *self.branches.connection.get_or_insert_with(|| self.broker.new_id())
    }

    /// Ends a session's work, and makes sure that the branch is not committed without it.
    pub(super) async fn end_work(&mut self, head: Head, key: &Key, branch: &XaBranch) -> Handled {
        let began_with = self.transactions.get(key).and_then(|known| known.membership.began_with);
        let has_none = self.transactions.get(key).is_some_and(|known| known.acknowledged.is_empty());
        let is_torn = began_with.is_some_and(|first| self.may_lack_acknowledgements(first, head.id))
            || (has_none && self.suspect_withheld_acknowledgements());
        let Some(transaction) = self.transactions.get_mut(key) else {
            // The work may have been lost, unless the branch was rolled back before its end.
            return self.while_serving(Box::pin(branch.abandon())).await?.map(drop).map_err(failure_of);
        };
        transaction.membership.sessions = transaction.membership.sessions.saturating_sub(1);
        if is_torn {
            transaction
                .fail(Code::RolledBack.because("a failover may have lost its acknowledgements").into());
        }
        if transaction.has_failed() {
            self.discard_work(key);
            return self.while_serving(Box::pin(branch.abandon())).await?.map(drop).map_err(failure_of);
        }
        if transaction.is_empty() {
            return Ok(());
        }
        let connection = self.connection_number();
        let client = self.client.owner;
        let joined = self.while_serving(Box::pin(branch.join(client, connection))).await?;
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        match joined {
            Ok(claim) => {
                transaction.membership.claim = Some(claim);
                self.check_later(key, CHECK_DELAY_MIN);
                Ok(())
            }
            Err(error) => {
                transaction.fail(Code::RolledBack.because(&error).into());
                self.discard_work(key);
                Err(failure_of(error))
            }
        }
    }

    /// Rolls back the connection's work in a branch, and keeps only the reason.
    pub(in crate::connection) fn discard_work(&mut self, key: &Key) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        transaction.fail(Code::RolledBack.because("it was rolled back through another connection").into());
        transaction.membership.claim = None;
        transaction.membership.check = None;
        let work = transaction.take_work();
        self.roll_back(work);
    }

    /// Hands the connection's work over to the branch. A failure is kept in the transaction.
    pub(super) async fn store_work(&mut self, key: &Key, branch: &XaBranch) -> Handled {
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        if transaction.has_failed() || transaction.membership.has_stored {
            return Ok(());
        }
        if transaction.membership.sessions > 0 {
            transaction.fail(Code::RolledBack.because("a session had not ended its work").into());
            return Ok(());
        }
        let Some(claim) = transaction.membership.claim.clone() else { return Ok(()) };
        let sends = transaction.sends.take();
        let acknowledgements = self.acknowledgements_of(key);
        let count = acknowledgements.message_count();
        let connection = self.connection_number();
        let stored = match self.acknowledge_in(&claim, &acknowledgements).await {
            Ok(()) => {
                let stored = self.while_serving(Box::pin(branch.store(connection, &sends, count))).await?;
                stored.map_err(|error| Code::RolledBack.because(error))
            }
            Err(Failure::Fatal(error)) if error.code == Code::RolledBack => Err(error),
            Err(failure) => return Err(failure),
        };
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        match stored {
            // The client has messages that their queues may have taken back, and could never commit those.
            Err(error) if count > 0 => transaction.fail(Failure::Fatal(error)),
            Err(error) => transaction.fail(error.into()),
            Ok(()) => {
                transaction.membership.has_stored = true;
                transaction.sends.release(&mut self.sending.window);
                // Only the messages of queues without a stored cursor wait here for the outcome.
                let links = &mut self.links;
                transaction.acknowledged.retain(|(_, known)| {
                    let is_pending =
                        known.receipt.deliveries().any(|(link, _)| acknowledgements.covers(link));
                    if is_pending {
                        known.receipt.settle(links, None);
                    }
                    !is_pending
                });
            }
        }
        Ok(())
    }
}
