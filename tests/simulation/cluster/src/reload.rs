//! Runs one random script twice, the second time with unloads, restarts and kills between its steps. Every response must
//! be the same, so no state machine may keep anything observable only in memory. A difference panics, which fails the run.
//!
//! The script covers subscriptions, queues, idempotent producers, RocketMQ's offsets and the outcomes of half messages.

use std::time::Duration;

use serde_json::{Value, json};

use crate::clients::amqp::numbers::Queues;
use crate::clients::kafka::plain::Partition;
use crate::clients::protocols::{AnyRoute, Protocol};
use crate::clients::pulsar::plain::ConnectedConsumer;
use crate::clients::rocketmq::route::{HalfMessage, RocketMqRoute};
use crate::clients::route::{SUBSCRIPTION, Sender, repeat};
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{Fault, Node};
use crate::world::sleep;

const STEPS: usize = 50;
/// The number of idempotent producers. It exceeds the number that a snapshot of format version 4 holds.
const PRODUCERS: usize = 140;
/// The time in which a change that has no receipt becomes durable.
const SAVE_TIME: Duration = Duration::from_secs(5);
const QUEUE: &str = "queue";

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Sends a few messages to the subscription, the queue and RocketMQ's queue.
    Publish,
    /// Receives the subscription's backlog, and acknowledges every second or third message.
    Acknowledge {
        every: usize,
    },
    TakeFromQueue,
    /// Sends the next batch of every idempotent producer.
    ProduceAll,
    /// Sends a batch whose sequence number is this far from the producer's next one.
    Produce {
        producer: usize,
        distance: i32,
    },
    /// Deletes all records of the idempotent producers.
    Truncate,
    CommitOffset(u64),
    ResetOffset,
    Pull(u64),
    SendHalf,
    /// Decides one of the half messages, which may be decided already.
    Decide {
        choice: usize,
        commits: bool,
    },
}

fn any_step(dice: &Dice) -> Step {
    dice.weighted(&[
        (2, Step::Publish),
        (2, Step::Acknowledge { every: dice.pick(&[2, 3]) }),
        (1, Step::TakeFromQueue),
        (
            4,
            Step::Produce {
                producer: dice.pick(&[0, 1, PRODUCERS - 1]),
                distance: dice.pick(&[-1, 0, 0, 2]),
            },
        ),
        (1, Step::Truncate),
        (3, Step::CommitOffset(dice.between(0..=8))),
        (1, Step::ResetOffset),
        (2, Step::Pull(dice.between(0..=3))),
        (1, Step::SendHalf),
        (3, Step::Decide { choice: dice.index(100), commits: dice.percent(60) }),
    ])
}

/// Returns the numbers of compared responses and of reloads, as text.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let first_steps = [Step::Publish, Step::ProduceAll, Step::SendHalf, Step::CommitOffset(0)];
    let script = Vec::from_iter(first_steps.into_iter().chain((0..STEPS).map(|_| any_step(dice))));
    let mut expected = Vec::new();
    let mut steady = Clients::set_up(context, dice, "public/steady").await;
    for step in &script {
        expected.push(steady.perform(*step).await);
    }
    let mut reloaded = Clients::set_up(context, dice, "public/reloaded").await;
    let mut reloads = 0;
    for (step, expected) in script.iter().zip(&expected) {
        if dice.percent(15) {
            reloaded.reload().await;
            reloads += 1;
        }
        let response = reloaded.perform(*step).await;
        println!("{step:?}: {response}");
        assert_eq!(response, *expected, "a reload must not change the response to {step:?}");
    }
    format!("events={} faults={reloads}", script.len())
}

/// The clients of one run of the script.
struct Clients<'a> {
    context: &'a Context,
    dice: &'a Dice,
    namespace: &'a str,
    subscribed: AnyRoute<'a>,
    pulled: AnyRoute<'a>,
    produced: String,
    published: u8,
    next_sequences: Vec<i32>,
    halves: Vec<HalfMessage>,
}

