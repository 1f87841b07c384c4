//! Carries out a plan: sets the cluster up, runs the steps stage by stage, and reads back what is left.

mod steps;
mod teardown;

use std::sync::Arc;
use std::time::Duration;

use magnetar_test_history::{Change, Event, Outcome, Rule};

use self::steps::Tasks;
use crate::clients::{Context, Phase, rocketmq};
use crate::plan::{Action, Operation, Stage};
use crate::world::{now, sleep, sleep_until, within};

/// The time that a healthy cluster gets for each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);

/// The journal syncs that a queue may wait for with each entry of its backlog, in addition to [`PHASE_TIMEOUT`]. A
/// consumer with a prefetch of 1 commits one transaction for each message, so a slow disk limits it to a few a second.
const SYNCS_PER_QUEUED_ENTRY: u32 = 20;
/// The time after which a request that got no response can no longer take effect.
const REQUEST_LIFETIME: Duration = Duration::from_secs(45);
/// The time in which a changed policy reaches every broker of a healthy cluster.
const POLICY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The time in which the servers start.
const START_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the plan up to the first phase that does not finish in time.
pub(crate) async fn run(context: &Arc<Context>) -> Option<()> {
    sleep(START_TIME).await;
    let tasks_at_start = context.cluster.broker_tasks().into_iter().max().unwrap_or(0);
    prepare(context).await?;
    set_up(context).await?;
    let mut tasks = Tasks::default();
    let end_of_turbulence = now() + context.plan.duration;
    tasks.start(context, |step| step.stage == Stage::Turbulence);
    steps::finish(&mut tasks.faults).await;
    phase(context, "the admin operations", steps::finish(&mut tasks.operations)).await?;
    sleep_until(end_of_turbulence).await;
    heal(context).await?;

    if context.plan.steps_of(Stage::Idleness).next().is_some() {
        // A broker forgets an idle producer, and would then store a resent message twice.
        phase(context, "the first messages", context.all_producers_rest()).await?;
        let stop = context.history.request(Change::Disturb);
        tasks.stop_readers().await;
        perform_in_turn(context, Stage::Idleness).await;
        context.history.answer(stop, Outcome::Applied);
        tasks.start(context, |step| step.stage == Stage::Turbulence && steps::is_reader(step));
    }
    tasks.start(context, |step| step.stage == Stage::Calm);
    context.phase.send_replace(Phase::LastMessages);
    phase(context, "the producers", steps::finish(&mut tasks.producers)).await?;

    context.phase.send_replace(Phase::Draining);
    phase(context, "the readers", steps::finish(&mut tasks.readers)).await?;
    drain_subscriptions(context).await?;

    perform_in_turn(context, Stage::Aging).await;
    tasks.start(context, |step| step.stage == Stage::Review);
    phase(context, "the final reads", steps::finish(&mut tasks.readers)).await?;
    phase(context, "the reads of settings", read_settings(context)).await?;
    for topic in 0..context.plan.topics.len() {
        phase(context, "the expiry of a subscription", context.check_subscription_expiry(topic)).await?;
    }
    if let Err(details) = context.cluster.check_replicas().await {
        context.history.wrong(Rule::ReplicasAreTrue, details);
    }
    if context.plan.steps.iter().any(|step| matches!(step.action, Action::DeleteTenants)) {
        teardown::run(context, tasks, tasks_at_start).await?;
    }
    Some(())
}

async fn phase<T>(context: &Context, name: &str, work: impl Future<Output = T>) -> Option<T> {
    phase_within(context, name, PHASE_TIMEOUT, work).await
}

async fn phase_within<T>(
    context: &Context,
    name: &str,
    timeout: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let outcome = within(timeout, work).await;
    if outcome.is_none() {
        let details = format!("a healthy cluster did not finish {name} within {timeout:?}");
        context.history.wrong(Rule::ClusterRecovers, details);
    }
    outcome
}

async fn perform_in_turn(context: &Context, stage: Stage) {
    for step in context.plan.steps_of(stage) {
        steps::perform(context, step).await;
    }
}

async fn prepare(context: &Context) -> Option<()> {
    for topic in 0..context.plan.topics.len() {
        phase(context, "the setup", context.set_up_namespace(topic)).await?;
    }
    phase(context, "the early policies", perform_in_turn(context, Stage::Preparation)).await
}

async fn set_up(context: &Context) -> Option<()> {
    for topic in 0..context.plan.topics.len() {
        phase(context, "the setup", context.set_up(topic)).await?;
    }
    sleep(POLICY_DELAY_MAX).await;
    Some(())
}

/// Waits until late requests have had their effects, and undoes the effects that would keep clients from finishing.
async fn heal(context: &Context) -> Option<()> {
    context.phase.send_replace(Phase::Healing);
    let quiet_since = now();
    sleep(REQUEST_LIFETIME).await;
    for (topic, operation) in context.plan.operations() {
        match *operation {
            Operation::Recreate(_) => {
                phase(context, "the creation of a deleted topic", context.set_up(topic)).await?
            }
            Operation::Restrict(restriction) => {
                phase(context, "the removal of a policy", context.lift(topic, restriction)).await?;
            }
            _ => {}
        }
    }
    sleep(POLICY_DELAY_MAX).await;
    context.history.record(Event::Healed { quiet_since });
    Some(())
}

async fn drain_subscriptions(context: &Context) -> Option<()> {
    for (reader, subscription) in context.plan.subscriptions() {
        // A consumer with one permit can be slow, so the subscription gets the time of a phase to halve its backlog.
        let mut backlog = u64::MAX;
        while backlog > 0 {
            let halved = async {
                loop {
                    let left = context.subscription_backlog(subscription.topic, reader).await;
                    if left <= backlog / 2 {
                        return left;
                    }
                    sleep(POLL_INTERVAL).await;
                }
            };
            backlog = phase(context, &format!("half the backlog of subscription {reader}"), halved).await?;
        }
        if subscription.rocketmq.is_some() {
            let read = rocketmq::consumer::read_retries_and_dead_letters(context, reader, subscription);
            phase(context, &format!("the retries of subscription {reader}"), read).await?;
        }
        context.history.record(Event::Drained { reader, holding: None });
    }
    for (reader, queue) in context.plan.queues() {
        let backlog = phase(context, "the count of a backlog", context.queue_backlog(queue.topic)).await?;
        let timeout = PHASE_TIMEOUT + context.plan.cluster.sync_latency * SYNCS_PER_QUEUED_ENTRY * backlog;
        let drained = async {
            while context.queue_backlog(queue.topic).await > 0 {
                sleep(POLL_INTERVAL).await;
            }
        };
        phase_within(context, &format!("the backlog of queue {reader}"), timeout, drained).await?;
        context.history.record(Event::Drained { reader, holding: None });
    }
    Some(())
}

async fn read_settings(context: &Context) {
    for (topic, operation) in context.plan.operations() {
        if let Operation::Write(setting) = *operation {
            context.read_setting(topic, setting).await;
        }
    }
}
