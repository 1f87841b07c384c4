//! Lets the real controller size the brokers and the bookies through a surge, a steady load and an ebb.
//!
//! The rules are checked without the controller's help, and a violated rule panics, which fails the run:
//!
//! - No confirmed message is lost or reordered.
//! - The controller stops a bookie, and deletes its data, only when no ledger lists it.
//! - It stops one broker at a time, and never takes a group outside its limits.
//! - Both groups grow under load, and neither both grows and shrinks while the load is steady.
//! - After the load and the faults, both return to their minimum, and leave no data or drain behind.

mod backend;
pub(crate) mod guards;
mod process;
mod traffic;
mod turbulence;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magnetar_common::pools::Layer;
use magnetar_controller::{Limits, State};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::backend::{Machines, Orchestrator};
use self::traffic::Topic;
use self::turbulence::disturb;
use crate::clients::Context;
use crate::clients::route::SERVICE_TIMEOUT;
use crate::dice::Dice;
use crate::plan::{ClusterPlan, ElasticPlan};
use crate::world::{Host, now, sleep};

const TOPICS: usize = 4;
const BROKERS_MAX: usize = 3;
const SPARE_BOOKIES: usize = 2;
const CAPACITY_BYTES: u64 = 4 << 20;
/// The use of the disks that the backlog would cause on the minimum number of bookies. It exceeds every target.
const BACKLOG_PERCENT: u64 = 60;
/// After a bundle has moved, its load can be missing from the registrations for a minute. A shorter delay would flap.
const BROKER_SHRINK_SECONDS: u64 = 90;

const SURGE_TIME: Duration = Duration::from_secs(60);
/// The time after the faults of the surge in which both groups must have grown.
const GROWTH_TIME_MAX: Duration = Duration::from_secs(240);
/// The time in which the controller may still react to the surge and its faults.
const SETTLING_TIME: Duration = Duration::from_secs(45);
const STEADY_TIME: Duration = Duration::from_secs(120);
const EBB_TIME: Duration = Duration::from_secs(180);
/// The time after the last fault in which both groups must have returned to their minimum.
const RETURN_TIME_MAX: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Gives the cluster spare machines, small bookies, and ledgers that are soon closed and deleted.
pub(crate) fn adapt(cluster: &mut ClusterPlan, seed: u64) {
    let dice = Dice::new(!seed);
    let bookies_min = cluster.quorums[0] as usize + dice.pick(&[0, 0, 1]);
    let brokers_min = dice.pick(&[1, 1, 2]);
    cluster.elastic = Some(ElasticPlan { brokers_min, bookies_min, capacity_bytes: CAPACITY_BYTES });
    cluster.is_alone = false;
    cluster.brokers = BROKERS_MAX;
    cluster.bookies = bookies_min + SPARE_BOOKIES;
    cluster.ledger_disks = 1;
    cluster.ledger_entries_max = 20;
    cluster.ledger_age_max = Duration::from_secs(60);
    cluster.idle_topics = None;
    cluster.latency = cluster.latency.min(Duration::from_millis(1));
    cluster.exclude_stalling_disks();
}

struct Scenario<'a> {
    context: &'a Context,
    dice: &'a Dice,
    orchestrator: Arc<Orchestrator>,
    controller: Arc<Host>,
    topics: Vec<Topic<'a>>,
}

/// Returns the figures of the run.
pub(crate) async fn run(context: &Context, dice: &Dice) -> String {
    let plan = &context.plan.cluster;
    let elastic = plan.elastic.expect("the plan is adapted");
    let stored_bytes = elastic.capacity_bytes * elastic.bookies_min as u64 * BACKLOG_PERCENT / 100;
    let backlog_bytes = stored_bytes / u64::from(plan.quorums[1]) / TOPICS as u64;
    let mut topics = Vec::new();
    for number in 0..TOPICS {
        topics.push(Topic::create(context, number, backlog_bytes).await);
    }
    let orchestrator = Arc::new(orchestrator(context, elastic, dice));
    let controller = process::start(&context.cluster, &orchestrator, dice);
    let scenario = Scenario { context, dice, orchestrator, controller, topics };

    let mut producers = Vec::new();
    let mut consumers = Vec::new();
    for topic in &scenario.topics {
        producers.push(topic.produce(dice, SURGE_TIME));
        consumers.push(topic.consume_after(dice, dice.millis(0..=90_000)));
    }
    let script = async {
        let in_surge = beside(traffic::keep_brokers_busy(context), scenario.surge()).await;
        in_surge + beside(join_all(consumers), scenario.ebb()).await
    };
    let faults = beside(join_all(producers), script).await;
    let messages: u64 = scenario.topics.iter().map(Topic::received).sum();
    let [brokers, bookies] = scenario.orchestrator.layers().map(|machines| machines.changes().stops);
    format!("messages={messages} faults={faults} removed_brokers={brokers} removed_bookies={bookies}")
}

