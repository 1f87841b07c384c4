//! Implements `bench kafka`, which compares a default standalone with one Apache Kafka broker as it is shipped, and
//! with one that syncs every batch. librdkafka drives the three sides in the order A-B-C-C-B-A.

mod apache;
mod side;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use self::apache::{Apache, Durability};
use self::side::Side;
use crate::server::{self, Running};

const USAGE: &str = "usage: ./tests/run bench kafka [--rounds N] [--seconds N] [--warmup N] [--rows NAME,...] [--peers 1|2] [--sync-ms N]
  --rounds   rounds of two turns on each side for each row (default 2)
  --seconds  duration of a turn (default 20)
  --warmup   seconds of load on each JVM before the first row (default 60), and a quarter of that before the others
  --rows     any of 10k, 1k, 100, 1000, groups, catch-up, beside, small and flat (default all)
  --peers    1 leaves out the Kafka that syncs (default 2)
  --sync-ms  milliseconds that strace adds to each sync of every side, as on a cloud disk (default 0)
Needs Maven and a JDK 17. Set MAGNETAR_BIN to use another magnetar binary.";
const LOAD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bench/kafka/load.py");
const HEAD: &str = "Each cell: Magnetar / Apache Kafka as shipped / Apache Kafka with a sync for each batch

| load | server CPU per record, µs | ratio to Kafka as shipped (range) | with syncs | records/s | p50 ms | p99 \
| resident MB |
|---|---|---|---|---|---|---|---|";

struct Row {
    name: &'static str,
    title: &'static str,
    /// Records per second, or 0 for no rate limit.
    rate: u32,
    bytes: u32,
    partitions: u32,
    groups: u32,
    /// Number of records that are stored before the consumer starts. If there are any, only the reading is measured, and a
    /// rate is that of a producer on another topic.
    backlog: u32,
}

const FLAT_OUT: Row = Row {
    name: "flat",
    title: "1 KiB, flat-out",
    rate: 0,
    bytes: 1024,
    partitions: 3,
    groups: 1,
    backlog: 0,
};

const ROWS: [Row; 9] = [
    Row { name: "10k", title: "1 KiB, 10,000/s", rate: 10_000, ..FLAT_OUT },
    Row { name: "1k", title: "1 KiB, 1,000/s", rate: 1_000, ..FLAT_OUT },
    Row { name: "100", title: "5,000/s over 100 partitions", rate: 5_000, partitions: 100, ..FLAT_OUT },
    Row { name: "1000", title: "5,000/s over 1,000 partitions", rate: 5_000, partitions: 1_000, ..FLAT_OUT },
    Row {
        name: "groups",
        title: "2,000/s with ten groups",
        rate: 2_000,
        partitions: 12,
        groups: 10,
        ..FLAT_OUT
    },
    Row {
        name: "catch-up",
        title: "a reader catches up on 1 GB",
        partitions: 12,
        backlog: 1_000_000,
        ..FLAT_OUT
    },
    Row {
        name: "beside",
        title: "a reader catches up beside a producer at 1,000/s",
        rate: 1_000,
        partitions: 12,
        backlog: 1_000_000,
        ..FLAT_OUT
    },
    Row { name: "small", title: "124 B, flat-out", bytes: 124, ..FLAT_OUT },
    FLAT_OUT,
];

