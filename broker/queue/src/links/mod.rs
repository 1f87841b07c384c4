//! Connects one client to its queues, on whichever brokers they run, and follows them when they move.
//!
//! A link keeps each publish until its outcome is known, and resends the open ones in order after a move. A planned move
//! stores each message once. After a crash or a broken tunnel, a message without an id or a serial can be stored twice.
//!
//! A link also knows the messages that its client holds, and claims them from the queue's next owner. It repeats the
//! acknowledgements and rejections that the earlier owner may not have seen, and adds the client's consumers again.

mod attaching;
mod consumers;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_cluster::calls::FOLLOW_BACKOFF;
use magnetar_broker_topic::transactions::Claim;
use magnetar_common::backoff::Backoff;
use magnetar_common::runtime::Inbox;

use self::attaching::{Attachment, attach};
use self::consumers::Consumer;
use crate::QueueLayer;
use crate::contract::{
    Attempt, Closed, Command, Delivery, Event, Lease, LinkId, Outcome, Place, Publish, Reply, Request,
    Resumption, Settlement, Sink,
};
use crate::definition::Queue;
use crate::error::{ErrorCode, QueueError};
use crate::neutral::Form;

/// Time after which publishes and requests fail if their queue stays unavailable. Consumers wait without a limit, unless this
/// broker cannot reach the queue's broker for that long: their client may then have better luck at another one.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a request to a queue that is available. It covers a purge that reads a long backlog.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// A link that has failed less than this long ago is still in the same outage.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// Time for which a link is kept after its last use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the cause of a rejection. The rest is cut off.
const CAUSE_BYTES_MAX: usize = 1 << 10;

pub enum LinkEvent<T> {
    /// The outcome of a publish, with the value that was passed for it.
    Published(T, Outcome),
    Delivered {
        link: LinkId,
        consumer: u64,
        /// Whether the delivery has used credit that was taken back since. The client must then release it, so that it does
        /// not overtake an earlier one.
        is_outdated: bool,
        delivery: Delivery,
    },
    /// The consumer has ended, because its queue is gone or has refused it after a move, or because it has browsed all messages.
    Cancelled {
        consumer: u64,
    },
    /// The consumer's queue has moved, and it has no credit there.
    NeedsCredit {
        consumer: u64,
    },
    Reply(LinkId, Result<Reply, QueueError>),
    /// The queue with this id no longer exists.
    Ended(u64),
    /// The broker of a queue with consumers has been unreachable for too long.
    Unreachable(QueueError),
}

struct Link<T> {
    queue: Arc<Queue>,
    id: LinkId,
    /// `None` while the queue is being looked up.
    attachment: Option<Attachment>,
    publishes: BTreeMap<u64, (Publish, T)>,
    request: Option<Request>,
    /// The settlements that have not been sent. They go out before the next command, or at a flush.
    unsent: Option<(Settlement, Vec<u64>)>,
    /// The messages that the client holds, by their ids, and the highest id so far.
    held: BTreeMap<u64, Lease>,
    last_id: u64,
    /// The settlements that the queue may not have seen, oldest first, and the number of all on this attachment.
    unconfirmed: VecDeque<Settled>,
    settled: u64,
    consumers: BTreeMap<u64, Consumer>,
    /// The place at which a subscription that is not durable would go on at its next owner.
    place: Option<Place>,
    outage: Option<Outage>,
    is_used: bool,
}

struct Settled {
    /// The value of the link's `settled` after this settlement.
    number: u64,
    id: u64,
    lease: Lease,
    how: Settlement,
}

impl Settled {
    /// Returns whether the message leaves its queue. The next owner requeues any other by itself.
    fn is_final(&self) -> bool {
        matches!(self.how, Settlement::Acknowledge | Settlement::Reject)
    }
}

#[derive(Clone, Copy)]
struct Outage {
    since: Duration,
    failed_at: Duration,
    /// The last failure that had another cause than an unreachable broker, or else the first failure.
    reached_at: Duration,
    backoff: Backoff,
}

