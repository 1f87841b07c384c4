//! Joins a transaction before the topic stores its first entry or acknowledgement. The requests wait meanwhile.

use futures::FutureExt;
use magnetar_common::runtime::chained;
use tokio::sync::oneshot;

use super::{
    Claim, Decision, Event, Participant, TransactionError, TransactionId, TransactionInfo, Transactions,
};
use crate::actor::Topic;
use crate::client::ConnectionId;
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::operation::{Operation, Requester, Subject};
use crate::request::{Acks, ConsumerKey, ProducerKey};
use crate::state::TopicState;
use crate::subscription::AckReply;

/// A join that waits for its coordinator. The publish budget and the connections' request limits bound the number
/// of waiting requests.
pub(super) struct Joining {
    participant: Participant,
    /// Whether the transaction has ended since the join was sent, so that a success would be outdated.
    is_overtaken: bool,
    producers: Vec<ProducerKey>,
    acks: Vec<(ConsumerKey, Acks, AckReply)>,
}

impl Handle {
    /// Starts to join a transaction whose first entry a connection is about to send, so that the entry waits less. This
    /// is only a hint. It is ignored unless the connection has a producer here that has used a transaction before.
    pub fn expect_transaction(&self, connection: ConnectionId, claim: Claim) {
        self.send(Message::Request(Box::new(move |topic| topic.join_early(connection, &claim))));
    }

    /// Acknowledges messages as part of a transaction. The request is queued at once, and the future resolves when
    /// the pending acknowledgement is durable.
    pub fn ack_in(
        &self,
        key: ConsumerKey,
        acks: Acks,
        claim: Claim,
    ) -> impl Future<Output = Result<(), TransactionError>> + use<> {
        let (reply, result) = oneshot::channel();
        self.send(Message::Request(Box::new(move |topic| topic.ack_in(key, acks, claim, reply))));
        let closed = |_| {
            Err(TransactionError::Unavailable(
                "the topic closed before the acknowledgement was durable".into(),
            ))
        };
        result.map(move |result| result.unwrap_or_else(closed))
    }
}

impl Transactions {
    /// Returns the transaction of a claim, if its entries can be stored without asking the coordinator.
    pub(crate) fn writable(&self, claim: &Claim) -> Option<TransactionId> {
        self.table.verified(claim).filter(|_| self.has_storage())
    }

    /// Makes the joins that a decision may have overtaken ask again.
    pub(super) fn overtake_joins(&mut self, decision: &Decision) {
        let lowest = match decision.producer {
            Some(producer) => {
                Claim::Producer { producer, name: String::new(), is_implicit: false, role: None }
            }
            None => Claim::Id { id: decision.id, role: None },
        };
        let is_affected = |claim: &Claim| match claim {
            Claim::Id { id, .. } => *id == decision.id,
            Claim::Producer { producer, .. } => Some(*producer) == decision.producer,
        };
        let affected = self.joining.range_mut(lowest..).take_while(|(claim, _)| is_affected(claim));
        for (_, joining) in affected {
            joining.is_overtaken = true;
        }
    }
}

impl TopicState {
    /// Joins the transaction for a producer that has an entry of it, unless a join is in progress.
    pub(crate) fn join_for_producer(&mut self, claim: &Claim, producer: ProducerKey) {
        let joining = self.join(claim, |topic| Participant::Topic(topic.to_owned()));
        if !joining.producers.contains(&producer) {
            joining.producers.push(producer);
        }
    }

    fn join(&mut self, claim: &Claim, participant: impl FnOnce(&str) -> Participant) -> &mut Joining {
        if !self.transactions().joining.contains_key(claim) {
            let participant = participant(&self.name);
            self.send_join(
                claim.clone(),
                Joining { participant, is_overtaken: false, producers: Vec::new(), acks: Vec::new() },
            );
        }
        self.transactions().joining.get_mut(claim).expect("the join was inserted above")
    }

    fn send_join(&mut self, claim: Claim, joining: Joining) {
        let seen = self.transactions().seen.newest(&claim);
        let coordinators = self.env.coordinators.as_deref();
        let request = coordinators
            .map(|coordinators| coordinators.join(claim.clone(), joining.participant.clone(), seen));
        self.transactions().joining.insert(claim.clone(), joining);
        let events = self.events.clone();
        tokio::spawn(chained(async move {
            let result = match request {
                Some(request) => request.await,
                None => Err(TransactionError::NotAllowed(
                    "this topic has no access to transaction coordinators".into(),
                )),
            };
            // The result is dropped if the topic has closed meanwhile.
            events.send(Event::Joined(claim, result));
        }));
    }
}

