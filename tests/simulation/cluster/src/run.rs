//! Runs one seed in this process and prints its report.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use magnetar_test_history::{Change, Entry, Event, Rule, Violation, check};
use tokio::sync::{Semaphore, watch};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::aimed::Case;
use crate::clients::{ClientSettings, Context, Phase};
use crate::cluster::{Cluster, Site};
use crate::dice::Dice;
use crate::history::History;
use crate::plan::{Action, Plan, StepId};
use crate::progress::{self, LastingFault};
use crate::subscriptions::SubscriptionScenario;
use crate::world::{self, Host, World, now, running_host, sleep, within};
use crate::{access, damage, fanout, lifecycle, queues, quiet, reload, scale, scenario, system_calls};

/// The first word of the last line of a run that passed, and of one that failed. The rule follows the latter.
pub(crate) const PASSED: &str = "passed";
pub(crate) const FAILED: &str = "failed";

/// Unoptimized futures are large, and the simulation polls all of them on one stack.
const STACK_BYTES: usize = 64 << 20;
/// The time in which the servers start.
const START_TIME: Duration = Duration::from_secs(10);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(1_800);
/// The shortest step of time in a large cluster.
const LARGE_STEP: Duration = Duration::from_millis(2);

pub(crate) fn run(seed: u64, left_out: &BTreeSet<StepId>, log: Targets) -> ExitCode {
    let mut plan = Plan::generate(seed);
    plan.shorten_look_ahead(seed);
    if let Some(step) = left_out.range(plan.steps.len()..).next() {
        eprintln!("the plan of seed {seed} has no step {step}; its last step is {}", plan.steps.len() - 1);
        return ExitCode::FAILURE;
    }
    let plan = Arc::new(plan.without(left_out));
    print!("{plan}");
    let (world, history) = simulate(seed, &plan, log, Duration::ZERO, |context| async move {
        scenario::run(&context).await;
    });
    if let Err(violation) = check(&plan.workload(), &history) {
        print_violation(&violation, &history);
        return ExitCode::FAILURE;
    }
    let faults = plan.steps.iter().filter(|step| matches!(step.action, Action::Inject(_))).count();
    let suspended = plan.suspended_time().as_secs();
    let messages = history.iter().filter(|(_, event)| matches!(event, Event::Sent { .. })).count();
    let commits =
        history.iter().filter(|(_, event)| matches!(event, Event::Ended { is_committed: true, .. })).count();
    println!(
        "{PASSED} seconds={} suspended={suspended} messages={messages} commits={commits} operations={} events={} faults={faults} trace={:016x}",
        now().as_secs() - suspended,
        plan.operations().count(),
        history.len(),
        world.trace_hash()
    );
    ExitCode::SUCCESS
}

/// Runs a large cluster through the events of [`scale::run`].
pub(crate) fn run_large(
    brokers: usize,
    topics_per_namespace: usize,
    doubles: bool,
    log: Targets,
) -> ExitCode {
    let plan = Arc::new(scale::plan(brokers, doubles));
    simulate(0, &plan, log, LARGE_STEP, move |context| scale::run(context, topics_per_namespace, doubles));
    ExitCode::SUCCESS
}

/// Runs a scenario with two clusters, each with the machines and the faults of a seed's plan, and prints its figures.
pub(crate) fn run_two_sites<F: Future<Output = String> + Send + 'static>(
    seed: u64,
    log: Targets,
    scenario: fn([Arc<Context>; 2]) -> F,
) -> ExitCode {
    let plan = Arc::new(Plan::generate(seed));
    let far_plan = Arc::new(Plan::generate(!seed));
    simulate(seed, &plan, log, Duration::ZERO, move |home| async move {
        let far = Context {
            cluster: Cluster::start(&home.cluster.world, &home.cluster.clients, &far_plan, Site::FAR),
            plan: far_plan,
            history: Arc::clone(&home.history),
            phase: home.phase.clone(),
            resting_producers: Semaphore::new(0),
            settings: ClientSettings::default(),
        };
        let figures = scenario([home, Arc::new(far)]).await;
        println!("{PASSED} seconds={} {figures}", now().as_secs());
    });
    ExitCode::SUCCESS
}

/// Runs the scenario of backups and restores with the machines and the faults of a seed's plan, and prints its figures.
pub(crate) fn run_recovery(seed: u64, log: Targets) -> ExitCode {
    let mut plan = Plan::generate(seed);
    plan.cluster.has_all_protocols = true;
    plan.cluster.store.get_or_insert_default();
    simulate(seed, &Arc::new(plan), log, Duration::ZERO, move |context| async move {
        let figures = crate::recovery::run(context).await;
        println!("{PASSED} seconds={} {figures}", now().as_secs());
    });
    ExitCode::SUCCESS
}

