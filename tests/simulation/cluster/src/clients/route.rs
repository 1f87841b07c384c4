//! Defines the way of numbered messages through one topic, in any protocol.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;

use super::Retry;
use crate::dice::Dice;
use crate::world::{now, sleep, within};

/// The name of the subscription or the group that reads a route.
pub(crate) const SUBSCRIPTION: &str = "numbers";
/// The time in which a healthy cluster accepts a message, or delivers a backlog.
pub(crate) const SERVICE_TIMEOUT: Duration = Duration::from_secs(60);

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

    /// Sends a message once.
    pub(crate) async fn attempt(&mut self, number: u64) -> Result<(), Retry> {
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

/// Consumes until `wanted` has arrived or [`SERVICE_TIMEOUT`] has passed, and returns all that has arrived.
pub(crate) async fn receive(route: &impl Route, dice: &Dice, wanted: &BTreeSet<u64>) -> BTreeSet<u64> {
    let received = Received::default();
    let mut numbers = received.subscribe();
    let complete = async {
        drop(numbers.wait_for(|numbers| wanted.is_subset(numbers)).await);
        // The last acknowledgements are still on their way.
        sleep(Duration::from_secs(1)).await;
    };
    tokio::select! {
        biased;
        _ = within(SERVICE_TIMEOUT, complete) => {}
        _ = keep_consuming(route, dice, &received) => {}
    }
    received.borrow().clone()
}

/// Requires that a consumer receives all these messages, and returns their number.
pub(crate) async fn expect_all(
    route: &impl Route,
    dice: &Dice,
    name: &str,
    confirmed: impl IntoIterator<Item = u64>,
) -> usize {
    let wanted = BTreeSet::from_iter(confirmed);
    let missing = &wanted - &receive(route, dice, &wanted).await;
    assert!(missing.is_empty(), "{name} must deliver every confirmed message, but lacks {missing:?}");
    wanted.len()
}

/// Repeats a request until it succeeds.
pub(crate) async fn repeat<T, F: Future<Output = Result<T, Retry>>>(
    dice: &Dice,
    request: impl Fn() -> F,
) -> T {
    loop {
        match request().await {
            Ok(response) => return response,
            Err(retry) => back_off(retry, dice).await,
        }
    }
}

/// Waits only briefly, because the next attempt goes to a random broker, where a real client would go to another one.
pub(crate) async fn back_off(Retry(reason): Retry, dice: &Dice) {
    tracing::debug!("a client reconnects: {reason}");
    sleep(dice.millis(10..=200)).await;
}
