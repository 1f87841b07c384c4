//! Implements `bench kafka`, which compares a standalone with three bookies against three Apache Kafka
//! brokers, in the order A-B-B-A. Kafka's own tools drive both sides. Both keep three replicas and sync every
//! batch.

mod apache;
mod side;

use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};

use self::apache::Apache;
use self::side::Side;
use crate::server;

const USAGE: &str = "usage: bench kafka [--rounds N] [--seconds N]
  --rounds   rounds of four turns for each row (default 2)
  --seconds  duration of a fixed-rate turn (default 20); each side first runs one unmeasured turn
Needs Maven and a JDK 17. Set MAGNETAR_BIN to use another magnetar binary.";

struct Row {
    title: &'static str,
    /// Records per second. Without a rate limit, it only determines the number of records sent.
    rate: u64,
    is_flat_out: bool,
}

const ROWS: [Row; 2] = [
    Row { title: "10,000/s", rate: 10_000, is_flat_out: false },
    Row { title: "flat-out", rate: 20_000, is_flat_out: true },
];

struct Turn {
    cpu_micros: f64,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let (mut rounds, mut seconds) = (2, 20);
    for pair in arguments.chunks(2) {
        match (pair[0].as_str(), pair.get(1).and_then(|count| count.parse().ok())) {
            ("--rounds", Some(count @ 1..)) => rounds = count,
            ("--seconds", Some(count @ 1..)) => seconds = count,
            _ => bail!("{USAGE}"),
        }
    }
    let apache = Apache::fetch()?;
    let sides = [Side::magnetar(&server::build()?)?, Side::kafka(&apache)?];
    println!("Each cell: Magnetar / Apache Kafka\n");
    println!(
        "| 1 KiB | server CPU per record, µs | ratio (range) | records/s | p50 ms | p99 | resident MB |"
    );
    println!("|---|---|---|---|---|---|---|");
    for (number, row) in ROWS.iter().enumerate() {
        let mut turns = [Vec::new(), Vec::new()];
        let order = [0, 1].into_iter().chain([0, 1, 1, 0].repeat(rounds));
        for (turn, at) in order.enumerate() {
            let measured = measure(&apache, &sides[at], row, &format!("t{number}-{turn}"), seconds as u64)?;
            turns[at].extend((turn >= 2).then_some(measured));
        }
        let means = |figure: fn(&Turn) -> f64| {
            turns.each_ref().map(|side| side.iter().map(figure).sum::<f64>() / side.len() as f64)
        };
        let both = |digits: usize, pair: [f64; 2]| pair.map(|one| format!("{one:.digits$}")).join(" / ");
        let mut ratios: Vec<_> = turns[0]
            .iter()
            .zip(&turns[1])
            .map(|(ours, theirs)| ours.cpu_micros / theirs.cpu_micros)
            .collect();
        ratios.sort_by(f64::total_cmp);
        let cpu = means(|turn| turn.cpu_micros);
        let cells = [
            both(1, cpu),
            format!("**{:.2}** ({:.2}–{:.2})", cpu[0] / cpu[1], ratios[0], ratios[ratios.len() - 1]),
            both(0, means(|turn| turn.per_second)),
            both(0, means(|turn| turn.p50_ms)),
            both(0, means(|turn| turn.p99_ms)),
            both(0, [sides[0].resident_mb()?, sides[1].resident_mb()?]),
        ];
        println!("| {} | {} |", row.title, cells.join(" | "));
    }
    Ok(())
}

/// Measures one turn, with one producer on default settings and one consumer group of one member that reads
/// all records.
fn measure(apache: &Apache, side: &Side, row: &Row, topic: &str, seconds: u64) -> Result<Turn> {
    let records = row.rate * seconds;
    let tool = |name, line: String| {
        apache.tool(name, &format!("--bootstrap-server {} --topic {topic} {line}", side.bootstrap))
    };
    let created = tool("TopicCommand", "--create --partitions 3 --replication-factor 3".into()).output()?;
    ensure!(created.status.success(), "create {topic}: {created:?}");

    let before = side.cpu_seconds()?;
    let consumer = tool("ConsumerPerformance", format!("--num-records {records} --timeout 60000"))
        .stdout(Stdio::piped())
        .spawn()?;
    let rate = if row.is_flat_out { "-1".to_owned() } else { row.rate.to_string() };
    // The first half of the records is warm-up, because its latency reflects the client's own startup.
    let line = format!(
        "--num-records {records} --warmup-records {} --record-size 1024 --throughput {rate}",
        records / 2
    );
    let produced = tool("ProducerPerformance", line).output()?;
    let consumed = consumer.wait_with_output()?;
    let cpu_seconds = side.cpu_seconds()? - before;
    ensure!(
        String::from_utf8_lossy(&consumed.stdout).contains(&format!(" {records},")),
        "the consumer did not read all records: {consumed:?}"
    );

    let printed = String::from_utf8_lossy(&produced.stdout);
    let figure = |unit: &str| {
        let before = printed.lines().last()?.split_once(unit)?.0;
        before.rsplit(' ').next()?.parse().ok()
    };
    let turn = || {
        Some(Turn {
            cpu_micros: cpu_seconds * 1e6 / records as f64,
            per_second: figure(" records/sec")?,
            p50_ms: figure(" ms 50th")?,
            p99_ms: figure(" ms 99th")?,
        })
    };
    turn().with_context(|| format!("could not parse the producer's output: {produced:?}"))
}
