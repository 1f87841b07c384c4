//! Kills a standalone with SIGKILL while clients publish and acknowledge, repeatedly and on the same data
//! directory.
//!
//! After every round:
//! - The process starts without help.
//! - Every message with a receipt is read back, in order.
//! - No message with a confirmed acknowledgement is redelivered.
//! - No unacknowledged message is skipped.
//!
//! A message without a receipt may or may not be stored. Each topic is used for 20 rounds, so that reading it
//! back does not get slower in a long run. All topics are read again at the end.

use super::{rounds, step};
use anyhow::{Context, Result, ensure};
use magnetar_proto::pulsar::api::command_subscribe::SubType;
use magnetar_proto::pulsar::{Command, entry};
use magnetar_tests::counters::{self, ExpectedSubscription};
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const ROUNDS_PER_TOPIC: u64 = 20;
/// Maximum number of sends in flight. Large enough that many group commits are in progress at the kill.
const WINDOW: u64 = 200;
const PERMITS: u32 = 1_000_000;

fn topic(round: u64) -> String {
    format!("persistent://public/default/sigkill-{}", round / ROUNDS_PER_TOPIC)
}

/// The clients' record of all rounds on one topic. Message numbers are unique across rounds and increase in
/// publish order.
#[derive(Default)]
struct History {
    /// Numbers whose receipt arrived.
    published: BTreeSet<u64>,
    /// Numbers for which an acknowledgement was sent, confirmed or not.
    acknowledged: BTreeSet<u64>,
    /// Numbers whose acknowledgement was confirmed.
    confirmed: BTreeSet<u64>,
    /// The backlog of the subscription `half` after the last round.
    backlog: BTreeSet<u64>,
}

fn number_of(frame_payload: &bytes::Bytes) -> Result<u64> {
    let parts = entry::split(frame_payload)?;
    Ok(u64::from_be_bytes(parts.payload.as_ref().try_into().context("a message of 8 bytes")?))
}

/// Publishes consecutive numbers, starting at `first`, until the connection breaks.
fn publish(
    address: &str,
    topic: &str,
    first: u64,
    history: &Mutex<History>,
    receipts: &AtomicUsize,
) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.create_producer(1, topic)?;
    let mut next = first;
    let mut in_flight = 0;
    loop {
        while in_flight < WINDOW {
            if connection.publish(1, next - first, &next.to_be_bytes()).is_err() {
                return Ok(());
            }
            next += 1;
            in_flight += 1;
        }
        let received = connection.expect(|frame| match frame.command {
            Command::SendReceipt(receipt) => Some(Ok(receipt.sequence_id)),
            Command::SendError(error) => Some(Err(error)),
            _ => None,
        });
        match received {
            Ok(Ok(sequence_id)) => {
                in_flight -= 1;
                history.lock().expect("history").published.insert(first + sequence_id);
                receipts.fetch_add(1, Ordering::Relaxed);
            }
            Ok(Err(error)) => anyhow::bail!("SEND_ERROR {} {}", error.error, error.message),
            Err(_) => return Ok(()),
        }
    }
}