struct Turn {
    cpu_micros: f64,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    resident_mb: f64,
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let mut rounds = 2;
    let mut seconds = 20;
    let mut warmup = 60;
    let mut peers = 2;
    let mut sync_ms = 0;
    let mut rows = Vec::from_iter(&ROWS);
    for pair in arguments.chunks(2) {
        let [flag, value] = pair else { bail!("{USAGE}") };
        match (flag.as_str(), value.parse::<usize>()) {
            ("--rounds", Ok(count @ 1..)) => rounds = count,
            ("--seconds", Ok(count @ 1..)) => seconds = count,
            ("--warmup", Ok(count @ 4..)) => warmup = count,
            ("--peers", Ok(count @ 1..=2)) => peers = count,
            ("--sync-ms", Ok(count)) => sync_ms = count,
            ("--rows", _) => {
                let named = |name| ROWS.iter().find(|row| row.name == name).context(USAGE);
                rows = value.split(',').map(named).collect::<Result<_>>()?;
            }
            _ => bail!("{USAGE}"),
        }
    }
    let python = std::env::var("MAGNETAR_PYTHON").context(USAGE)?;
    let apache = Apache::fetch()?;
    let mut sides = vec![Side::magnetar(&server::build()?, sync_ms)?];
    for durability in &[Durability::AsShipped, Durability::SyncEachBatch][..peers] {
        sides.push(Side::kafka(&apache, *durability, sync_ms)?);
    }
    let order = Vec::from_iter((0..sides.len()).chain((0..sides.len()).rev())).repeat(rounds);
    println!("{HEAD}");
    for (number, row) in rows.into_iter().enumerate() {
        let warmup = if number == 0 { warmup } else { warmup / 4 };
        for jvm in &sides[1..] {
            measure(&python, jvm, row, &format!("warm-up-{number}"), warmup)?;
        }
        let mut turns = Vec::from_iter(sides.iter().map(|_| Vec::new()));
        for (turn, at) in order.iter().enumerate() {
            turns[*at].push(measure(&python, &sides[*at], row, &format!("t{number}-{turn}"), seconds)?);
        }
        print_row(row, &turns);
    }
    Ok(())
}

/// Prints the means over all turns. A range covers the CPU ratios of the turns of each half of a round.
fn print_row(row: &Row, turns: &[Vec<Turn>]) {
    let means = |figure: fn(&Turn) -> f64| {
        Vec::from_iter(turns.iter().map(|side| side.iter().map(figure).sum::<f64>() / side.len() as f64))
    };
    let all = |digits: usize, figure| {
        Vec::from_iter(means(figure).iter().map(|mean| format!("{mean:.digits$}"))).join(" / ")
    };
    let cpu = means(|turn| turn.cpu_micros);
    let ratio = |peer: usize| {
        let Some(theirs) = turns.get(peer) else { return String::new() };
        let pairs = turns[0].iter().zip(theirs);
        let mut ratios: Vec<_> = pairs.map(|(ours, theirs)| ours.cpu_micros / theirs.cpu_micros).collect();
        ratios.sort_by(f64::total_cmp);
        format!("**{:.2}** ({:.2}–{:.2})", cpu[0] / cpu[peer], ratios[0], ratios[ratios.len() - 1])
    };
    // The latencies of filling a backlog say nothing about reading it.
    let latency = |figure| if row.backlog > 0 && row.rate == 0 { String::new() } else { all(1, figure) };
    let cells = [
        all(if cpu[0] < 10.0 { 2 } else { 0 }, |turn| turn.cpu_micros),
        ratio(1),
        ratio(2),
        all(0, |turn| turn.per_second),
        latency(|turn| turn.p50_ms),
        latency(|turn| turn.p99_ms),
        all(0, |turn| turn.resident_mb),
    ];
    println!("| {} | {} |", row.title, cells.join(" | "));
}

fn measure(python: &str, side: &Side, row: &Row, topic: &str, seconds: usize) -> Result<Turn> {
    let Row { rate, bytes, partitions, groups, backlog, .. } = row;
    let line = format!("{} {topic} {rate} {bytes} {seconds} {partitions} {groups} {backlog}", side.bootstrap);
    let mut load =
        Running(Command::new(python).arg(LOAD).args(line.split(' ')).stdout(Stdio::piped()).spawn()?);
    let mut lines = BufReader::new(load.0.stdout.take().context("piped stdout")?).lines();
    let mut next_line = || lines.next().with_context(|| format!("the load on topic {topic} ended early"));
    next_line()??;
    let before = side.cpu_seconds()?;
    let summary: Value = serde_json::from_str(&next_line()??)?;
    let cpu_seconds = side.cpu_seconds()? - before;
    let resident_mb = side.resident_mb()?;
    ensure!(load.0.wait()?.success(), "the load on topic {topic} failed");
    side.sync_files()?;
    let figure = |name: &str| summary[name].as_f64().with_context(|| format!("{name} in {summary}"));
    Ok(Turn {
        cpu_micros: cpu_seconds * 1e6 / figure("records")?,
        per_second: figure("per_second")?,
        p50_ms: figure("p50")? * 1e3,
        p99_ms: figure("p99")? * 1e3,
        resident_mb,
    })
}