impl<T> Link<T> {
    fn send(&mut self, command: Option<Command>) {
        let settle = self.unsent.take().map(|(how, messages)| Command::Settle { messages, how, cause: None });
        for command in settle.into_iter().chain(command) {
            if let Some(attachment) = &self.attachment {
                attachment.send(command);
            }
        }
    }

    fn has_work(&self) -> bool {
        !self.publishes.is_empty()
            || self.request.is_some()
            || !self.consumers.is_empty()
            || !self.held.is_empty()
    }

    fn note_delivery(&mut self, delivery: &Delivery) {
        if let Some(lease) = delivery.lease.filter(|_| !delivery.is_copy) {
            self.held.insert(delivery.id, lease);
            self.last_id = delivery.id;
            self.place = self.place.map(|place| place.max(lease.next_place()));
            while self.unconfirmed.pop_front_if(|settled| settled.number <= delivery.settled).is_some() {}
        }
    }

    /// Adds a settlement to those that are sent next. Returns whether they now need a flush.
    fn settle(&mut self, id: u64, lease: Option<Lease>, how: Settlement) -> bool {
        self.settled += 1;
        self.unconfirmed.extend(lease.map(|lease| Settled { number: self.settled, id, lease, how }));
        match &mut self.unsent {
            Some((same, messages)) if *same == how => {
                messages.push(id);
                false
            }
            _ => {
                self.send(None);
                self.unsent = Some((how, vec![id]));
                true
            }
        }
    }

    fn resumption(&self, name: u64, form: Form) -> Resumption {
        let settled = self.unconfirmed.iter().map(|settled| (settled.id, settled.lease));
        let held = self.held.iter().map(|(id, lease)| (*id, *lease)).chain(settled).collect();
        Resumption {
            name,
            held,
            last_id: self.last_id,
            consumers: self.consumers.len(),
            form,
            place: self.place,
        }
    }
}

/// The links of one client. `T` is the client's own note about a publish.
pub struct Links<T> {
    layer: QueueLayer,
    /// The name under which the client resumes its links.
    name: u64,
    form: Form,
    /// The links are boxed, because a node of the map has space for eleven values.
    by_queue: BTreeMap<u64, Box<Link<T>>>,
    opening: FuturesUnordered<BoxFuture<'static, (LinkId, Result<Attachment, Closed>)>>,
    events: Inbox<(LinkId, Event)>,
    ready: VecDeque<LinkEvent<T>>,
    /// The queues with unsent settlements.
    unflushed: Vec<u64>,
    /// The source of the serials of links and messages, and of the numbers of publishes.
    counter: u64,
    swept_at: Duration,
}

impl<T> Links<T> {
    pub fn new(layer: &QueueLayer) -> Self {
        Self::with_form(layer, Form::Amqp)
    }

    pub fn with_form(layer: &QueueLayer, form: Form) -> Self {
        Links {
            layer: layer.clone(),
            // The name 0 stands for a client that cannot resume.
            name: layer.service.random.next_u64() >> 11 | 1,
            form,
            by_queue: BTreeMap::new(),
            opening: FuturesUnordered::new(),
            events: Inbox::default(),
            ready: VecDeque::new(),
            unflushed: Vec::new(),
            counter: 0,
            swept_at: layer.service.clock.now(),
        }
    }

    fn link(&mut self, queue: &Arc<Queue>) -> &mut Link<T> {
        if !self.by_queue.contains_key(&queue.id()) {
            let link = Link {
                id: self.open(
                    queue,
                    Duration::ZERO,
                    Resumption { name: self.name, form: self.form, ..Resumption::default() },
                ),
                queue: Arc::clone(queue),
                attachment: None,
                publishes: BTreeMap::new(),
                request: None,
                unsent: None,
                held: BTreeMap::new(),
                last_id: 0,
                unconfirmed: VecDeque::new(),
                settled: 0,
                consumers: BTreeMap::new(),
                place: None,
                outage: None,
                is_used: true,
            };
            self.by_queue.insert(queue.id(), Box::new(link));
        }
        let link = self.by_queue.get_mut(&queue.id()).expect("the link was inserted above");
        link.is_used = true;
        link
    }

