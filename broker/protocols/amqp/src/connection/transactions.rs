//! Implements the class `tx`. A channel keeps its publishes and settlements until the commit, which runs them as one
//! transaction of the broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_queue::forms::amqp::{MESSAGE_COST_BYTES, Message};
use magnetar_broker_queue::session::{Acknowledgements, Uncommitted};
use magnetar_broker_queue::{Commit, REQUEST_TIMEOUT, Settlement};
use magnetar_broker_topic::transactions::Claim;
use magnetar_proto_amqp::Method;
use magnetar_proto_amqp::tx::AMQPMethod;

use super::channel::unexpected_method;
use super::consuming::Unacknowledged;
use super::publishing::{Awaiting, Publishing};
use super::{Connection, Failure, Handled};
use crate::exception::{Code, Exception};
use crate::publication::Publication;

#[derive(Default)]
pub(super) struct Transaction {
    /// The messages, each with its `mandatory` flag.
    publications: Uncommitted<(Publication, bool)>,
    settlements: Vec<(u64, Unacknowledged, Settlement)>,
}

impl Transaction {
    pub(super) fn add_settlements(&mut self, settled: Vec<(u64, Unacknowledged)>, how: Settlement) {
        self.settlements.extend(settled.into_iter().map(|(tag, held)| (tag, held, how)));
    }

    pub(super) fn deliveries(&self) -> impl Iterator<Item = &Unacknowledged> {
        self.settlements.iter().map(|(_, held, _)| held)
    }
}

impl Connection {
    pub(super) async fn on_tx(&mut self, number: u16, method: &AMQPMethod) -> Handled {
        let channel = self.channel(number);
        let answer = match (method, channel.transaction.as_deref_mut()) {
            (AMQPMethod::Select(_), _) if channel.confirms.is_some() => {
                return Err(Code::PreconditionFailed.because("cannot switch from confirm to tx mode").into());
            }
            (AMQPMethod::Select(_), _) => {
                channel.transaction.get_or_insert_default();
                AMQPMethod::SelectOk(Default::default())
            }
            (AMQPMethod::Commit(_) | AMQPMethod::Rollback(_), None) => {
                return Err(Code::PreconditionFailed.because("channel is not transactional").into());
            }
            (AMQPMethod::Rollback(_), Some(transaction)) => {
                let transaction = std::mem::take(transaction);
                let mut unsettled = self.discard(transaction);
                self.channel(number).unacknowledged.append(&mut unsettled);
                AMQPMethod::RollbackOk(Default::default())
            }
            (AMQPMethod::Commit(_), Some(_)) => {
                self.commit(number).await?;
                AMQPMethod::CommitOk(Default::default())
            }
            _ => return Err(unexpected_method()),
        };
        self.answer(number, false, Method::Tx(answer));
        Ok(())
    }

    pub(super) fn add_to_transaction(
        &mut self,
        number: u16,
        mut publication: Publication,
        is_mandatory: bool,
    ) -> Handled {
        if publication.queues.is_empty() {
            // The body may be a slice of the read buffer.
            publication.message.body = publication.message.body.to_vec().into();
        } else if !publication.is_reply {
            publication.message = Message::default();
        }
        let bytes = publication.message.cost()
            + publication.entry.len()
            + MESSAGE_COST_BYTES * publication.queues.len();
        let channel = self.channels.get_mut(&number).expect("the caller has found the channel");
        let publications = &mut channel.transaction.get_or_insert_default().publications;
        publications
            .add(&mut self.publishing.window, [(publication, is_mandatory)], bytes)
            .map_err(|error| Code::PreconditionFailed.because(error).into())
    }

    /// Drops a transaction's messages, and returns its deliveries by their tags.
    pub(super) fn discard(&mut self, mut transaction: Transaction) -> BTreeMap<u64, Unacknowledged> {
        transaction.publications.release(&mut self.publishing.window);
        transaction.settlements.into_iter().map(|(tag, held, _)| (tag, held)).collect()
    }