impl Topic {
    fn join_early(&mut self, connection: ConnectionId, claim: &Claim) {
        if self.publishing.has_transactional_producer(connection)
            && !self.state.transactions().is_full()
            && self.state.transactions().table.verified(claim).is_none()
        {
            self.state.join(claim, |topic| Participant::Topic(topic.to_owned()));
        }
    }

    fn ack_in(&mut self, key: ConsumerKey, acks: Acks, claim: Claim, reply: AckReply) {
        if let Err(error) = self.state.log.stored() {
            return drop(reply.send(Err(TransactionError::NotAllowed(error.to_string()))));
        }
        if let Some(id) = self.state.transactions().table.verified(&claim) {
            return self.subscriptions.ack_pending(key, acks, id, reply, &mut self.state);
        }
        let Some(name) = self.subscriptions.of(key) else {
            return drop(reply.send(Err(TransactionError::Unavailable("the consumer is closed".into()))));
        };
        let participant =
            |topic: &str| Participant::Subscription { topic: topic.to_owned(), name: name.to_string() };
        self.state.join(&claim, participant).acks.push((key, acks, reply));
    }

    pub(super) fn on_joined(&mut self, claim: Claim, result: Result<TransactionInfo, TransactionError>) {
        // Another join may have made a change that is not durable yet.
        let is_unsettled = self.state.operations.has(&Subject::Transactions);
        self.prepare_join(claim, result, is_unsettled);
    }

    /// Stores what the waiting requests need from the topic's first transaction. More requests may join them meanwhile.
    fn prepare_join(
        &mut self,
        claim: Claim,
        result: Result<TransactionInfo, TransactionError>,
        must_wait: bool,
    ) {
        let is_marked = self.state.log.stored().is_ok_and(|ml| crate::uses_transactions(ml.properties()));
        let transactions = self.state.transactions();
        let joining = &transactions.joining[&claim];
        let needs_storage = !joining.producers.is_empty() && !transactions.has_storage();
        let needs_mark = !joining.acks.is_empty() && (!is_marked || must_wait);
        if result.is_err() || !(needs_storage || needs_mark) {
            return self.finish_join(claim, result);
        }
        let prepare = async move |operation: Operation| {
            if needs_mark {
                operation.record(|topic| topic.state.note_transactional_acks()).await?;
            }
            if needs_storage { operation.prepare_transaction_storage().await } else { Ok(()) }
        };
        self.request_operation(Subject::Transactions, Requester::Other, prepare, |topic, outcome| {
            let outcome = outcome.map_err(|error| TransactionError::Unavailable(error.to_string()));
            topic.prepare_join(claim, outcome.and(result), false);
        });
    }

    fn finish_join(&mut self, claim: Claim, result: Result<TransactionInfo, TransactionError>) {
        let joining = self.state.transactions().joining.remove(&claim).expect("each join has one response");
        let joined = match result {
            Ok(_) if self.state.transactions().is_full() && !joining.producers.is_empty() => {
                Err(TransactionError::NotAllowed(
                    "the topic stores too many aborted messages; reduce its backlog or its retention".into(),
                ))
            }
            Ok(info)
                if !joining.is_overtaken && self.state.transactions().table.join(&claim, info.clone()) =>
            {
                self.state.transactions().seen.note_join(&claim, info.id);
                Ok(info.id)
            }
            // The coordinator now reports the end, or names the producer's next transaction.
            Ok(_) if joining.is_overtaken => {
                return self.state.send_join(claim, Joining { is_overtaken: false, ..joining });
            }
            Ok(_) => Err(TransactionError::Busy),
            Err(error) => Err(error),
        };
        for (key, acks, reply) in joining.acks {
            match &joined {
                Ok(id) => self.subscriptions.ack_pending(key, acks, *id, reply, &mut self.state),
                Err(error) => drop(reply.send(Err(error.clone()))),
            }
        }
        for producer in joining.producers {
            self.publishing.on_joined(producer, &claim, joined.as_ref().err(), &mut self.state);
        }
    }
}
