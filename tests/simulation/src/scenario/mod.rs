//! Carries out a plan: sets the cluster up, runs the steps, lets the cluster recover, and inspects what is left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magnetar_common::metadata::MetadataStore;
use magnetar_proto::bookkeeper::paths::ledger_path;
use magnetar_proto::ids::LedgerId;
use tokio::task::JoinSet;

use crate::clients::kafka::consumer::Fetcher;
use crate::clients::{Context, Phase, kafka, pulsar};
use crate::dice::Dice;
use crate::history::{Event, Rule};
use crate::plan::{Action, Operation, ProducerClient, Step, TopicId};
use crate::world::{now, sleep, sleep_until, within};

/// The time that a healthy cluster gets for each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time after which a request that got no response can no longer take effect.
const REQUEST_LIFETIME: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The running steps, grouped by the phase that waits for them.
#[derive(Default)]
struct Tasks {
    faults: JoinSet<()>,
    operations: JoinSet<()>,
    producers: JoinSet<()>,
    fetchers: JoinSet<()>,
    /// Pulsar's consumers stay connected until the run ends.
    consumers: JoinSet<()>,
}

/// Runs the plan up to the first phase that does not finish in time.
pub(crate) async fn run(context: &Arc<Context>) -> Option<()> {
    let plan = &context.plan;
    for topic in 0..plan.topics.len() {
        phase(context, "the setup", context.set_up(topic)).await?;
    }
    let start = now();
    let mut tasks = Tasks::default();
    for (index, step) in plan.steps.iter().enumerate() {
        let group = match step.action {
            Action::Inject(_) => &mut tasks.faults,
            Action::Operate { .. } => &mut tasks.operations,
            Action::Produce(_) => &mut tasks.producers,
            Action::Fetch { .. } | Action::Group { .. } => &mut tasks.fetchers,
            Action::Subscribe(_) => &mut tasks.consumers,
        };
        let context = Arc::clone(context);
        group.spawn(async move {
            let step = &context.plan.steps[index];
            sleep_until(start + step.at).await;
            context.history.record(Event::Note(format!("step {} starts: {:?}", step.id, step.action)));
            perform(&context, step).await;
        });
    }

    tasks.faults.join_all().await;
    phase(context, "the admin operations", tasks.operations.join_all()).await?;
    sleep(REQUEST_LIFETIME).await;
    context.history.record(Event::Healed);
    for topic in (0..plan.topics.len()).filter(|topic| is_recreated(context, *topic)) {
        phase(context, "the creation of a deleted topic", context.create_topic(topic)).await?;
    }
    phase(context, "the producers", tasks.producers.join_all()).await?;

    context.phase.send_replace(Phase::Draining);
    phase(context, "Kafka's consumers", tasks.fetchers.join_all()).await?;
    for (step, subscription) in plan.subscriptions() {
        let drained = async {
            while !context.is_drained(subscription.topic, step).await {
                sleep(POLL_INTERVAL).await;
            }
        };
        phase(context, &format!("the backlog of subscription {step}"), drained).await?;
    }
    phase(context, "the final reads", read_back(context, false)).await?;
    if plan.deletes_tenants {
        delete_tenants(context).await?;
        context.history.record(Event::TenantsDeleted);
        for topic in 0..plan.topics.len() {
            phase(context, "the second setup", context.set_up(topic)).await?;
        }
        phase(context, "the reads of new tenants", read_back(context, true)).await?;
    }
    Some(())
}

async fn phase<T>(context: &Context, name: &str, work: impl Future<Output = T>) -> Option<T> {
    let outcome = within(PHASE_TIMEOUT, work).await;
    if outcome.is_none() {
        let details = format!("a healthy cluster did not finish {name} within {PHASE_TIMEOUT:?}");
        context.history.wrong(Rule::ClusterRecovers, details);
    }
    outcome
}

