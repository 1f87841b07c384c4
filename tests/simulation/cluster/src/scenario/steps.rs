//! Starts and performs the steps of a plan.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magnetar_test_history::{Change, Event, Rule};
use tokio::task::JoinSet;

use super::phase;
use crate::clients::kafka::consumer::Fetcher;
use crate::clients::{Context, amqp, http_producer, kafka, pulsar, rocketmq};
use crate::dice::Dice;
use crate::plan::{
    Action, Fault, GroupProtocol, Node, ProducerClient, ReaderClient, Stage, Step, SubscriptionPlan,
    TransactionProtocol,
};
use crate::system_calls::advance_to;
use crate::world::{now, sleep, sleep_until, within};

/// The time that a cluster gets after a suspension to acquire new leases and to run its overdue timers.
const WAKE_UP_TIME: Duration = Duration::from_secs(70);
/// The time in which connected clients load their topics again after an unload.
const RELOAD_TIME: Duration = Duration::from_secs(5);

/// The running steps, grouped by the phase that waits for them.
#[derive(Default)]
pub(super) struct Tasks {
    pub(super) faults: JoinSet<()>,
    pub(super) operations: JoinSet<()>,
    pub(super) producers: JoinSet<()>,
    pub(super) readers: JoinSet<()>,
    /// The consumers of subscriptions never finish by themselves.
    consumers: JoinSet<()>,
}

impl Tasks {
    /// Runs each of the wanted steps at its time, counted from now.
    pub(super) fn start(&mut self, context: &Arc<Context>, wanted: impl Fn(&Step) -> bool) {
        let start = now();
        for (index, step) in context.plan.steps.iter().enumerate().filter(|(_, step)| wanted(step)) {
            let group = match step.action {
                Action::Inject(_) | Action::Idle(_) | Action::Suspend(_) => &mut self.faults,
                Action::Operate { .. } | Action::Restore { .. } | Action::DeleteTenants => {
                    &mut self.operations
                }
                Action::Produce(_) | Action::Transact(_) => &mut self.producers,
                Action::Read { .. } | Action::Group { .. } => &mut self.readers,
                Action::Subscribe(_) | Action::Consume(_) => &mut self.consumers,
            };
            let context = Arc::clone(context);
            group.spawn(async move {
                let step = &context.plan.steps[index];
                sleep_until(start + step.at).await;
                perform(&context, step).await;
            });
        }
    }

    pub(super) async fn stop_readers(&mut self) {
        self.readers.shutdown().await;
        self.consumers.shutdown().await;
    }
}

pub(super) async fn finish(tasks: &mut JoinSet<()>) {
    std::mem::take(tasks).join_all().await;
}

pub(super) fn is_reader(step: &Step) -> bool {
    matches!(
        step.action,
        Action::Subscribe(_) | Action::Consume(_) | Action::Read { .. } | Action::Group { .. }
    )
}