impl<'a> Clients<'a> {
    async fn set_up(context: &'a Context, dice: &'a Dice, namespace: &'a str) -> Self {
        context.demand("PUT", &format!("namespaces/{namespace}"), &Value::Null).await;
        let retention = json!({ "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 });
        context.demand("POST", &format!("namespaces/{namespace}/retention"), &retention).await;
        let subscribed = AnyRoute::new(context, Protocol::Pulsar, namespace, 0);
        let pulled = AnyRoute::new(context, Protocol::RocketMq, namespace, 0);
        subscribed.set_up().await;
        pulled.set_up().await;
        let produced = format!("{namespace}/produced");
        context.demand("PUT", &format!("persistent/{produced}/partitions"), &json!(1)).await;
        context.demand("PUT", &format!("persistent/{namespace}/halves/partitions"), &json!(1)).await;
        let next_sequences = vec![0; PRODUCERS];
        Clients {
            context,
            dice,
            namespace,
            subscribed,
            pulled,
            produced,
            published: 0,
            next_sequences,
            halves: Vec::new(),
        }
    }

    async fn reload(&self) {
        let Clients { context, dice, .. } = *self;
        sleep(SAVE_TIME).await;
        let nodes = Vec::from_iter((0..context.plan.cluster.brokers).map(Node::Broker));
        let fault = match dice.index(3) {
            0 => {
                println!("the namespace is unloaded");
                context.demand("PUT", &format!("namespaces/{}/unload", self.namespace), &Value::Null).await;
                return;
            }
            1 => Fault::Restart { node: dice.pick(&nodes) },
            _ => Fault::Kill { nodes, downtime: Duration::ZERO },
        };
        println!("{fault:?}");
        context.cluster.inject(&fault).await.expect("no storage is lost");
        sleep(context.plan.cluster.lease + SAVE_TIME).await;
    }

    /// Returns what the clients have observed.
    async fn perform(&mut self, step: Step) -> String {
        let Clients { context, dice, namespace, .. } = *self;
        let queues = Queues { context, namespace, dice };
        let group = RocketMqRoute { context, namespace, topic: &self.pulled.name };
        let halves = RocketMqRoute { topic: "halves", ..group };
        match step {
            Step::Publish => {
                let numbers = self.published..self.published + 3;
                self.published = numbers.end;
                queues.declare(QUEUE, numbers.clone()).await;
                for number in numbers {
                    Sender::new(&self.subscribed, dice).send(number.into()).await;
                    Sender::new(&self.pulled, dice).send(number.into()).await;
                }
            }
            Step::Acknowledge { every } => {
                return format!("{:?}", repeat(dice, || self.acknowledge(every)).await);
            }
            Step::TakeFromQueue => return format!("{:?}", repeat(dice, || queues.take(QUEUE)).await),
            Step::ProduceAll => {
                for producer in 0..PRODUCERS {
                    self.produce(producer, 0).await;
                }
            }
            Step::Produce { producer, distance } => {
                return format!("{:?}", self.produce(producer, distance).await);
            }
            Step::Truncate => {
                context
                    .demand("DELETE", &format!("persistent/{}/truncate", self.produced), &Value::Null)
                    .await;
            }
            Step::CommitOffset(offset) => return repeat(dice, || group.commit(offset)).await.to_string(),
            Step::ResetOffset => {
                sleep(SAVE_TIME).await;
                let path = format!("{}/subscription/{SUBSCRIPTION}/resetcursor/0", self.pulled.path());
                context.demand("POST", &path, &Value::Null).await;
                sleep(SAVE_TIME).await;
            }
            Step::Pull(offset) => return repeat(dice, || group.next_after_pull(offset)).await.to_string(),
            Step::SendHalf => self.halves.push(repeat(dice, || halves.send_half()).await),
            Step::Decide { choice, commits } => {
                let half = &self.halves[choice % self.halves.len()];
                return repeat(dice, || halves.decide(half, commits)).await;
            }
        }
        String::new()
    }

    async fn acknowledge(&self, every: usize) -> Result<Vec<String>, Retry> {
        let topic = format!("persistent://{}/{}", self.namespace, self.subscribed.name);
        let mut consumer = ConnectedConsumer::open(self.context, &topic, SUBSCRIPTION).await?;
        let (ids, texts): (Vec<_>, Vec<_>) = consumer.receive_backlog().await?.into_iter().unzip();
        let chosen = Vec::from_iter(ids.into_iter().step_by(every));
        // The load balancer can move the topic in the middle of this step.
        while !consumer.acknowledge(chosen.clone(), SAVE_TIME).await {
            println!("the consumer was closed, so it acknowledges again");
            drop(consumer);
            consumer =
                repeat(self.dice, || ConnectedConsumer::open(self.context, &topic, SUBSCRIPTION)).await;
        }
        Ok(texts)
    }

    /// Returns the batch's offset, or `None` if its sequence number is out of order.
    async fn produce(&mut self, producer: usize, distance: i32) -> Option<i64> {
        let partition = Partition { context: self.context, topic: &self.produced, number: 0 };
        let sequence = self.next_sequences[producer] + distance;
        let offset = repeat(self.dice, || partition.append_idempotently(producer as i64, sequence)).await;
        self.next_sequences[producer] += i32::from(distance == 0);
        offset
    }
}