async fn perform(context: &Context, step: &Step) {
    let dice = &Dice::new(step.seed);
    match &step.action {
        Action::Produce(plan) => match plan.client {
            ProducerClient::Pulsar { batching, compression } => {
                pulsar::producer::produce(context, dice, step.id, plan, batching, compression).await;
            }
            ProducerClient::Kafka { is_idempotent } => {
                kafka::producer::produce(context, dice, step.id, plan, is_idempotent).await;
            }
        },
        Action::Subscribe(plan) => {
            let partitions = context.plan.topics[plan.topic].partition_indexes();
            let consumers = partitions.flat_map(|partition| (0..plan.consumers).map(move |_| partition));
            let consume = |partition| async move {
                // The history tells sessions apart by their start times.
                sleep(Duration::from_micros(dice.between(0..=1_000_000))).await;
                pulsar::consumer::consume(context, dice, step.id, plan, partition).await;
            };
            let topic = &context.plan.topics[plan.topic];
            let dead_letters = async {
                if topic.has_dead_letters {
                    pulsar::dead_letters::consume(context, dice, topic, step.id).await;
                }
            };
            tokio::join!(join_all(consumers.map(consume).collect::<Vec<_>>()), dead_letters);
        }
        &Action::Group { topic, members } => {
            let members = (0..members).map(|_| kafka::member::take_part(context, dice, step.id, topic));
            join_all(members.collect::<Vec<_>>()).await;
        }
        // A deletion removes the committed offsets, which the check of registers does not model.
        &Action::Fetch { topic, commits } => {
            fetch(context, step, topic, commits && !is_recreated(context, topic)).await
        }
        Action::Operate { topic, operation } => context.operate(dice, *topic, operation).await,
        Action::Inject(fault) => {
            // A fault does most harm just after something was confirmed, while more is still on its way.
            if dice.percent(70) {
                within(Duration::from_secs(3), context.history.next_confirmation()).await;
            }
            context.history.record(Event::Note(format!("step {} injects its fault", step.id)));
            context.cluster.inject(fault).await;
        }
    }
}

async fn fetch(context: &Context, step: &Step, topic: TopicId, commits: bool) {
    let dice = &Dice::new(step.seed);
    let partitions = context.plan.topics[topic].partition_indexes();
    let fetchers: Vec<Fetcher<'_>> = partitions
        .map(|partition| Fetcher { context, dice, step: step.id, topic, partition, commits })
        .collect();
    join_all(fetchers.iter().map(Fetcher::run).collect::<Vec<_>>()).await;
}

fn is_recreated(context: &Context, topic: TopicId) -> bool {
    let recreates = |step: &Step| matches!(step.action, Action::Operate { topic: target, operation: Operation::Recreate } if target == topic);
    context.plan.steps.iter().any(recreates)
}

/// Reads every policy and Kafka's topics again, so that the checks can compare them. The topics are read from the
/// start, or from the committed offsets.
async fn read_back(context: &Context, from_committed: bool) {
    for step in &context.plan.steps {
        match step.action {
            Action::Operate { topic, operation: Operation::SetPolicy { path, on_topic } } => {
                context.read_policy(&context.policy_path(topic, path, on_topic)).await;
            }
            Action::Fetch { topic, .. } => fetch(context, step, topic, from_committed).await,
            _ => {}
        }
    }
}

/// Deletes all tenants while their consumers are connected, and waits until nothing of them is left.
async fn delete_tenants(context: &Context) -> Option<()> {
    let tenants: BTreeSet<&str> = context.plan.topics.iter().map(|topic| topic.tenant.as_str()).collect();
    for tenant in tenants {
        phase(context, "the deletion of a tenant", context.delete_tenant(tenant)).await?;
    }
    let deadline = now() + PHASE_TIMEOUT;
    loop {
        sleep(10 * POLL_INTERVAL).await;
        let left = records_of_tenants(context).await;
        if left.is_empty() {
            return Some(());
        }
        if now() > deadline {
            context.history.wrong(Rule::DeletedIsGone, format!("deleted tenants left {left:?}"));
            return None;
        }
    }
}

/// Returns the keys of all records that mention a tenant of the plan. A ledger's metadata names its topic.
///
/// A broker creates a ledger before it lists it in the topic or cursor, and a fault between the two writes orphans
/// the ledger. Nothing removes such ledgers yet. After a fault, only ledgers that held a message therefore count.
async fn records_of_tenants(context: &Context) -> Vec<String> {
    let records = context.cluster.metadata.store.scan("/", None, usize::MAX).await;
    let records = records.expect("the store is in memory");
    let mentions_tenant = |text: &[u8]| String::from_utf8_lossy(text).contains("tenant-");
    let has_faults = context.plan.steps.iter().any(|step| matches!(step.action, Action::Inject(_)));
    let used: BTreeSet<String> =
        context.history.ledgers().into_iter().map(|id| ledger_path(LedgerId(id))).collect();
    let may_be_orphan = |key: &str| has_faults && key.starts_with("/ledgers/") && !used.contains(key);
    let found = records
        .into_iter()
        .filter(|(key, value)| mentions_tenant(key.as_bytes()) || mentions_tenant(&value.bytes));
    found.map(|(key, _)| key).filter(|key| !may_be_orphan(key)).collect()
}