    /// Commits a channel's transaction. The settlements stay in the channel until the end, so that a failure requeues them.
    async fn commit(&mut self, number: u16) -> Handled {
        let transaction =
            self.channels.get_mut(&number).and_then(|channel| channel.transaction.as_deref_mut());
        let transaction = transaction.expect("the caller has found the transaction");
        let publications = transaction.publications.take();
        transaction.publications.release(&mut self.publishing.window);
        let mut acknowledgements = Acknowledgements::default();
        for (_, held, _) in
            transaction.settlements.iter().filter(|(_, _, how)| *how == Settlement::Acknowledge)
        {
            let Some(message) = held.message else { continue };
            // The message is delivered again, so the transaction's results would be published twice.
            if !acknowledgements.add(&self.links, held.link, message) {
                return Err(failed("the queue of an acknowledged message has moved or was deleted").into());
            }
        }
        let needs_transaction = acknowledgements.need_transaction(
            publications
                .iter()
                .flat_map(|(publication, _)| &publication.queues)
                .map(|queue| &queue.definition),
        );
        if needs_transaction {
            self.commit_durable_part(&publications, &acknowledgements).await?;
        } else {
            self.publish_copies(&publications, true, None).await?;
        }
        self.publish_copies(&publications, false, None).await?;
        for (publication, is_mandatory) in publications {
            self.finish_publish(number, publication, is_mandatory);
        }
        let settlements = self
            .channel(number)
            .transaction
            .as_deref_mut()
            .map(std::mem::take)
            .unwrap_or_default()
            .settlements;
        for (_, held, how) in settlements {
            let is_done = how == Settlement::Acknowledge && acknowledgements.covers(held.link);
            self.finish_delivery(number, &held, (!is_done).then_some(how));
        }
        Ok(())
    }

    async fn commit_durable_part(
        &mut self,
        publications: &[(Publication, bool)],
        acknowledgements: &Acknowledgements,
    ) -> Handled {
        let role = self.host.caller.principal().map(str::to_owned);
        let service = Arc::clone(&self.host.amqp.service);
        let begin = Commit::begin(service, role, self.host.connection.unwrap_or(0));
        let commit = self.while_serving(begin).await?.map_err(failed)?;
        let claim = commit.claim();
        let mut written = self.publish_copies(publications, true, Some(&claim)).await;
        for at_queue in acknowledgements.queues() {
            written = match written {
                Ok(()) if !at_queue.are_held(&self.links) => {
                    Err(failed("the queue of an acknowledged message has moved").into())
                }
                Ok(()) => self.ask(&at_queue.queue, at_queue.request(&claim)).await.map(drop),
                failure => failure,
            };
        }
        let ended = self.while_serving(commit.end(written.is_ok())).await?;
        written.map_err(|failure| match failure {
            Failure::Exception(error) => failed(error.reason).into(),
            other => other,
        })?;
        ended.map_err(|error| match error {
            _ if error.is_transient() => Code::InternalError
                .because(format_args!("the outcome of the commit is unknown: {error}"))
                .into(),
            _ => failed(error).into(),
        })
    }

    /// Sends the copies for the durable queues, or those for the queues in memory, and waits for their outcomes.
    async fn publish_copies(
        &mut self,
        publications: &[(Publication, bool)],
        are_stored: bool,
        claim: Option<&Claim>,
    ) -> Handled {
        for (publication, _) in publications {
            for queue in publication.queues.iter().filter(|queue| queue.is_stored() == are_stored) {
                if !self.publishing.commit.may_send(&self.publishing.window) {
                    self.await_copies(|publishing| publishing.commit.may_send(&publishing.window)).await?;
                }
                self.send_copy(publication, queue, Awaiting::Commit, claim, None);
            }
        }
        self.await_copies(|publishing| publishing.commit.is_done()).await?;
        Ok(self.publishing.commit.take_result()?)
    }

    async fn await_copies(&mut self, is_done: fn(&Publishing) -> bool) -> Handled {
        if !self.serve_until(REQUEST_TIMEOUT, |connection| is_done(&connection.publishing)).await? {
            // The outcomes would be taken for those of the next commit, so the whole connection ends.
            self.closer.closed.trigger();
            return Err(Code::InternalError
                .because("the queues did not confirm the messages of a commit in time")
                .into());
        }
        Ok(())
    }
}

fn failed(reason: impl std::fmt::Display) -> Exception {
    Code::PreconditionFailed.because(format_args!("the transaction was rolled back: {reason}"))
}
