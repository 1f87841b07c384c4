//! Holds a producer's messages back, in order, until the topic has joined their transactions.

use magnetar_proto_pulsar::message::summarize_entry;

use super::Publishing;
use super::appending::cost;
use super::interruption::Interruption;
use crate::client::ConnectionId;
use crate::error::TopicError;
use crate::index::SequenceError;
use crate::request::{ProducerKey, Publish};
use crate::state::TopicState;
use crate::transactions::{Claim, TransactionError, TransactionId};

/// A message whose relation to a transaction is settled.
pub(super) struct Queued {
    pub(super) publish: Publish,
    pub(super) membership: Membership,
    /// The time at which the message was ready to be appended, on the broker's clock.
    pub(super) arrived: std::time::Duration,
}

pub(super) enum Membership {
    Plain,
    /// The message is part of this transaction. With `starts_at_zero`, the transaction's first batch must have the
    /// sequence number 0.
    Of {
        id: TransactionId,
        starts_at_zero: bool,
    },
    Refused(Box<TopicError>),
}

/// A message that waits for a join, or behind one that does.
pub(super) struct Held {
    publish: Publish,
    /// The message's membership, or the claim that the coordinator has yet to verify.
    verified: Result<Membership, Claim>,
}

impl Publishing {
    /// Publishes a message of a topic that has transactions. `claim` is `None` for a message outside them.
    pub(super) fn publish_among_transactions(&mut self, mut publish: Publish, state: &mut TopicState) {
        let claim = publish.transaction.take().map(|claim| *claim);
        let key = publish.key;
        let Some(producer) = self.producers.get_mut(key) else { return };
        if producer.closing.is_some() || producer.interruption.is_some() {
            return;
        }
        let verified = match claim {
            Some(claim) if producer.stale_claim.as_deref() != Some(&claim) || names_transaction(&publish) => {
                verify(claim, key, state)
            }
            _ => Ok(Membership::Plain),
        };
        match verified {
            Ok(membership) if producer.held.is_empty() => {
                self.enqueue(Queued { publish, membership, arrived: state.now() }, state)
            }
            verified => producer.held.push_back(Held { publish, verified }),
        }
    }

    /// Releases the messages that waited for a join. `error` is the reason if the join failed.
    pub(crate) fn on_joined(
        &mut self,
        key: ProducerKey,
        claim: &Claim,
        error: Option<&TransactionError>,
        state: &mut TopicState,
    ) {
        if error.is_some_and(TransactionError::is_transient) {
            // The client reconnects, and resends its messages in order.
            return self.interrupt(key, Interruption::Forbidden);
        }
        let Some(producer) = self.producers.get_mut(key) else { return };
        if let Some(error) = error {
            let is_stale = producer.repeats_claims
                && matches!(
                    (claim, error),
                    (Claim::Id { .. }, TransactionError::Ended { by_client: true, .. })
                );
            for held in producer.held.iter_mut().filter(|held| held.verified.as_ref().err() == Some(claim)) {
                // The Go client keeps a transaction's id in the commands of its later, plain batches.
                held.verified = Ok(if is_stale && !names_transaction(&held.publish) {
                    Membership::Plain
                } else {
                    refusal(error)
                });
            }
            if is_stale {
                producer.stale_claim = Some(Box::new(claim.clone()));
            }
        }
        while let Some(Held { publish, verified }) = producer.held.pop_front() {
            match verified.or_else(|claim| verify(claim, key, state)) {
                Ok(membership) => {
                    let queued = Queued { publish, membership, arrived: state.now() };
                    self.deferred_bytes += cost(&queued);
                    self.deferred.push_back(queued);
                }
                verified => {
                    producer.held.push_front(Held { publish, verified });
                    break;
                }
            }
        }
        if error.is_none() {
            self.producers.transactional.insert(key.connection);
        }
        self.retry_deferred(state);
    }

    /// Returns whether a producer of this connection has written in a transaction, and is still connected.
    pub(crate) fn has_transactional_producer(&self, connection: ConnectionId) -> bool {
        self.producers.transactional.contains(&connection)
    }
}

/// Returns the membership of a claim that is already verified. Otherwise starts a join, and returns the claim.
fn verify(claim: Claim, producer: ProducerKey, state: &mut TopicState) -> Result<Membership, Claim> {
    if let Err(error) = state.log.stored() {
        return Ok(Membership::Refused(Box::new(error)));
    }
    if state.terminated {
        return Ok(Membership::Refused(Box::new(TopicError::Terminated)));
    }
    if let Some(id) = state.transactions().writable(&claim) {
        return Ok(Membership::Of {
            id,
            starts_at_zero: matches!(claim, Claim::Producer { is_implicit: true, .. }),
        });
    }
    state.join_for_producer(&claim, producer);
    Err(claim)
}

/// Returns whether the message's own metadata has a transaction id.
fn names_transaction(publish: &Publish) -> bool {
    summarize_entry(&publish.headers_and_payload).is_ok_and(|summary| summary.txn.is_some())
}

fn refusal(error: &TransactionError) -> Membership {
    Membership::Refused(Box::new(match error {
        TransactionError::Fenced => TopicError::Sequence(SequenceError::StaleEpoch),
        error => TopicError::NotAllowed(format!("the message cannot be part of its transaction: {error}")),
    }))
}