    fn open(&mut self, queue: &Arc<Queue>, delay: Duration, resumption: Resumption) -> LinkId {
        self.counter += 1;
        let link = LinkId { queue: queue.id(), serial: self.counter };
        let events = self.events.sender();
        // A client that has gone leaves the queue by itself.
        let sink = Sink::new(move |event| events.send((link, event)));
        self.opening.push(
            attach(self.layer.clone(), Arc::clone(queue), sink, delay, resumption)
                .map(move |result| (link, result))
                .boxed(),
        );
        link
    }

    /// Returns an id for a message that has none of its own. The ids of other clients begin at other random numbers.
    pub fn next_serial(&mut self) -> u64 {
        self.counter += 1;
        self.name + self.counter
    }

    /// Publishes an entry. Exactly one [`LinkEvent::Published`] with `note` follows.
    pub fn publish(&mut self, queue: &Arc<Queue>, entry: Bytes, claim: Option<Box<Claim>>, note: T) {
        self.send_publish(queue, Publish { claim, ..Publish::of(entry) }, note);
    }

    /// Publishes like [`Self::publish`] outside a transaction. The queue stores a message with an id or a serial only once.
    pub fn publish_once(&mut self, queue: &Arc<Queue>, entry: Bytes, attempt: Attempt, note: T) {
        self.send_publish(queue, Publish { attempt, ..Publish::of(entry) }, note);
    }

    /// Publishes like [`Self::publish`], and may use the reserve of a storage quota.
    pub(crate) fn publish_dead_letter(&mut self, queue: &Arc<Queue>, entry: Bytes, note: T) {
        let is_dead_letter = !self.layer.service.storage.quotas.limits().borrow().is_empty();
        self.send_publish(queue, Publish { is_dead_letter, ..Publish::of(entry) }, note);
    }

    fn send_publish(&mut self, queue: &Arc<Queue>, mut publish: Publish, note: T) {
        self.counter += 1;
        publish.number = self.counter;
        let link = self.link(queue);
        link.send(Some(publish.to_command()));
        link.publishes.insert(publish.number, (publish, note));
    }

    /// Sends a request. Exactly one [`LinkEvent::Reply`] follows, and no other request may be sent before it.
    pub fn request(&mut self, queue: &Arc<Queue>, request: Request) {
        let link = self.link(queue);
        link.send(Some(Command::Request(request.clone())));
        link.request = Some(request);
    }

    /// Returns the queue of a link, unless the link has ended.
    pub fn queue_of(&self, id: LinkId) -> Option<&Arc<Queue>> {
        self.by_queue.get(&id.queue).filter(|link| link.id == id).map(|link| &link.queue)
    }

    pub fn has(&self, queue: u64) -> bool {
        self.by_queue.contains_key(&queue)
    }

    /// Returns the queue of a message that was delivered over this link, unless the queue has taken the message back.
    pub fn queue_holding(&self, id: LinkId, message: u64) -> Option<&Arc<Queue>> {
        self.by_queue
            .get(&id.queue)
            .filter(|link| link.id == id || link.held.contains_key(&message))
            .map(|link| &link.queue)
    }

    /// Settles a message, unless the queue has taken it back. `None` means that a transaction has acknowledged it.
    pub fn settle(&mut self, id: LinkId, message: u64, how: impl Into<Option<Settlement>>) {
        let Some(link) = self.by_queue.get_mut(&id.queue) else { return };
        let lease = link.held.remove(&message);
        link.is_used = true;
        if let Some(how) = how.into().filter(|_| link.id == id || lease.is_some())
            && link.settle(message, lease, how)
        {
            self.unflushed.push(id.queue);
        }
    }

    /// Rejects a message, and has its dead letter show the cause. A move of the queue may lose the cause, but not the letter.
    pub fn reject_because(&mut self, id: LinkId, message: u64, cause: &str) {
        // Earlier rejections must not get this cause.
        if let Some(link) = self.by_queue.get_mut(&id.queue) {
            link.send(None);
        }
        self.settle(id, message, Settlement::Reject);
        if let Some(link) = self.by_queue.get_mut(&id.queue)
            && let Some((how, messages)) = link.unsent.take()
        {
            let cause = Some(cause[..cause.floor_char_boundary(CAUSE_BYTES_MAX)].to_owned());
            link.send(Some(Command::Settle { messages, how, cause }));
        }
    }

