//! Defines the way of numbered messages through one topic, in any protocol.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;

use super::Retry;
use crate::dice::Dice;
use crate::world::{now, sleep};

/// The numbers that a consumer has received.
pub(crate) type Received = watch::Sender<BTreeSet<u64>>;

/// A topic or a queue, with the producer and the consumer of one protocol.
pub(crate) trait Route {
    type Producer;

    async fn connect(&self) -> Result<Self::Producer, Retry>;

    /// Returns once the message is confirmed.
    async fn send(&self, producer: &mut Self::Producer, number: u64) -> Result<(), Retry>;

    /// Receives messages until the connection fails. Like a real consumer, it waits for them without a timeout.
    async fn consume(&self, received: &Received) -> Result<Infallible, Retry>;
}

/// A producer that repeats each message until it is confirmed.
pub(crate) struct Sender<'a, R: Route> {
    route: &'a R,
    dice: &'a Dice,
    producer: Option<R::Producer>,
}

impl<'a, R: Route> Sender<'a, R> {
    pub(crate) fn new(route: &'a R, dice: &'a Dice) -> Self {
        Sender { route, dice, producer: None }
    }

    pub(crate) async fn send(&mut self, number: u64) {
        while let Err(retry) = self.attempt(number).await {
            back_off(retry, self.dice).await;
        }
    }

    pub(crate) fn disconnect(&mut self) {
        self.producer = None;
    }

    async fn attempt(&mut self, number: u64) -> Result<(), Retry> {
        let mut producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.route.connect().await?,
        };
        self.route.send(&mut producer, number).await?;
        self.producer = Some(producer);
        Ok(())
    }

    /// Sends `numbers` a few times a second until `end`. Returns each confirmed number with the time of its first attempt.
    pub(crate) async fn send_until(
        mut self,
        end: Duration,
        numbers: impl Iterator<Item = u64>,
    ) -> Vec<(Duration, u64)> {
        let mut confirmed = Vec::new();
        for number in numbers.take_while(|_| now() < end) {
            let began = now();
            self.send(number).await;
            confirmed.push((began, number));
            sleep(self.dice.millis(0..=600)).await;
        }
        confirmed
    }
}

/// Consumes from a route, and reconnects after every failure.
pub(crate) async fn keep_consuming(route: &impl Route, dice: &Dice, received: &Received) -> Infallible {
    loop {
        let Err(retry) = route.consume(received).await;
        back_off(retry, dice).await;
    }
}

/// Waits only briefly, because the next attempt goes to a random broker, where a real client would go to another one.
pub(super) async fn back_off(Retry(reason): Retry, dice: &Dice) {
    tracing::debug!("a client reconnects: {reason}");
    sleep(dice.millis(10..=200)).await;
}
