//! Runs the benchmarks whose results are in docs/reference/benchmarks.md.
//!
//! Run it with `cargo run --release -p magnetar-tests --bin bench`. Without a subcommand it measures the
//! startup time, idle cost and `magnetar perf` results of a fresh standalone; `-- --seconds N` sets the
//! duration of each load. The subcommands are:
//! - `bookie`: one bookie.
//! - `peer`: one bookie compared with Apache BookKeeper's.
//! - `scale`: a million topics on two brokers, with faults and a restart.
//! - `compare`: this build compared with another binary of Magnetar.
//! - `depth`: each kind of reader and queue option beside a small and a large backlog.
//! - `fanout`: the cost of consumers.
//! - `floor`: a standalone and separate processes, compared with the least that this machine needs.
//! - `ledger`: the ledger client.
//! - `security`: TLS, QUIC and noisy neighbours.
//! - `pulsar`: a standalone compared with Apache Pulsar's.
//! - `kafka`: a standalone compared with Apache Kafka.
//! - `natives`: Magnetar compared with NATS and Valkey.
//! - `topics`: a standalone with 100,000 topics.
//! - `transactions`: transactions compared with plain publishes, and with Apache Pulsar's.
//! - `scalable`: the suite for scalable topics, against Magnetar or Apache Pulsar.
//! - `sim`: many seeds of the simulation.
//! - `soak`: a one-hour soak test of a cluster.
//!
//! This program must not link the servers that it measures; they run as separate processes. The simulation is
//! not measured, and links the code that it runs.

mod bookie;
mod fanout;
mod floor;
mod kafka;
mod ledger;
mod load;
mod peer;
mod pulsar;
mod script;
mod security;
mod server;
mod sim;
mod soak;
mod topics;

use std::time::Duration;

use anyhow::{Context, Result};

use self::load::{Load, Outcome};
use self::server::Server;

/// Default duration of each load. Long enough for a few thousand samples above p99.9 at the lowest rate.
const LOAD_SECONDS: u64 = 20;
/// Duration of the unmeasured warm-up load that creates connections and ledgers and fills caches.
const WARMUP_SECONDS: u64 = 3;
/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(10);
const STARTS: usize = 7;
const PAYLOAD_BYTES: u32 = 1024;

fn main() -> Result<()> {
    let arguments = std::env::args().skip(1).collect::<Vec<_>>();
    match arguments.split_first() {
        Some((command, rest)) if command == "bookie" => bookie::run(rest),
        Some((command, rest)) if command == "compare" => pulsar::compare(rest),
        Some((command, rest)) if command == "depth" => script::run(command, rest),
        Some((command, rest)) if command == "fanout" => fanout::run(rest),
        Some((command, rest)) if command == "floor" => floor::run(rest),
        Some((command, rest)) if command == "kafka" => kafka::run(rest),
        Some((command, rest)) if command == "ledger" => ledger::run(rest),
        Some((command, rest)) if command == "natives" => script::run(command, rest),
        Some((command, rest)) if command == "peer" => peer::run(rest),
        Some((command, rest)) if command == "pulsar" => pulsar::run(rest),
        Some((command, rest)) if command == "scalable" => pulsar::scalable::run(rest),
        Some((command, rest)) if command == "scale" => script::run(command, rest),
        Some((command, rest)) if command == "topics" => topics::run(rest),
        Some((command, rest)) if command == "transactions" => pulsar::transactions::run(rest),
        Some((command, rest)) if command == "security" => security::run(rest),
        Some((command, rest)) if command == "sim" => sim::run(rest),
        Some((command, rest)) if command == "soak" => soak::run(rest),
        _ => standalone(parse_seconds(&arguments)?),
    }
}

fn standalone(seconds: u64) -> Result<()> {
    let binary = server::build()?;
    let scratch = tempfile::tempdir().context("create the data directory")?;

    let mut starts_ms = Vec::new();
    for number in 0..STARTS {
        let (mut server, ready) = Server::start(&binary, &scratch.path().join(format!("start-{number}")))?;
        starts_ms.push(ready.as_secs_f64() * 1e3);
        server.stop()?;
    }
    starts_ms.sort_by(f64::total_cmp);
    let (mut server, _) = Server::start(&binary, &scratch.path().join("data"))?;
    let (idle_cpu_percent, idle_rss_mb) = server.idle(IDLE)?;

    println!("| start and idle | |\n|---|---|");
    println!(
        "| start to ready on an empty directory, median of {STARTS} | {:.0} ms |",
        starts_ms[STARTS / 2]
    );
    println!("| idle resident memory | {idle_rss_mb:.0} MB |");
    println!("| idle CPU over {} s | {idle_cpu_percent:.2} % of a core |", IDLE.as_secs());
    println!();
    println!(
        "| 1 KiB messages, 1 topic | msg/s | MB/s | publish p50 / p99 / p99.9 ms | end-to-end p50 / p99 / p99.9 ms | \
         server CPU-s per 10^6 messages |"
    );
    println!("|---|---|---|---|---|---|");
    for load in loads() {
        load.run(&binary, &server, WARMUP_SECONDS, "warm-up")?;
        let outcome = load.run(&binary, &server, seconds, "load")?;
        println!("{}", row(&load, &outcome));
    }
    eprintln!("resident memory after the loads: {:.0} MB", server.rss_mb()?);
    server.stop()
}

/// Returns the loads to measure.
fn loads() -> Vec<Load> {
    let load = |name, rate, batching| Load { name, rate, batching, size: PAYLOAD_BYTES, producers: 1 };
    vec![
        load("batched, fixed rate", Some(20_000), true),
        load("unbatched, fixed rate", Some(2_000), false),
        load("batched, flat-out", None, true),
        load("unbatched, flat-out", None, false),
    ]
}

fn row(load: &Load, outcome: &Outcome) -> String {
    let Outcome { publish, end_to_end, cpu_seconds_per_million } = outcome;
    // Latency is omitted without a rate limit, because it then reflects only the client's queue length.
    let latencies = |side: &load::Side| match load.rate {
        Some(_) => format!("{:.2} / {:.2} / {:.2}", side.p50_ms, side.p99_ms, side.p999_ms),
        None => "-".to_owned(),
    };
    format!(
        "| {} | {:.0} | {:.1} | {} | {} | {:.1} |",
        load.name,
        publish.messages_per_second,
        publish.megabytes_per_second,
        latencies(publish),
        latencies(end_to_end),
        cpu_seconds_per_million,
    )
}

fn parse_seconds(arguments: &[String]) -> Result<u64> {
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Ok(LOAD_SECONDS),
        ["--seconds", number] => number.parse().context("--seconds takes a whole number"),
        _ => anyhow::bail!(
            "usage: bench [--seconds N] | bench bookie | bench compare | bench depth | bench fanout | bench floor | bench kafka | bench ledger | bench natives | bench peer | bench pulsar | bench scalable | bench scale | bench security | bench sim | bench soak | bench topics (each with --help)"
        ),
    }
}
