//! Runs a whole Magnetar cluster in one thread under a seed, and checks what its clients observed.
//!
//! The brokers, bookies and ledger client are the real ones. The clock, network, disks and metadata store are
//! simulated. `docs/contribute/simulation.md` explains how to run the program and how to add a feature to it.

mod access;
mod aimed;
mod bookie_pools;
mod clients;
mod cluster;
mod content;
mod damage;
mod dice;
mod fanout;
mod history;
mod lifecycle;
mod plan;
mod probes;
mod progress;
mod queues;
mod quiet;
mod recovery;
mod reload;
mod retention;
mod run;
mod scale;
mod scenario;
mod search;
mod sizing;
mod subscriptions;
mod system_calls;
mod two_sites;
mod world;

use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use tracing_subscriber::filter::Targets;

use self::run::RouteScenario;
use self::subscriptions::SubscriptionScenario;

/// Simulates a Magnetar cluster under random workloads and faults.
#[derive(Parser)]
enum Command {
    /// Runs one seed, and prints its plan and its result.
    Run {
        seed: u64,
        /// The numbers of the steps to leave out of the plan, separated by commas.
        #[arg(long, value_delimiter = ',')]
        without: Vec<plan::StepId>,
        /// The log lines to print, for example `info,history=debug`. Logging does not change the run.
        #[arg(long, default_value = "off")]
        log: Targets,
    },
    /// Runs many seeds, stops at the first that fails, and shrinks it.
    Search {
        /// The first seed.
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// The number of seeds.
        #[arg(long, default_value_t = 1_000_000_000)]
        seeds: u64,
        /// The real time after which no further seed starts.
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// The number of seeds that run at the same time.
        #[arg(long, default_value = "2")]
        jobs: NonZeroUsize,
        /// List every failing seed, and shrink none.
        #[arg(long)]
        keep_going: bool,
        /// The command that runs each seed. By default, the commands take turns.
        #[arg(long)]
        scenario: Option<search::Scenario>,
    },
    /// Removes steps from a failing seed's plan while it still fails, and prints the shortest run.
    Shrink { seed: u64 },
    /// Runs one seed with two clusters that replicate to each other.
    Replicate(SeedOptions),
    /// Runs one seed with a cluster that mirrors a Kafka topic of another one.
    Mirror(SeedOptions),
    /// Runs one seed with backups during faults, and restores each of them.
    Recover(SeedOptions),
    /// Runs one seed with a lasting fault of the network, and checks that clients are served meanwhile.
    Progress {
        seed: u64,
        /// The fault, in place of the seed's own.
        #[arg(long)]
        fault: Option<progress::LastingFault>,
        /// The log lines to print, for example `info`.
        #[arg(long, default_value = "off")]
        log: Targets,
    },
    /// Runs one seed that aims a fault or a request at a guard against a loss.
    Aim {
        seed: u64,
        /// The case, in place of the seed's own.
        #[arg(long)]
        case: Option<aimed::Case>,
        /// The log lines to print, for example `info`.
        #[arg(long, default_value = "off")]
        log: Targets,
    },
    /// Removes each guard in turn, and searches for the loss that follows.
    RemoveGuards {
        /// The names of the guards to remove, in place of all.
        names: Vec<String>,
        /// The real time for each guard.
        #[arg(long, default_value_t = 3)]
        minutes: u64,
    },
    /// Runs one seed with damaged records, and checks that no confirmed message is lost.
    Damage(SeedOptions),
    /// Runs one seed in which topics are idle, grow and move, and checks that their readers keep their places.
    Lifecycle(SeedOptions),
    /// Runs one seed in which readers consume, start late or stay away, and checks what their topics keep and free.
    Retention(SeedOptions),
    /// Runs one seed with the options of queues and with queues in memory.
    Queues(SeedOptions),
    /// Runs one seed in which the standbys of a Failover subscription join and leave, and checks each handover.
    Failover(SeedOptions),
    /// Runs one seed in which a Key_Shared consumer hangs, and checks that it stops only its own keys.
    Hang(SeedOptions),
    /// Runs one seed in which a tenant changes its pool of bookies during faults, and checks what each pool stores.
    BookiePools(SeedOptions),
    /// Runs one seed in which the controller adds and removes servers during faults, and checks each of its changes.
    Sizing(SeedOptions),
    /// Runs one seed with users, and checks that a revocation holds during a fault of the metadata store.
    Access(SeedOptions),
    /// Runs one script with and without unloads and kills, and checks that all responses are the same.
    Reload(SeedOptions),
    /// Runs one seed in which a quiet topic is unloaded, moved and killed, and checks that its records stay small.
    Quiet(SeedOptions),
    /// Runs one seed in which several queues get the same large bodies, and checks that each queue keeps its own.
    Fanout(SeedOptions),
    /// Runs a large cluster through a few events, and prints the load on the metadata store.
    Scale {
        /// The number of brokers and of namespaces. There are three times as many bookies.
        #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(2..=5_000))]
        brokers: u16,
        /// The number of topics in each namespace.
        #[arg(long, default_value_t = 32)]
        topics: usize,
        /// Doubles the brokers from half their number, on a few bookies, instead of the usual events.
        #[arg(long)]
        double: bool,
        /// The log lines to print, for example `warn`.
        #[arg(long, default_value = "off")]
        log: Targets,
    },
}

#[derive(clap::Args)]
struct SeedOptions {
    seed: u64,
    /// The log lines to print, for example `info`.
    #[arg(long, default_value = "off")]
    log: Targets,
}

fn main() -> ExitCode {
    match Command::parse() {
        Command::Run { seed, without, log } => run::run(seed, &without.into_iter().collect(), log),
        Command::Search { from, seeds, minutes, jobs, keep_going, scenario } => {
            let time_limit = Duration::from_secs(minutes.saturating_mul(60));
            search::search(scenario, from..from.saturating_add(seeds), time_limit, jobs.get(), keep_going)
        }
        Command::Scale { brokers, topics, double, log } => {
            run::run_large(brokers.into(), topics, double, log)
        }
        Command::Replicate(SeedOptions { seed, log }) => {
            run::run_two_sites(seed, log, two_sites::replication::run)
        }
        Command::Mirror(SeedOptions { seed, log }) => run::run_two_sites(seed, log, two_sites::mirror::run),
        Command::Recover(SeedOptions { seed, log }) => run::run_recovery(seed, log),
        Command::Progress { seed, fault, log } => run::run_progress(seed, fault, log),
        Command::Aim { seed, case, log } => run::run_case(seed, case, log),
        Command::RemoveGuards { names, minutes } => {
            search::remove_guards(&names, Duration::from_secs(minutes.saturating_mul(60)))
        }
        Command::Damage(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Damage, log),
        Command::Lifecycle(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Lifecycle, log),
        Command::Retention(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Retention, log),
        Command::Queues(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Queues, log),
        Command::Failover(SeedOptions { seed, log }) => {
            run::run_subscription(seed, SubscriptionScenario::Failover, log)
        }
        Command::Hang(SeedOptions { seed, log }) => {
            run::run_subscription(seed, SubscriptionScenario::Hang, log)
        }
        Command::BookiePools(SeedOptions { seed, log }) => {
            run::run_routes(seed, RouteScenario::BookiePools, log)
        }
        Command::Sizing(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Sizing, log),
        Command::Access(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Access, log),
        Command::Reload(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Reload, log),
        Command::Quiet(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Quiet, log),
        Command::Fanout(SeedOptions { seed, log }) => run::run_routes(seed, RouteScenario::Fanout, log),
        Command::Shrink { seed } => search::shrink(seed),
    }
}