pub(super) async fn perform(context: &Context, step: &Step) {
    context.history.note(format!("step {} starts: {:?}", step.id, step.action));
    let dice = &Dice::new(step.seed);
    match step.action {
        Action::Produce(ref plan) => match plan.client {
            ProducerClient::Pulsar(client) => {
                pulsar::producer::produce(context, dice, step.id, plan, client).await
            }
            ProducerClient::Kafka { is_idempotent, is_compressed } => {
                kafka::producer::produce(context, dice, step.id, plan, is_idempotent, is_compressed).await;
            }
            ProducerClient::RocketMq { held_percent } => {
                rocketmq::producer::produce(context, dice, step.id, plan, held_percent).await
            }
            ProducerClient::Http => http_producer::produce(context, dice, step.id, plan).await,
            ProducerClient::Amqp { .. } => amqp::publisher::publish(context, dice, step.id, plan).await,
        },
        Action::Transact(ref plan) => match plan.protocol {
            TransactionProtocol::Pulsar => pulsar::transactor::run(context, dice, step.id, plan).await,
            TransactionProtocol::Amqp => amqp::publisher::transact(context, dice, step.id, plan).await,
            TransactionProtocol::Kafka { has_epoch_per_transaction } => {
                kafka::transactor::run(context, dice, step.id, plan, has_epoch_per_transaction).await;
            }
        },
        Action::Subscribe(ref plan) => subscribe(context, dice, step, plan).await,
        Action::Consume(ref plan) => amqp::consumer::consume(context, dice, step.id, plan).await,
        Action::Read { topic, client } => {
            let read = |partition| async move {
                match client {
                    ReaderClient::Pulsar { reads_compacted } => {
                        pulsar::reader::read(context, dice, step.id, topic, partition, reads_compacted).await;
                    }
                    ReaderClient::Kafka { commits } => {
                        Fetcher { context, dice, step: step.id, topic, partition, commits }.run().await;
                    }
                }
            };
            join_all(Vec::from_iter(context.plan.topics[topic].partition_indexes().map(read))).await;
            // A Kafka consumer that keeps its position in a deleted topic skips records of the next one.
            let may_skip = matches!(client, ReaderClient::Kafka { .. }) && context.plan.is_recreated(topic);
            if step.stage == Stage::Review || !may_skip {
                context.history.record(Event::Drained { reader: step.id, holding: None });
            }
        }
        Action::Group { topic, members, protocol } => {
            let take_part = |_| async move {
                match protocol {
                    GroupProtocol::Classic => {
                        kafka::classic_member::take_part(context, dice, step.id, topic).await
                    }
                    GroupProtocol::Consumer => kafka::member::take_part(context, dice, step.id, topic).await,
                }
            };
            join_all(Vec::from_iter((0..members).map(take_part))).await;
        }
        Action::Operate { topic, ref operation } => context.operate(dice, topic, operation).await,
        Action::Inject(ref fault) => {
            // A fault does most harm just after something was confirmed, while more is still on its way.
            if !matches!(fault, Fault::InterruptWriter { .. } | Fault::Interrupt { .. }) && dice.percent(60) {
                within(Duration::from_secs(3), context.history.next_confirmation()).await;
            }
            context.history.note(format!("step {} injects its fault", step.id));
            if !matches!(fault, Fault::Restart { node: Node::Broker(_) }) {
                context.history.request(Change::Disturb);
            }
            if let Err(details) = context.cluster.inject(fault).await {
                context.history.wrong(Rule::ReplicasAreTrue, details);
            }
        }
        Action::Idle(time) => sleep(time).await,
        Action::Suspend(time) => {
            // A suspension fails the loads that are in progress, which restarts the expiry of their subscriptions.
            if context.plan.topics.iter().any(|topic| topic.expires_subscriptions) {
                sleep(RELOAD_TIME).await;
            }
            advance_to(now() + time);
            sleep(WAKE_UP_TIME).await;
        }
        Action::Restore { topic } => _ = phase(context, "a restore", context.restore(dice, topic)).await,
        Action::DeleteTenants => context.delete_tenants().await,
    }
}

async fn subscribe(context: &Context, dice: &Dice, step: &Step, plan: &SubscriptionPlan) {
    let topic = &context.plan.topics[plan.topic];
    let consume = |_| async move {
        sleep(dice.millis(0..=1_000)).await;
        if let Some(mode) = plan.rocketmq {
            return rocketmq::consumer::consume(context, dice, step.id, plan, mode).await;
        }
        if topic.has_segments() {
            return pulsar::segments::consume(context, dice, step.id, plan).await;
        }
        let partitions = topic.partition_indexes().map(|index| pulsar::Partition::of(topic, index));
        let consumers =
            partitions.map(|partition| pulsar::consumer::consume(context, dice, step.id, plan, partition));
        join_all(Vec::from_iter(consumers)).await;
    };
    let dead_letters = async {
        if topic.has_dead_letters {
            pulsar::dead_letters::consume(context, dice, topic, step.id).await;
        }
    };
    tokio::join!(join_all(Vec::from_iter((0..plan.consumers).map(consume))), dead_letters);
}