/// Consumes until the connection breaks, and acknowledges every other message with a receipt. Fails if a
/// message with a confirmed acknowledgement is redelivered.
fn consume(address: &str, topic: &str, history: &Mutex<History>, is_subscribed: &AtomicBool) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, topic, "half", SubType::Shared)?;
    connection.flow(1, PERMITS)?;
    is_subscribed.store(true, Ordering::Relaxed);
    let mut waiting = BTreeMap::new();
    loop {
        let Ok(frame) = connection.receive() else { return Ok(()) };
        match frame.command {
            Command::Message(message) => {
                let number = number_of(&frame.payload.context("MESSAGE without payload")?)?;
                let mut history = history.lock().expect("history");
                ensure!(
                    !history.confirmed.contains(&number),
                    "{number} was redelivered after its ack was confirmed"
                );
                if number % 2 == 0 {
                    history.acknowledged.insert(number);
                    drop(history);
                    match connection.ack_with_receipt(1, message.message_id) {
                        Ok(request_id) => waiting.insert(request_id, number),
                        Err(_) => return Ok(()),
                    };
                }
            }
            Command::AckResponse(response) => {
                let number = response
                    .request_id
                    .and_then(|id| waiting.remove(&id))
                    .context("received a response to an unknown ack")?;
                // The broker rejects an ack that a slow disk could not persist in time. Such an ack may or
                // may not be kept.
                if response.error.is_none() {
                    history.lock().expect("history").confirmed.insert(number);
                }
            }
            Command::Ping(_) if connection.send(Command::Pong(Default::default())).is_err() => return Ok(()),
            _ => {}
        }
    }
}

/// Publishes `marker`, reads the topic from the start up to it, and returns all earlier numbers in order.
fn read_back(address: &str, topic: &str, subscription: &str, marker: u64) -> Result<Vec<u64>> {
    let mut connection = Connection::connect(address)?;
    connection.create_producer(1, topic)?;
    connection.publish(1, 0, &marker.to_be_bytes())?;
    connection.expect(|frame| matches!(frame.command, Command::SendReceipt(_)).then_some(()))?;
    connection.subscribe(1, topic, subscription, SubType::Exclusive)?;
    connection.flow(1, PERMITS)?;
    let mut numbers = Vec::new();
    loop {
        let payload = connection.expect(|frame| match frame.command {
            Command::Message(_) => frame.payload,
            _ => None,
        })?;
        match number_of(&payload)? {
            number if number == marker => return Ok(numbers),
            number => numbers.push(number),
        }
    }
}

/// Returns the backlog of the subscription `half`: all numbers that it delivers up to and including `marker`.
fn read_backlog(address: &str, topic: &str, marker: u64) -> Result<BTreeSet<u64>> {
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, topic, "half", SubType::Shared)?;
    connection.flow(1, PERMITS)?;
    let mut numbers = BTreeSet::new();
    while !numbers.contains(&marker) {
        let payload = connection.expect(|frame| match frame.command {
            Command::Message(_) => frame.payload,
            _ => None,
        })?;
        numbers.insert(number_of(&payload)?);
    }
    Ok(numbers)
}

/// Creates the subscription `half` before the first publish, so that it retains every message.
fn subscribe(address: &str, topic: &str) -> Result<()> {
    Connection::connect(address)?.subscribe(1, topic, "half", SubType::Shared)
}

#[test]
fn kills_lose_no_acknowledged_message_and_no_cursor_position() -> Result<()> {
    kills(Standalone::start_replicated)
}

#[test]
fn kills_lose_nothing_with_a_single_replica() -> Result<()> {
    kills(Standalone::start)
}

