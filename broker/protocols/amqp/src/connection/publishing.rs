//! Assembles a client's messages from their frames, sends them to their queues, and confirms them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magnetar_broker_core::session::{Payer, Permit, RequestCharge, UNCHARGED_BYTES};
use magnetar_broker_queue::forms::amqp::Message;
use magnetar_broker_queue::host::{Publisher, may_produce};
use magnetar_broker_queue::session::{CommitCopies, CopyCost, PublishWindow};
use magnetar_broker_queue::topology::DeclaredQueue;
use magnetar_broker_queue::{Attempt, Outcome};
use magnetar_broker_topic::accounts::Purpose;
use magnetar_broker_topic::transactions::Claim;
use magnetar_proto_amqp::frame::{self, Frame, MethodId};
use magnetar_proto_amqp::properties::Properties;
use magnetar_proto_amqp::{Method, basic};

use super::output::short;
use super::{Connection, Handled};
use crate::exception::{Code, Exception};
use crate::host::Host;
use crate::publication::{Publication, View};

/// Maximum number of exchanges for which a connection keeps its permission.
const EXCHANGES_MAX: usize = 256;

const NO_ROUTE: u16 = 312;

/// A message whose frames are still arriving.
pub(super) struct Incoming {
    method: basic::Publish,
    /// The announced size of the body and the properties, once the header frame has arrived.
    header: Option<(usize, Bytes)>,
    body: BytesMut,
}

impl Incoming {
    /// Returns whether a frame is of the type that comes next on a channel with this incomplete message, or without one.
    pub(super) fn accepts(incoming: Option<&Incoming>, frame: &Frame) -> bool {
        match incoming {
            None => matches!(frame, Frame::Method(..)),
            Some(Incoming { header: None, .. }) => matches!(frame, Frame::Header { .. }),
            Some(_) => matches!(frame, Frame::Body(_)),
        }
    }

    /// Returns the error for a frame that [`Self::accepts`] has refused, and the method that it names.
    pub(super) fn unexpected(incoming: Option<&Incoming>) -> (Exception, MethodId) {
        let (expected, got, cause) = match incoming {
            None => ("method frame", "method", MethodId::default()),
            Some(Incoming { header: None, .. }) => {
                ("content header for class 60", "content header", MethodId::PUBLISH)
            }
            Some(_) => ("content body", "content body", MethodId::PUBLISH),
        };
        (
            Code::UnexpectedFrame.because(format_args!("expected {expected}, got non {got} frame instead")),
            cause,
        )
    }

    fn bytes(&self) -> usize {
        self.header.as_ref().map_or(0, |(_, properties)| properties.len()) + self.body.len()
    }
}

/// The recipient of the outcome of a copy.
#[derive(Clone, Copy)]
pub(super) enum Awaiting {
    /// The channel with this number and id, and the message's number if the channel has confirms.
    Channel(u16, u64, Option<u64>),
    Commit,
}

/// The note about one copy of a message that is on its way to a queue.
pub(super) struct Sent {
    awaiting: Awaiting,
    cost: CopyCost,
    _charge: Option<Arc<RequestCharge>>,
}

pub(super) struct Publishing {
    /// The permissions to produce, by the id of the queue.
    permits: BTreeMap<(u64, Publisher), Permit>,
    /// The permissions for the exchanges that the client has used lately.
    exchanges: BTreeMap<String, (Publisher, Permit)>,
    pub(super) window: PublishWindow,
    /// The bytes of incomplete messages on all channels, and their charge once they are large.
    incoming_bytes: usize,
    charge: Option<Arc<RequestCharge>>,
    pub(super) commit: CommitCopies<Exception>,
    /// The last refusal of a message without confirms whose channel had ended.
    pub(super) loss: Option<Exception>,
    /// The channels that may have confirms to send.
    due_channels: BTreeSet<u16>,
}

impl Publishing {
    pub(super) fn new(host: &Host) -> Self {
        Publishing {
            permits: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            window: PublishWindow::new(&host.amqp.account_of(&host.namespace)),
            incoming_bytes: 0,
            charge: None,
            commit: CommitCopies::default(),
            loss: None,
            due_channels: BTreeSet::new(),
        }
    }

