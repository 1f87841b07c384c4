//! Publishes a queue's dead letters. A message stays in its own queue's backlog until every copy is durable.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_topic::Timer;

use super::Outcome;
use super::messages::Place;
use crate::Amqp;
use crate::dead_letter::DeadLetter;
use crate::links::{LinkEvent, Links};
use crate::topology::{Queue, Route};

/// Maximum number of letters that wait for their receipts. The queue reads no more of its backlog while that many wait.
const IN_FLIGHT_MAX: usize = 256;
/// Delay before a letter that a target could not store is published again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

struct Letter {
    letter: DeadLetter,
    place: Option<Place>,
    /// The queues that have answered for their copy, by their ids. A retry skips them.
    done: Vec<u64>,
    copies_left: usize,
    has_failed: bool,
}

/// Identifies one copy of a letter.
struct Copy {
    letter: u64,
    queue: u64,
}

pub(super) struct DeadLetters {
    amqp: Amqp,
    links: Links<Copy>,
    waiting: VecDeque<Letter>,
    /// The search for the queues of the first waiting letter, once it has begun.
    routing: Option<BoxFuture<'static, Route>>,
    in_flight: BTreeMap<u64, Letter>,
    next_number: u64,
    /// No letter is sent before this time, because one has failed.
    paused_until: Option<Duration>,
    timer: Timer,
    held_bytes: usize,
}

impl DeadLetters {
    pub(super) fn new(amqp: &Amqp) -> Self {
        DeadLetters {
            amqp: amqp.clone(),
            links: Links::new(amqp),
            waiting: VecDeque::new(),
            routing: None,
            in_flight: BTreeMap::new(),
            next_number: 0,
            paused_until: None,
            timer: Timer::new(amqp.service.clock.clone()),
            held_bytes: 0,
        }
    }

    pub(super) fn push(&mut self, letter: DeadLetter, place: Option<Place>) {
        self.held_bytes += letter.message.cost();
        self.waiting.push_back(Letter { letter, place, done: Vec::new(), copies_left: 0, has_failed: false });
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() + self.in_flight.len() >= IN_FLIGHT_MAX
    }

    /// Publishes the waiting letters of `source`, and returns the place of the next one that is finished. Cancel-safe.
    pub(super) async fn next(&mut self, source: &Queue) -> Option<Place> {
        loop {
            while self.paused_until.is_none()
                && self.in_flight.len() < IN_FLIGHT_MAX
                && let Some(first) = self.waiting.front()
            {
                let route =
                    self.routing.get_or_insert_with(|| route(&self.amqp, &first.letter, source)).await;
                self.routing = None;
                let mut letter = self.waiting.pop_front().expect("the letter was first in line");
                self.publish(&mut letter, route);
                if letter.copies_left == 0 {
                    return self.finish(letter);
                }
                self.in_flight.insert(self.next_number, letter);
                self.next_number += 1;
            }
            if self.in_flight.is_empty() {
                self.links.close_unused(|_| false);
            }
            self.timer.set(self.paused_until);
            tokio::select! {
                biased;
                () = self.timer.expired() => self.paused_until = None,
                event = self.links.next() => {
                    if let LinkEvent::Published(copy, outcome) = event
                        && let Some(letter) = self.on_outcome(copy, outcome, source)
                    {
                        return self.finish(letter);
                    }
                }
            }
        }
    }

    /// Sends a copy to each queue that the letter is routed to. As in RabbitMQ, a letter without one is dropped.
    fn publish(&mut self, letter: &mut Letter, route: Route) {
        let DeadLetter { message, headers } = &letter.letter;
        let entry = message.to_entry(headers, self.amqp.service.clock.unix_ms(), route.delay_ms);
        for queue in route.queues {
            if !letter.letter.is_cycle_at(queue.name()) && !letter.done.contains(&queue.id()) {
                self.links.publish(
                    &queue,
                    entry.clone(),
                    None,
                    Copy { letter: self.next_number, queue: queue.id() },
                );
                letter.copies_left += 1;
            }
        }
    }

    /// Returns the letter if this was its last copy and none has failed.
    fn on_outcome(&mut self, copy: Copy, outcome: Outcome, source: &Queue) -> Option<Letter> {
        let letter = self.in_flight.get_mut(&copy.letter).expect("a letter stays until its last outcome");
        letter.copies_left -= 1;
        match outcome {
            Outcome::Stored | Outcome::Dropped => letter.done.push(copy.queue),
            Outcome::Failed(error) => {
                letter.has_failed = true;
                if self.paused_until.replace(self.amqp.service.clock.now() + RETRY_DELAY).is_none() {
                    tracing::warn!(topic = %source.topic, error = error.reason, "could not store an AMQP dead letter; retrying");
                }
            }
        }
        if letter.copies_left > 0 {
            return None;
        }
        let mut letter = self.in_flight.remove(&copy.letter)?;
        if !std::mem::take(&mut letter.has_failed) {
            return Some(letter);
        }
        self.waiting.push_back(letter);
        None
    }

    fn finish(&mut self, letter: Letter) -> Option<Place> {
        self.held_bytes -= letter.letter.message.cost();
        letter.place
    }
}

fn route(amqp: &Amqp, letter: &DeadLetter, source: &Queue) -> BoxFuture<'static, Route> {
    let (amqp, namespace) = (amqp.clone(), source.namespace().clone());
    let (routing_key, headers) = (letter.message.routing_key.clone(), letter.headers.clone());
    let exchange = amqp.state.topology.exchange(&namespace, &letter.message.exchange);
    async move {
        match exchange {
            Some(exchange) => amqp.route(&namespace, exchange, &routing_key, &headers).await,
            None => Route::default(),
        }
    }
    .boxed()
}