fn kills(start: fn(&std::path::Path) -> Result<Standalone>) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut process = start(dir.path())?;
    let (mut published, mut confirmed) = (0, 0);
    let mut histories: Vec<History> = Vec::new();
    let rounds = rounds();
    for first in (0..rounds).step_by(usize::try_from(ROUNDS_PER_TOPIC)?) {
        let history = Mutex::new(History::default());
        subscribe(&process.broker_address(), &topic(first))?;
        for round in first..rounds.min(first + ROUNDS_PER_TOPIC) {
            kill_once(&mut process, round, &history).with_context(|| format!("round {round}"))?;
        }
        let history = history.into_inner().expect("history");
        published += history.published.len();
        confirmed += history.confirmed.len();
        histories.push(history);
    }
    for (number, history) in (0..).zip(&histories) {
        let round = number * ROUNDS_PER_TOPIC;
        let marker = u64::MAX - number;
        let numbers = read_back(&process.broker_address(), &topic(round), "last-reader", marker)?;
        let found: BTreeSet<u64> = numbers.into_iter().collect();
        ensure!(history.published.is_subset(&found), "{}: lost acknowledged messages", topic(round));
        // The readers of the individual rounds and the final reader have acknowledged nothing.
        let readers = (round..rounds.min(round + ROUNDS_PER_TOPIC)).map(|round| format!("reader-{round}"));
        let readers: Vec<String> = readers.chain(["last-reader".to_owned()]).collect();
        let reader = |name| ExpectedSubscription { subscription: name, is_unacked: &|_| true, unacked: 0 };
        let is_in_backlog = |payload: &[u8]| match payload.try_into().map(u64::from_be_bytes) {
            Ok(number) => number == marker || history.backlog.contains(&number),
            Err(_) => false,
        };
        let half = ExpectedSubscription { subscription: "half", is_unacked: &is_in_backlog, unacked: 0 };
        let known: Vec<ExpectedSubscription<'_>> =
            readers.iter().map(|name| reader(name)).chain([half]).collect();
        counters::check_blocking(&process.broker_address(), &process.http_url(), &topic(round), &known)?;
    }
    println!(
        "{rounds} kills: {published} messages published and read back, {confirmed} acknowledgements confirmed and kept"
    );
    // Typically only a few hundred acks are confirmed, because a round starts with the earlier rounds'
    // backlog and may end soon.
    ensure!(confirmed > 0, "no acknowledgement was confirmed in any round");
    Ok(())
}

/// Runs one round of publishing and consuming, kills and restarts the process, and verifies the topic's whole
/// history.
fn kill_once(process: &mut Standalone, round: u64, history: &Mutex<History>) -> Result<()> {
    let (first, topic) = ((round + 1) << 32, &topic(round));
    let address = &process.broker_address();
    let (receipts, is_subscribed) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    // Each round is killed after a different amount of work, from a few receipts to a few thousand.
    let step = usize::try_from(step(round))?;
    let enough = 10 + step * step * 12;
    std::thread::scope(|scope| -> Result<()> {
        let publisher = scope.spawn(|| publish(address, topic, first, history, receipts));
        let consumer = scope.spawn(|| consume(address, topic, history, is_subscribed));
        let in_time = magnetar_tests::wait::holds_within(std::time::Duration::from_secs(300), || {
            let has_progressed =
                is_subscribed.load(Ordering::Relaxed) && receipts.load(Ordering::Relaxed) >= enough;
            has_progressed || publisher.is_finished() || consumer.is_finished()
        });
        // The process is killed even after a timeout, because both clients stop only when it exits.
        process.kill()?;
        publisher.join().expect("publisher")?;
        consumer.join().expect("consumer")?;
        ensure!(in_time, "timed out waiting for {enough} receipts");
        Ok(())
    })?;
    process.restart().context("start")?;

    let address = &process.broker_address();
    let marker = first + (1 << 31);
    let numbers = read_back(address, topic, &format!("reader-{round}"), marker)?;
    let mut history = history.lock().expect("history");
    ensure!(numbers.is_sorted_by(|a, b| a < b), "messages are out of order or duplicated");
    let found: BTreeSet<u64> = numbers.into_iter().collect();
    let lost: Vec<_> = history.published.difference(&found).take(5).collect();
    ensure!(lost.is_empty(), "lost acknowledged messages {lost:?}");

    let backlog = read_backlog(address, topic, marker)?;
    let redelivered: Vec<_> = history.confirmed.intersection(&backlog).take(5).collect();
    ensure!(redelivered.is_empty(), "{redelivered:?} were redelivered after their acks were confirmed");
    let skipped: Vec<_> = history
        .published
        .iter()
        .filter(|number| !history.acknowledged.contains(number) && !backlog.contains(number))
        .take(5)
        .collect();
    ensure!(skipped.is_empty(), "{skipped:?} were never acknowledged but are not in the backlog");
    history.backlog = backlog;
    Ok(())
}