/// Runs the scenario of a lasting fault, and prints its figures.
pub(crate) fn run_progress(seed: u64, fault: Option<LastingFault>, log: Targets) -> ExitCode {
    let fault = fault.unwrap_or_else(|| LastingFault::of_seed(seed));
    let plan = Arc::new(progress::plan(seed, fault));
    println!("{fault:?} in {:?}", plan.cluster);
    simulate(seed, &plan, log, Duration::ZERO, move |context| async move {
        let figures = progress::run(&context, fault).await;
        println!("{PASSED} seconds={} faults=1 {figures}", now().as_secs());
    });
    ExitCode::SUCCESS
}

/// The scenarios that use only the machines of a seed's plan, and a route for each protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RouteScenario {
    Damage,
    Lifecycle,
    Retention,
    Queues,
    BookiePools,
    Sizing,
    Access,
    Reload,
    Quiet,
    Fanout,
}

/// Runs a scenario with routes, and prints its figures.
pub(crate) fn run_routes(seed: u64, scenario: RouteScenario, log: Targets) -> ExitCode {
    let mut plan = Plan::generate(seed);
    plan.cluster.has_all_protocols = true;
    if matches!(
        scenario,
        RouteScenario::Access | RouteScenario::Reload | RouteScenario::Retention | RouteScenario::Fanout
    ) {
        plan.cluster.exclude_stalling_disks();
    }
    if scenario == RouteScenario::Queues {
        queues::adapt(&mut plan.cluster);
    }
    if scenario == RouteScenario::Quiet {
        quiet::adapt(&mut plan.cluster);
    }
    if scenario == RouteScenario::BookiePools {
        crate::bookie_pools::adapt(&mut plan.cluster);
    }
    if scenario == RouteScenario::Sizing {
        crate::sizing::adapt(&mut plan.cluster, seed);
    }
    if scenario == RouteScenario::Access {
        plan.cluster.has_users = true;
        // A new ledger needs the metadata store.
        plan.cluster.ledger_entries_max = 50_000;
        plan.cluster.ledger_age_max = Duration::from_secs(3_600);
    }
    println!("{:?}", plan.cluster);
    simulate(seed, &Arc::new(plan), log, Duration::ZERO, move |context| async move {
        let dice = &Dice::new(context.cluster.world.dice.seed());
        sleep(START_TIME).await;
        let run = async {
            match scenario {
                RouteScenario::Damage => damage::run(&context, dice).await,
                RouteScenario::Lifecycle => lifecycle::run(&context, dice).await,
                RouteScenario::Retention => crate::retention::run(&context, dice).await,
                RouteScenario::Queues => queues::run(&context, dice).await,
                RouteScenario::BookiePools => Box::pin(crate::bookie_pools::run(&context, dice)).await,
                RouteScenario::Sizing => Box::pin(crate::sizing::run(&context, dice)).await,
                RouteScenario::Access => access::run(&context, dice).await,
                RouteScenario::Reload => reload::run(&context, dice).await,
                RouteScenario::Quiet => Box::pin(quiet::run(&context, dice)).await,
                RouteScenario::Fanout => Box::pin(fanout::run(&context, dice)).await,
            }
        };
        let figures =
            within(SCENARIO_TIMEOUT, run).await.expect("a healthy cluster must finish the scenario");
        println!("{PASSED} seconds={} {figures}", now().as_secs());
    });
    ExitCode::SUCCESS
}

/// Runs a scenario with one subscription, checks its history, and prints its figures.
pub(crate) fn run_subscription(seed: u64, scenario: SubscriptionScenario, log: Targets) -> ExitCode {
    let mut plan = Plan::generate(seed);
    SubscriptionScenario::adapt(&mut plan.cluster, seed);
    println!("{scenario:?} in {:?}", plan.cluster);
    let (_, history) = simulate(seed, &Arc::new(plan), log, Duration::ZERO, move |context| async move {
        let dice = &Dice::new(context.cluster.world.dice.seed());
        sleep(START_TIME).await;
        let run = within(SCENARIO_TIMEOUT, scenario.run(&context, dice));
        run.await.expect("the cluster must finish the scenario");
    });
    if let Err(violation) = check(&scenario.workload(), &history) {
        print_violation(&violation, &history);
        return ExitCode::FAILURE;
    }
    let messages = history.iter().filter(|(_, event)| matches!(event, Event::Sent { .. })).count();
    let faults = history.iter().filter(|(_, event)| matches!(event, Event::Requested { .. })).count();
    println!(
        "{PASSED} seconds={} messages={messages} events={} faults={faults}",
        now().as_secs(),
        history.len()
    );
    ExitCode::SUCCESS
}