    pub(super) fn keep_permits(&mut self, is_needed: impl Fn(u64) -> bool) {
        self.permits.retain(|(queue, _), _| self.window.has_uncommitted() || is_needed(*queue));
        // An active publisher keeps its permits, so that it does not depend on the metadata store.
        if self.permits.is_empty() {
            self.exchanges.clear();
        }
    }

    /// Stops counting a message that is complete or was abandoned.
    pub(super) fn forget(&mut self, incoming: Option<Incoming>) {
        self.incoming_bytes -= incoming.as_ref().map_or(0, Incoming::bytes);
        if self.incoming_bytes <= UNCHARGED_BYTES {
            self.charge = None;
        }
    }
}

impl Connection {
    pub(super) fn on_publish(&mut self, number: u16, method: basic::Publish) -> Handled {
        if method.immediate {
            return Err(Code::NotImplemented.because("immediate=true").into());
        }
        self.channel(number).incoming = Some(Incoming { method, header: None, body: BytesMut::new() });
        Ok(())
    }

    pub(super) async fn on_header(&mut self, number: u16, body_bytes: u64, properties: &[u8]) -> Handled {
        let size = self.host.check_body_size(body_bytes);
        self.method = MethodId::PUBLISH;
        let incoming = self.channel(number).incoming.as_mut().expect("a method precedes the header");
        size?;
        // A slice would keep the whole read buffer for as long as the client delays the body.
        incoming.header = Some((body_bytes as usize, Bytes::copy_from_slice(properties)));
        self.publishing.incoming_bytes += properties.len();
        self.on_body(number, Bytes::new()).await
    }

    pub(super) async fn on_body(&mut self, number: u16, part: Bytes) -> Handled {
        self.method = MethodId::PUBLISH;
        let Some(Incoming { header: Some((body_bytes, _)), body, .. }) = &mut self.channel(number).incoming
        else {
            unreachable!("a header precedes the body")
        };
        let missing = *body_bytes - body.len();
        let is_first = body.is_empty();
        if part.len() > missing {
            return Err(Code::FrameError.because("the body is longer than its header has announced").into());
        }
        let is_complete = part.len() == missing;
        let whole = (is_complete && is_first).then(|| part.clone());
        if whole.is_none() {
            body.extend_from_slice(&part);
            self.publishing.incoming_bytes += part.len();
        }
        let arrived = self.publishing.incoming_bytes + whole.as_ref().map_or(0, Bytes::len);
        if arrived > UNCHARGED_BYTES {
            self.check_incomplete_bytes(arrived)?;
            Box::pin(self.charge(number, arrived)).await?;
        }
        let Some(mut incoming) = self.channel(number).incoming.take_if(|_| is_complete) else {
            return Ok(());
        };
        let charge = self.publishing.charge.take().inspect(|charge| charge.complete(arrived));
        self.publishing.incoming_bytes -= incoming.bytes();
        let (_, properties) = incoming.header.take().expect("the header precedes the body");
        let basic::Publish { exchange, routing_key, mandatory, .. } = incoming.method;
        let body = whole.unwrap_or_else(|| incoming.body.freeze());
        let message =
            Message { exchange: exchange.into(), routing_key: routing_key.into(), properties, body };
        let published = self.publish(number, message, mandatory, charge).await;
        // The charge has left with the message, but other channels still have incomplete ones.
        if self.publishing.incoming_bytes > UNCHARGED_BYTES {
            Box::pin(self.charge(number, self.publishing.incoming_bytes)).await?;
        }
        published
    }

    /// Fails if the incomplete messages of all channels are too large. They count as one request, which may exceed its share.
    fn check_incomplete_bytes(&self, bytes: usize) -> Result<(), Exception> {
        let service = &self.host.amqp.service;
        let bytes_max =
            service.accounts.limit(Purpose::Requests).max(2 * service.config.amqp_max_message_bytes);
        if bytes > bytes_max {
            return Err(Code::NotAllowed.because(format_args!(
                "the incomplete messages of a connection may have at most {bytes_max} bytes; publish on fewer channels at once"
            )));
        }
        Ok(())
    }

