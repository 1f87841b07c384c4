//! Admits the messages of a queue's publishers, and reports their outcomes.

use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_core::client::ClientError;
use magnetar_broker_message::Expansion;

use magnetar_broker_topic::dispatch::Amount;
use magnetar_broker_topic::{LengthLimit, QueueStatus, TopicError};

use super::log::Written;
use super::requests::Answer;
use super::task::Task;
use super::{ClientId, Event, Outcome, Publish};
use crate::error::ErrorCode;
use crate::forms::amqp;

use crate::definition::Overflow;

/// Minimum length of the period over which the publish rate is measured.
const RATE_PERIOD: Duration = Duration::from_secs(5);

/// Counts a queue's publishes, and measures their rate.
pub(super) struct PublishRate {
    pub(super) total: u64,
    /// The times and totals at the start of the previous and of the current period.
    starts: [(Duration, u64); 2],
}

impl PublishRate {
    pub(super) fn new(now: Duration) -> Self {
        PublishRate { total: 0, starts: [(now, 0); 2] }
    }

    pub(super) fn count(&mut self, now: impl FnOnce() -> Duration) {
        // Reading the clock for each message would cost more than the rest.
        if self.total.is_multiple_of(64) {
            self.roll(now());
        }
        self.total += 1;
    }

    fn roll(&mut self, now: Duration) {
        if now >= self.starts[1].0 + RATE_PERIOD {
            self.starts = [self.starts[1], (now, self.total)];
        }
    }

    pub(super) fn per_second(&mut self, now: Duration) -> f64 {
        self.roll(now);
        let (since, before) = self.starts[0];
        (self.total - before) as f64 / now.saturating_sub(since).max(RATE_PERIOD).as_secs_f64()
    }
}

impl Task {
    pub(super) fn on_publish(&mut self, id: ClientId, publish: Publish) {
        self.rate.count(|| self.layer.service.clock.now());
        let Some(client) = self.clients.get_mut(&id) else { return };
        client.unconfirmed += 1;
        self.compare(id, publish);
    }

    /// Writes a message that is no repetition, unless the length limit may refuse it.
    pub(super) fn accept(&mut self, id: ClientId, publish: Publish) {
        let settings = &self.queue.settings;
        // A policy may have removed the limit while earlier messages wait for it.
        if (settings.has_length_limit() && settings.overflow != Overflow::DropHead)
            || !self.admitting.is_empty()
        {
            self.admitting.push_back((id, publish));
        } else {
            self.write(id, publish);
        }
    }

    /// Writes the waiting messages that the length limit allows, and refuses the others. The status is exact, because
    /// nothing was being written when the queue was asked for it.
    pub(super) fn admit(&mut self, status: QueueStatus) {
        let limit =
            LengthLimit { messages: self.queue.settings.length_max, bytes: self.queue.settings.bytes_max };
        let now_ms = self.layer.service.clock.unix_ms();
        let mut ready = status.ready;
        // As in RabbitMQ, the dead letters that the queue must keep count against its limit.
        if self.queue.settings.dead_letters.as_ref().is_some_and(|target| target.is_at_least_once) {
            ready.messages += status.leaving;
        }
        let mut credit = status.credit;
        while let Some((client, publish)) = self.admitting.pop_front() {
            let decoded =
                amqp::decode_for_delivery(&publish.entry, self.queue.name(), &mut Expansion::largest());
            let bytes = decoded.messages.iter().map(|message| message.body.len() as u64).sum();
            let amount = Amount { messages: 1, bytes };
            if decoded.deliver_at_ms > now_ms || self.queue.settings.overflow == Overflow::DropHead {
                self.write(client, publish);
            } else if credit > 0 && ready.messages == 0 {
                // A message that a consumer is waiting for never stays in the queue.
                credit -= 1;
                self.write(client, publish);
            } else if !limit.is_exceeded_by(ready + amount) {
                ready = ready + amount;
                self.write(client, publish);
            } else if publish.claim.is_some() {
                // The transaction fails and may be repeated, so its message is no dead letter.
                let outcome = if limit.bytes.is_some_and(|bytes_max| amount.bytes > bytes_max) {
                    Outcome::Failed(
                        ErrorCode::TooLarge.because("the message exceeds its queue's limit in bytes"),
                    )
                } else {
                    Outcome::Dropped
                };
                self.report(client, publish.number, outcome);
            } else {
                let settings = &self.queue.settings;
                if settings.overflow == Overflow::RejectToDeadLetters
                    && settings.dead_letters.is_some()
                    && let Some(letters) = &self.dead_letters
                {
                    if !decoded.is_dead_letter {
                        let answer = Answer::Refused(client, publish.number);
                        let stored = letters.store_refused(publish.entry, &self.account);
                        self.answers.push(stored.map(move |()| Some(answer)).boxed());
                        continue;
                    }
                    // Full queues that dead-letter to each other must not wait for each other.
                    letters.try_store_refused(publish.entry, &self.account);
                }
                self.report(client, publish.number, Outcome::Dropped);
            }
        }
    }

    fn write(&mut self, client: ClientId, publish: Publish) {
        match self.check_memory(publish.entry.len()) {
            Ok(()) => self.log.writer.push(client, publish),
            Err(error) => self.report(client, publish.number, Outcome::Failed(error)),
        }
    }

    pub(super) fn on_written(&mut self, Written { client, number, result }: Written) {
        let outcome = match result {
            Ok(()) if self.holds_outcome(client, number) => return,
            Ok(()) => Outcome::Stored,
            Err(ClientError::Topic(TopicError::TooLarge(reason))) => {
                Outcome::Failed(ErrorCode::TooLarge.because(reason))
            }
            Err(error) => Outcome::Failed(ErrorCode::Refused.because(error)),
        };
        self.report(client, number, outcome);
    }

    pub(super) fn report(&mut self, client: ClientId, number: u64, outcome: Outcome) {
        if let Some(resends) = &mut self.resends {
            resends.note_outcome(client, number, &outcome);
        }
        if let Some(client) = self.clients.get_mut(&client) {
            client.unconfirmed -= 1;
            client.sink.send(Event::Published { number, outcome });
        }
    }
}