/// Runs one aimed case, and prints its figures.
pub(crate) fn run_case(seed: u64, case: Option<Case>, log: Targets) -> ExitCode {
    let case = case.unwrap_or_else(|| Case::of_seed(seed));
    let mut plan = Plan::generate(seed);
    plan.cluster.has_all_protocols = true;
    case.adapt(&mut plan.cluster, seed);
    println!("{case:?} in {:?}", plan.cluster);
    simulate(seed, &Arc::new(plan), log, Duration::ZERO, move |context| async move {
        let dice = &Dice::new(context.cluster.world.dice.seed());
        sleep(START_TIME).await;
        let messages = within(SCENARIO_TIMEOUT, Box::pin(case.run(&context, dice))).await;
        let messages = messages.expect("the cluster must finish the scenario");
        println!("{PASSED} seconds={} faults=1 messages={messages}", now().as_secs());
    });
    ExitCode::SUCCESS
}

/// Starts the plan's cluster and runs `clients` to its end. Returns the world and what the clients have recorded.
fn simulate<F: Future<Output = ()> + Send>(
    seed: u64,
    plan: &Arc<Plan>,
    log: Targets,
    step_min: Duration,
    clients: impl FnOnce(Arc<Context>) -> F + Send + 'static,
) -> (Arc<World>, Vec<Entry>) {
    let layer =
        tracing_subscriber::fmt::layer().with_timer(time_and_host as fn(&mut Writer<'_>) -> fmt::Result);
    tracing_subscriber::registry().with(log).with(layer).init();
    // Tokio catches the panic of a task, but in a broker or bookie every panic is a bug.
    std::panic::set_hook(Box::new(|panic| {
        println!("{FAILED} Panic: at {:.3?}, {}", now(), panic.to_string().replace('\n', " "));
        std::process::exit(1);
    }));

    crate::probes::install();
    system_calls::take_over(seed);
    let world = World::new(seed, plan.cluster.latency, step_min);
    let host = Host::new("clients".into(), Ipv4Addr::new(10, 0, 0, 1));
    let history = Arc::new(History::default());
    let main = {
        let world = Arc::clone(&world);
        let host = Arc::clone(&host);
        let plan = Arc::clone(plan);
        let history = Arc::clone(&history);
        async move {
            let cluster = Cluster::start(&world, &host, &plan, Site::HOME);
            let phase = watch::Sender::new(Phase::Turbulent);
            clients(Arc::new(Context {
                plan,
                cluster,
                history,
                phase,
                resting_producers: Semaphore::new(0),
                settings: ClientSettings::default(),
            }))
            .await;
        }
    };
    // A new thread draws new keys for its hash maps, and these come from the seed.
    std::thread::scope(|threads| {
        let builder = std::thread::Builder::new().stack_size(STACK_BYTES);
        builder.spawn_scoped(threads, || world::run(&world, &host, main)).expect("a thread can be started");
    });
    (world, history.take())
}

fn time_and_host(out: &mut Writer<'_>) -> fmt::Result {
    let host = running_host();
    write!(out, "{:11.6} {:8}", now().as_secs_f64(), host.as_ref().map_or("", |host| &host.name))
}

/// Prints the faults and operations, the events of the messages that the violation names, and the violation.
fn print_violation(violation: &Violation, history: &[Entry]) {
    let is_named = |name: &str| violation.details.contains(name);
    let mut hidden = BTreeSet::new();
    let transactions = BTreeSet::from_iter(history.iter().filter_map(|(_, event)| match event {
        Event::Enlisted { transaction, message } if violation.messages.contains(message) => Some(transaction),
        _ => None,
    }));
    for (at, event) in history {
        let is_relevant = match event {
            Event::Requested { request, change: Change::Write { register, .. } }
                if !is_named(&register.name) =>
            {
                hidden.insert(request);
                false
            }
            Event::Answered { request, .. } => !hidden.contains(request),
            Event::Read { register, .. } => is_named(&register.name),
            Event::Assigned { .. } | Event::MemberCommitted { .. } => violation.rule == Rule::OneGeneration,
            Event::Bounds { .. } => violation.rule == Rule::OffsetsAdvance,
            Event::Owns { member, .. } => is_named(member),
            Event::Committing { transaction } | Event::Ended { transaction, .. } => {
                transactions.contains(transaction) || is_named(&format!("transaction {transaction} "))
            }
            other => other.message().is_none_or(|message| violation.messages.contains(&message)),
        };
        if is_relevant {
            println!("{:11.6} {event:?}", at.as_secs_f64());
        }
    }
    println!("{FAILED} {violation}");
}