    /// Returns the durable queues that may not have seen an acknowledgement or a rejection.
    pub fn unconfirmed(&self) -> Vec<Arc<Queue>> {
        let links = self
            .by_queue
            .values()
            .filter(|link| link.queue.has_stored_cursor() && link.unconfirmed.iter().any(Settled::is_final));
        links.map(|link| Arc::clone(&link.queue)).collect()
    }

    pub fn flush(&mut self) {
        for queue in self.unflushed.drain(..) {
            if let Some(link) = self.by_queue.get_mut(&queue) {
                link.send(None);
            }
        }
    }

    /// Closes the links that have not been used for a while, unless `is_needed` is true for their queue's id.
    /// Also frees the memory that a burst of events has left.
    pub fn close_unused(&mut self, is_needed: impl Fn(u64) -> bool) {
        let now = self.layer.service.clock.now();
        if now >= self.swept_at + IDLE_TIMEOUT {
            self.swept_at = now;
            self.by_queue.retain(|queue, link| {
                std::mem::take(&mut link.is_used) || link.has_work() || is_needed(*queue)
            });
        }
        self.events.shrink();
        self.ready.shrink_to_fit();
    }

    /// Returns the next event. The links make progress only during this call. Cancel-safe.
    pub async fn next(&mut self) -> LinkEvent<T> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return event;
            }
            tokio::select! {
                biased;
                Some((id, result)) = self.opening.next() => match result {
                    Ok(attachment) => self.on_opened(id, attachment),
                    Err(closed) => self.on_event(id, Event::Closed(closed)),
                },
                (id, event) = self.events.recv() => self.on_event(id, event),
            }
        }
    }

    fn on_opened(&mut self, id: LinkId, attachment: Attachment) {
        let Some(link) = self.by_queue.get_mut(&id.queue).filter(|link| link.id == id) else { return };
        link.attachment = Some(attachment);
        link.unsent = None;
        link.settled = 0;
        for Settled { id, lease, how, .. } in std::mem::take(&mut link.unconfirmed) {
            link.settle(id, Some(lease), how);
        }
        link.send(None);
        let publishes = Vec::from_iter(link.publishes.values().map(|(publish, _)| publish.to_command()));
        for command in publishes.into_iter().chain(link.request.clone().map(Command::Request)) {
            link.send(Some(command));
        }
        for consumer in link.resume_consumers() {
            self.ready.push_back(LinkEvent::NeedsCredit { consumer });
        }
    }

    fn on_event(&mut self, id: LinkId, event: Event) {
        let Some(link) = self.by_queue.get_mut(&id.queue).filter(|link| link.id == id) else { return };
        if let Event::Delivered { delivery, .. }
        | Event::Reply(Ok(Reply::Message { delivery: Some(delivery), .. })) = &event
        {
            link.note_delivery(delivery);
        }
        let event = match event {
            Event::Closed(closed) => return self.on_closed(id.queue, closed),
            Event::Started(place) => {
                link.place = link.place.max(Some(place));
                None
            }
            Event::Published { number, outcome } => {
                link.publishes.remove(&number).map(|(_, note)| LinkEvent::Published(note, outcome))
            }
            Event::Delivered { consumer, epoch, delivery } => {
                let is_outdated = link.count_delivery(consumer, epoch, &delivery);
                Some(LinkEvent::Delivered { link: id, consumer, is_outdated, delivery })
            }
            Event::Cancelled { consumer } => {
                link.remove_consumer(consumer).then_some(LinkEvent::Cancelled { consumer })
            }
            Event::Reply(reply) => {
                let request = link.request.take();
                let was_asked = request.is_some();
                if let (Some(Request::Consume(spec)), Ok(Reply::Consuming { offset })) = (request, &reply) {
                    link.add_consumer(spec, *offset);
                }
                was_asked.then_some(LinkEvent::Reply(id, reply))
            }
        };
        link.outage = None;
        self.ready.extend(event);
    }

    fn on_closed(&mut self, queue: u64, closed: Closed) {
        let mut link = self.by_queue.remove(&queue).expect("the caller has found the link");
        let has_sent_publishes = link.attachment.take().is_some();
        link.unconfirmed.retain(Settled::is_final);
        let now = self.layer.service.clock.now();
        let mut outage = match link.outage.filter(|outage| now < outage.failed_at + RECOVERY_TIME) {
            Some(outage) => Outage { failed_at: now, ..outage },
            None => Outage { since: now, failed_at: now, reached_at: now, backoff: FOLLOW_BACKOFF },
        };
        if !matches!(closed, Closed::Unreachable(_)) {
            outage.reached_at = now;
        }
        let unavailable = |code: ErrorCode| {
            code.because(format_args!("{} is unavailable: {closed}", link.queue.describe()))
        };
        let (outcome, error) = match closed {
            // As in RabbitMQ, a message counts as stored if its queue is deleted on purpose.
            Closed::Deleted => (Outcome::Stored, link.queue.not_found()),
            Closed::Missing if !link.queue.is_stored() => (Outcome::QueueEnded, link.queue.not_found()),
            Closed::Missing => (Outcome::Dropped, link.queue.not_found()),
            Closed::Refused(_) => {
                (Outcome::Failed(unavailable(ErrorCode::Refused)), unavailable(ErrorCode::Refused))
            }
            Closed::Retry(_) | Closed::Unreachable(_) => {
                (Outcome::Failed(unavailable(ErrorCode::Unavailable)), unavailable(ErrorCode::Unavailable))
            }
        };
        if !link.consumers.is_empty() && now >= outage.reached_at + UNAVAILABLE_TIMEOUT {
            self.ready.push_back(LinkEvent::Unreachable(error.clone()));
        }
        let is_final = !matches!(closed, Closed::Retry(_) | Closed::Unreachable(_));
        let gives_up = is_final || now >= outage.since + UNAVAILABLE_TIMEOUT;
        // The parts of a transaction are never repeated, because they may have taken effect.
        for (_, (_, note)) in
            link.publishes.extract_if(.., |_, (publish, _)| gives_up || publish.claim.is_some())
        {
            self.ready.push_back(LinkEvent::Published(note, outcome.clone()));
        }
        if link
            .request
            .take_if(|request| gives_up || matches!(request, Request::AcknowledgeIn { .. }))
            .is_some()
        {
            self.ready.push_back(LinkEvent::Reply(link.id, Err(error)));
        }
        if is_final {
            for consumer in link.consumers.into_keys() {
                self.ready.push_back(LinkEvent::Cancelled { consumer });
            }
            self.ready.push_back(LinkEvent::Ended(queue));
        } else if link.has_work() || !link.unconfirmed.is_empty() {
            link.id =
                self.open(&link.queue, outage.backoff.after_failure(), link.resumption(self.name, self.form));
            for (publish, _) in link.publishes.values_mut() {
                if has_sent_publishes && publish.attempt == Attempt::First {
                    publish.attempt = Attempt::Repeated;
                }
            }
            link.outage = Some(outage);
            self.by_queue.insert(queue, link);
        }
    }
}

impl Links<()> {
    /// Sends a request and waits for its reply. Other events are dropped.
    pub async fn ask(&mut self, queue: &Arc<Queue>, request: Request) -> Result<(LinkId, Reply), QueueError> {
        self.request(queue, request);
        let layer = self.layer.clone();
        let reply = async {
            loop {
                if let LinkEvent::Reply(link, reply) = self.next().await {
                    return reply.map(|reply| (link, reply));
                }
            }
        };
        layer.within(REQUEST_TIMEOUT, reply).await.unwrap_or_else(|| Err(queue.timed_out()))
    }
}

impl QueueLayer {
    /// Sends one request over a link of its own.
    pub async fn ask(&self, queue: &Arc<Queue>, request: Request) -> Result<Reply, QueueError> {
        Links::new(self).ask(queue, request).await.map(|(_, reply)| reply)
    }
}