    /// Charges the incomplete messages to the broker's request memory, and waits until more may be read.
    async fn charge(&mut self, number: u16, arrived: usize) -> Handled {
        if self.publishing.charge.is_none() {
            let payer = self.payer(number).await;
            let aborted = self.closer.aborted.clone();
            let charge = self
                .host
                .amqp
                .service
                .sessions
                .request_memory
                .charge(payer, Arc::new(move || aborted.trigger()));
            self.publishing.charge = Some(Arc::new(charge));
        }
        let charge = self.publishing.charge.clone().expect("the charge was created above");
        Ok(self
            .while_serving(charge.grow(arrived))
            .await?
            .map_err(|evicted| Code::ConnectionForced.because(evicted))?)
    }

    /// Returns the tenant if the client may publish the channel's message, and otherwise the client's role.
    async fn payer(&mut self, number: u16) -> Payer {
        let host = Arc::clone(&self.host);
        let described = self.channel(number).incoming.as_ref().and_then(|incoming| {
            let properties = Properties::decode(incoming.header.as_ref()?.1.clone()).ok()?;
            Some((incoming.method.clone(), properties.headers().ok()?, properties))
        });
        if let Some((method, headers, properties)) = described
            && let exchange = method.exchange.as_str()
            && let Ok(publisher) = self.exchange_permit(exchange).await
            && let Ok(route) = host.route(exchange, method.routing_key.as_str(), &properties, &headers).await
            && let Some(queue) = route.queues.last()
            && self.permit(queue, publisher).await.is_ok()
        {
            return host.amqp.service.sessions.payer_of_message(&queue.topic).await;
        }
        Payer::new(None, &host.caller)
    }

    async fn exchange_permit(&mut self, exchange: &str) -> Result<Publisher, Exception> {
        if !self.host.amqp.service.access.is_on() {
            return Ok(Publisher::ToQueues);
        }
        if let Some((publisher, _)) = self.publishing.exchanges.get(exchange) {
            return Ok(*publisher);
        }
        let (publisher, permission) = Box::pin(self.host.publishing_to(exchange)).await?;
        let permit = Box::pin(self.session.permit(vec![permission])).await?;
        if self.publishing.exchanges.len() >= EXCHANGES_MAX {
            self.publishing.exchanges.clear();
        }
        self.publishing.exchanges.insert(exchange.to_owned(), (publisher, permit));
        Ok(publisher)
    }

    async fn permit(&mut self, queue: &DeclaredQueue, publisher: Publisher) -> Result<(), Exception> {
        if !self.publishing.permits.contains_key(&(queue.id(), publisher)) {
            let permit = Box::pin(self.session.permit(vec![may_produce(queue, publisher)])).await?;
            self.publishing.permits.insert((queue.id(), publisher), permit);
        }
        Ok(())
    }

    async fn publish(
        &mut self,
        number: u16,
        message: Message,
        is_mandatory: bool,
        charge: Option<Arc<RequestCharge>>,
    ) -> Handled {
        let mut view = View::Current;
        if !self.host.amqp.service.may_route() {
            let channel = self.channel(number);
            let is_confirmed = channel.confirms.is_some() || channel.transaction.is_some();
            if !is_confirmed && self.host.is_addressed_by_name(&message) {
                view = View::LastKnown;
            } else {
                let service = Arc::clone(&self.host.amqp.service);
                Box::pin(self.while_serving(service.wait_until_routable()))
                    .await?
                    .map_err(Exception::from)?;
            }
        }
        let publisher = self.exchange_permit(&message.exchange).await?;
        let serial = self.links.next_serial();
        let address = self.channels[&number].requester.as_ref().map(|(_, address)| &*address.text);
        let publication = self.host.prepare(message, serial, &self.opened.user, address, view).await?;
        for queue in &publication.queues {
            self.permit(queue, publisher).await?;
        }
        let channel = self.channel(number);
        if channel.transaction.is_some() {
            return self.add_to_transaction(number, publication, is_mandatory);
        }
        let confirm = channel.confirms.as_mut().map(|confirms| confirms.add(publication.queues.len()));
        if confirm.is_none() {
            channel.unconfirmed_copies += publication.queues.len();
        }
        let awaiting = Awaiting::Channel(number, channel.id, confirm);
        if confirm.is_some() && publication.queues.is_empty() {
            self.publishing.due_channels.insert(number);
        }
        let mut outcome = Ok(());
        for (sent, queue) in publication.queues.iter().enumerate() {
            // Each copy for another broker takes memory there. All are sent even if the socket fails meanwhile.
            while sent > 0 && self.publishing.window.is_full() {
                outcome =
                    outcome.and(Box::pin(self.turn(false, std::future::pending::<()>())).await.map(drop));
            }
            self.send_copy(&publication, queue, awaiting, None, charge.clone());
        }
        self.finish_publish(number, publication, is_mandatory);
        outcome
    }

