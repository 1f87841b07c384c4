//! Compares the cost of an additional subscription with a plain copy of its bytes to the same consumers over
//! loopback.
//!
//! The cost of 16 deliveries is the server's CPU time with 17 subscriptions minus its CPU time with one.
//! Bookie threads are excluded, because their flushes would count for longer in the run with 17. One round of
//! messages fits easily in the tail cache, and the next starts when all consumers have received it, so
//! nothing is read from bookies.
//!
//! - *Cached*: a round is durable before the consumers grant permits, so only delivery is measured.
//! - *Live*: a round is delivered while it is published, in whatever groups become durable together.
//!   Publishing gets cheaper on busy cores, which hides part of the delivery cost, so both totals are also
//!   printed.
//!
//! All results are medians.

use anyhow::Result;
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_tests::raw::{Connection, metadata};
use std::sync::Barrier;

use super::{WINDOW, address, bare};
use crate::server::Server;

const FEW: usize = 1;
const MANY: usize = 17;
const ROUND_BYTES: u64 = 4 << 20;
/// Maximum number of messages in a round. Small messages need this limit because their entries take twice the
/// payload size.
const ROUND_MESSAGES_MAX: u64 = 30_000;
const ROUNDS: u64 = 8;
const REPETITIONS: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tail {
    Cached,
    Live,
}

pub(super) fn run(server: &Server) -> Result<()> {
    println!(
        "| additional subscription, CPU ns per message | plain copy | cached | | live | | live, total per \
         message with 1 and 17 subscriptions |\n|---|---|---|---|---|---|---|"
    );
    for size in [128, 1 << 10, 16 << 10, 128 << 10] {
        let round = (ROUND_BYTES / size as u64).min(ROUND_MESSAGES_MAX);
        let mut found = [const { Vec::new() }; 5];
        for repetition in 0..REPETITIONS {
            found[0].push(bare::copy(size, ROUNDS, round, MANY - FEW)?);
            for (tail, at) in [(Tail::Cached, 1), (Tail::Live, 2)] {
                let few = measure(server, size, round, FEW, tail, repetition)?;
                let many = measure(server, size, round, MANY, tail, repetition)?;
                let messages = (ROUNDS * round) as f64;
                found[at].push((many - few) / (MANY - FEW) as f64 / messages);
                if tail == Tail::Live {
                    found[3].push(few / messages);
                    found[4].push(many / messages);
                }
            }
        }
        let [bare, cached, live, few, many] = found.map(|mut all| {
            all.sort_by(f64::total_cmp);
            all[REPETITIONS / 2] * 1e9
        });
        println!(
            "| {size} bytes | {bare:.0} | {cached:.0} | {:.2} × | {live:.0} | {:.2} × | {few:.0}, {many:.0} |",
            cached / bare,
            live / bare
        );
    }
    println!();
    Ok(())
}

/// Returns the server's CPU seconds for all rounds, excluding the bookie threads.
fn measure(
    server: &Server,
    size: usize,
    round: u64,
    consumers: usize,
    tail: Tail,
    repetition: usize,
) -> Result<f64> {
    let name = if tail == Tail::Cached { "cached" } else { "live" };
    let topic = format!("persistent://public/default/copies-{name}-{size}-{consumers}-{repetition}");
    let mut producer = Connection::connect(address(server))?;
    producer.create_producer(1, &topic)?;
    let mut sinks = Vec::new();
    for number in 0..consumers {
        let mut sink = Connection::connect(address(server))?;
        sink.subscribe(1, &topic, &format!("s{number}"), SubType::Exclusive)?;
        sinks.push(sink);
    }
    let barrier = Barrier::new(consumers + 1);
    let payload = vec![7; size];
    std::thread::scope(|scope| -> Result<f64> {
        let barrier = &barrier;
        let consume = move |mut sink: Connection| -> Result<()> {
            for _ in 0..ROUNDS {
                barrier.wait();
                sink.flow(1, round as u32)?;
                drain(&mut sink, round)?;
                barrier.wait();
            }
            Ok(())
        };
        let drains: Vec<_> = sinks.into_iter().map(|sink| scope.spawn(move || consume(sink))).collect();
        let mut cpu_seconds = 0.0;
        for number in 0..ROUNDS {
            let messages = number * round..(number + 1) * round;
            if tail == Tail::Cached {
                publish(&mut producer, messages.clone(), &payload)?;
            }
            let before = server.cpu_seconds_without_bookie()?;
            barrier.wait();
            if tail == Tail::Live {
                publish(&mut producer, messages, &payload)?;
            }
            barrier.wait();
            cpu_seconds += server.cpu_seconds_without_bookie()? - before;
        }
        drains.into_iter().try_for_each(|drain| drain.join().expect("a consumer"))?;
        Ok(cpu_seconds)
    })
}

/// Receives `messages` messages.
pub(super) fn drain(sink: &mut Connection, messages: u64) -> Result<()> {
    (0..messages)
        .try_for_each(|_| sink.expect(|frame| matches!(frame.command, Command::Message(_)).then_some(())))
}

/// Publishes the messages and waits for all receipts.
fn publish(producer: &mut Connection, messages: std::ops::Range<u64>, payload: &[u8]) -> Result<()> {
    let mut sent = messages.start;
    let mut acknowledged = messages.start;
    while acknowledged < messages.end {
        if sent < messages.end && sent - acknowledged < WINDOW {
            let burst = sent..(sent + 100).min(messages.end);
            producer.publish_all(1, burst.clone().map(|number| (metadata(number), payload)))?;
            sent = burst.end;
        } else {
            producer.expect_receipt()?;
            acknowledged += 1;
        }
    }
    Ok(())
}