fn orchestrator(context: &Context, elastic: ElasticPlan, dice: &Dice) -> Orchestrator {
    let plan = &context.plan.cluster;
    let brokers = Limits {
        load: dice.between(30..=40) as f64,
        grow_after_seconds: dice.between(5..=20),
        shrink_after_seconds: BROKER_SHRINK_SECONDS,
        ..Limits::between(elastic.brokers_min, plan.brokers)
    };
    let bookies = Limits {
        disk_percent: dice.between(30..=45) as u8,
        forecast_seconds: dice.pick(&[0, 30]),
        grow_after_seconds: dice.between(5..=20),
        shrink_after_seconds: dice.between(30..=60),
        ..Limits::between(elastic.bookies_min, plan.bookies)
    };
    Orchestrator {
        brokers: Machines::new(&context.cluster, Layer::Brokers, plan.brokers, brokers),
        bookies: Machines::new(&context.cluster, Layer::Bookies, plan.bookies, bookies),
        is_turbulent: Mutex::new(false),
        kill: Notify::new(),
    }
}

impl Scenario<'_> {
    /// Runs while the brokers are busy and nothing is consumed. Returns the number of faults.
    async fn surge(&self) -> usize {
        let faults = self.disturb(SURGE_TIME).await;
        let deadline = now() + GROWTH_TIME_MAX;
        while !self.has_grown() {
            assert!(
                now() < deadline,
                "the backlog must be stored and both groups must grow: {}",
                self.describe()
            );
            sleep(POLL_INTERVAL).await;
        }
        sleep(SETTLING_TIME).await;
        let before = self.orchestrator.layers().map(Machines::changes);
        sleep(STEADY_TIME).await;
        for (machines, before) in self.orchestrator.layers().into_iter().zip(before) {
            let after = machines.changes();
            let has_flapped = after.growths > before.growths && after.stops > before.stops;
            assert!(!has_flapped, "{:?} must not both grow and shrink under a steady load", machines.layer);
        }
        assert!(self.has_grown(), "both groups must stay grown under a steady load: {}", self.describe());
        faults
    }

    /// Runs while the brokers are idle and the backlog is consumed. Returns the number of faults.
    async fn ebb(&self) -> usize {
        let faults = self.disturb(EBB_TIME).await;
        let deadline = now() + RETURN_TIME_MAX;
        while !self.is_at_minimum() || process::has_drain(&self.context.cluster).await {
            assert!(
                now() < deadline,
                "both groups must return to their minimum without a drain: {}",
                self.describe()
            );
            sleep(POLL_INTERVAL).await;
        }
        let deadline = now() + SERVICE_TIMEOUT;
        for topic in &self.topics {
            // One more message shows that the remaining servers work.
            let wanted = topic.confirmed() + 1;
            while topic.received() < wanted {
                assert!(now() < deadline, "{wanted} messages must arrive, but {} have", topic.received());
                sleep(POLL_INTERVAL).await;
            }
        }
        faults
    }

    async fn disturb(&self, duration: Duration) -> usize {
        disturb(&self.context.cluster, &self.orchestrator, &self.controller, self.dice, duration).await
    }

    fn has_grown(&self) -> bool {
        let is_above_minimum = |machines: &Machines| machines.running().len() > machines.limits().min;
        self.topics.iter().all(Topic::has_backlog)
            && self.orchestrator.layers().into_iter().all(is_above_minimum)
    }

    fn is_at_minimum(&self) -> bool {
        let is_at_minimum =
            |machines: &Machines| machines.states() == vec![State::Ready; machines.limits().min];
        self.orchestrator.layers().into_iter().all(is_at_minimum)
    }

    fn describe(&self) -> String {
        let describe = |machines: &Machines| {
            format!("{:?} are {:?} with {:?}", machines.layer, machines.states(), machines.limits())
        };
        self.orchestrator.layers().map(describe).join(", and ")
    }
}

/// Runs `work` to its end, while `endless` runs too.
async fn beside<T>(endless: impl Future, work: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        output = work => output,
        _ = endless => unreachable!("the background work has no end"),
    }
}
