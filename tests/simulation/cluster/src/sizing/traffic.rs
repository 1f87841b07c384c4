//! The topics of the scenario, whose messages fill the bookies and keep the brokers busy.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::Value;

use crate::clients::protocols::DEFAULT_NAMESPACE;
use crate::clients::pulsar::route::{Producer, PulsarRoute};
use crate::clients::route::{Received, Route, SUBSCRIPTION, Sender, keep_consuming};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::world::sleep;

const NAME_PREFIX: &str = "sized-";
const LARGE_MESSAGE_BYTES: usize = 16 << 10;
/// The CPU time that a busy topic costs its broker in each second. It stands for more traffic than a run could afford,
/// and is a load of 25.
const TOPIC_CPU: Duration = Duration::from_millis(500);
/// The CPU time in each second that a broker puts down to background work.
const BACKGROUND_CPU: Duration = Duration::from_millis(250);

pub(super) struct Topic<'a> {
    route: PulsarRoute<'a>,
    /// The number of messages, counted from the first, that are large.
    large: u64,
    confirmed: AtomicU64,
    received: Received,
}

impl<'a> Topic<'a> {
    /// Creates a topic with its subscription. Its first messages add up to `backlog_bytes`.
    pub(super) async fn create(context: &'a Context, number: usize, backlog_bytes: u64) -> Topic<'a> {
        let name = format!("{DEFAULT_NAMESPACE}/{NAME_PREFIX}{number}");
        context.demand("PUT", &format!("persistent/{name}"), &Value::Null).await;
        context.demand("PUT", &format!("persistent/{name}/subscription/{SUBSCRIPTION}"), &Value::Null).await;
        Topic {
            route: PulsarRoute { context, topic: format!("persistent://{name}") },
            large: backlog_bytes.div_ceil(LARGE_MESSAGE_BYTES as u64),
            confirmed: AtomicU64::new(0),
            received: Received::default(),
        }
    }

    /// Spreads the large messages over `surge_time`, and then keeps sending small ones.
    pub(super) async fn produce(&self, dice: &Dice, surge_time: Duration) -> Infallible {
        let mut sender = Sender::new(self, dice);
        loop {
            sender.send(self.confirmed()).await;
            self.confirmed.fetch_add(1, Ordering::Relaxed);
            let pause =
                if self.has_backlog() { dice.millis(1_000..=4_000) } else { surge_time / self.large as u32 };
            sleep(pause).await;
        }
    }

    pub(super) async fn consume_after(&self, dice: &Dice, delay: Duration) -> Infallible {
        sleep(delay).await;
        keep_consuming(self, dice, &self.received).await
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.confirmed() >= self.large
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Relaxed)
    }

    /// Returns the number of messages that have arrived, which have no gap between them.
    pub(super) fn received(&self) -> u64 {
        self.received.borrow().len() as u64
    }
}

impl Route for Topic<'_> {
    type Producer = Producer;

    async fn connect(&self) -> Result<Producer, Retry> {
        self.route.connect().await
    }

    async fn send(&self, producer: &mut Producer, number: u64) -> Result<(), Retry> {
        let bytes = if number < self.large { LARGE_MESSAGE_BYTES } else { 0 };
        self.route.send_padded(producer, number, bytes).await
    }

    /// A message is sent only after the previous one is confirmed, so it can be repeated but can never skip ahead.
    async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        let note = |number: u64| {
            let next = received.borrow().len() as u64;
            assert!(number <= next, "{} must deliver message {next} before {number}", self.route.topic);
            received.send_modify(|numbers| _ = numbers.insert(number));
        };
        self.route.consume_each(note).await
    }
}

/// Charges each broker for the topics that it serves.
pub(super) async fn keep_brokers_busy(context: &Context) -> Infallible {
    loop {
        sleep(Duration::from_secs(1)).await;
        charge_one_second(context);
    }
}

fn charge_one_second(context: &Context) {
    for (host, topics) in context.cluster.broker_hosts().zip(context.cluster.loaded_topics()) {
        let busy = topics.iter().filter(|topic| topic.contains(NAME_PREFIX)).count();
        host.spend_cpu(BACKGROUND_CPU + TOPIC_CPU * busy as u32);
    }
}