    pub(super) fn send_copy(
        &mut self,
        publication: &Publication,
        queue: &Arc<DeclaredQueue>,
        awaiting: Awaiting,
        claim: Option<&Claim>,
        charge: Option<Arc<RequestCharge>>,
    ) {
        let cost = self.publishing.window.add_copy(&publication.entry);
        if matches!(awaiting, Awaiting::Commit) {
            self.publishing.commit.on_sent();
        }
        let entry = publication.entry.clone();
        let sent = Sent { awaiting, cost, _charge: charge };
        match claim {
            Some(claim) => self.links.publish(queue, entry, Some(Box::new(claim.clone())), sent),
            None => self.links.publish_once(queue, entry, Attempt::First, sent),
        }
    }

    /// Passes a direct reply on, or returns a mandatory message that has no route. That precedes the message's confirm.
    pub(super) fn finish_publish(&mut self, number: u16, publication: Publication, is_mandatory: bool) {
        if publication.is_reply {
            // The body may be a slice of the read buffer, which a waiting reply must not keep.
            let body = Bytes::copy_from_slice(&publication.message.body);
            self.host
                .amqp
                .send_reply(&self.host.namespace, Arc::new(Message { body, ..publication.message }));
        } else if is_mandatory && !publication.is_routed() && !self.channel(number).is_closing {
            let message = &publication.message;
            let exchange = short(&message.exchange);
            let routing_key = short(&message.routing_key);
            let returned =
                basic::Return { reply_code: NO_ROUTE, reply_text: "NO_ROUTE".into(), exchange, routing_key };
            self.output.method(number, Method::Basic(basic::AMQPMethod::Return(returned)));
            self.output.content(number, message);
            self.output.count_reply(message.cost());
        }
    }

    pub(super) fn on_published(&mut self, sent: Sent, outcome: Outcome) {
        self.publishing.window.remove_copy(sent.cost);
        let Awaiting::Channel(number, id, confirm) = sent.awaiting else {
            self.publishing.commit.on_outcome(match outcome {
                Outcome::Stored => None,
                Outcome::Dropped | Outcome::QueueEnded => {
                    Some(Code::PreconditionFailed.because("a queue has refused a message"))
                }
                Outcome::Failed(error) => Some(error.into()),
            });
            return;
        };
        let mut channel = self.channels.get_mut(&number).filter(|channel| channel.id == id);
        if let Some(channel) = channel.as_mut().filter(|_| confirm.is_none()) {
            channel.unconfirmed_copies -= 1;
        }
        match (channel.map(|channel| channel.confirms.as_mut().zip(confirm)), outcome) {
            (Some(Some((confirms, confirm))), outcome) => {
                confirms.on_outcome(confirm, &outcome);
                self.publishing.due_channels.insert(number);
                if let Outcome::Failed(error) = outcome {
                    let error = Exception::from(error);
                    self.host.amqp.service.meters.count_error("amqp", error.code);
                    tracing::debug!(
                        peer = self.host.peer,
                        reason = error.reason,
                        "could not store an AMQP message; sending a nack"
                    );
                }
            }
            // Without confirms, closing the channel is the only way to tell the client of a loss.
            (Some(None), Outcome::Failed(error)) if confirm.is_none() => {
                self.fail_channel_in(
                    number,
                    &Code::PreconditionFailed.because(error.reason),
                    MethodId::PUBLISH,
                );
            }
            (None, Outcome::Failed(error)) if confirm.is_none() => self.publishing.loss = Some(error.into()),
            _ => {}
        }
        if confirm.is_none() {
            self.answer_close_if_due(number);
        }
    }

    pub(super) fn send_confirms(&mut self) {
        while let Some(number) = self.publishing.due_channels.pop_first() {
            while let Some(confirm) =
                self.channels.get_mut(&number).and_then(|channel| channel.confirms.as_mut()?.poll())
            {
                frame::put_confirm(
                    self.output.socket.tail(),
                    number,
                    confirm.number,
                    confirm.is_multiple,
                    confirm.is_stored,
                );
                self.output.count_reply(frame::OVERHEAD_BYTES);
            }
        }
    }
}
