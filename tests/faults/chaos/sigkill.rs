//! Kills a standalone with SIGKILL while clients publish and acknowledge, repeatedly and on the same data
//! directory.
//!
//! The clients record a history, and the history checker requires this of every round:
//! - Every message with a receipt is read back, in order.
//! - No message with a confirmed acknowledgement is redelivered.
//! - No unacknowledged message is skipped.
//!
//! The process must start without help. A message without a receipt may or may not be stored. Each topic is
//! used for 20 rounds, so that reading it back does not get slower in a long run. All topics are read again at
//! the end.

use super::{rounds, step};
use anyhow::{Context, Result, ensure};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_test_history::{ClientId, Duplicates, Entry, Event, Order, Position, Reader, Session, Source};
use magnetar_tests::checker::{delivered, number_of, workload};
use magnetar_tests::counters::{self, ExpectedSubscription};
use magnetar_tests::process::Standalone;
use magnetar_tests::publisher::{message, sent, stored};
use magnetar_tests::raw::Connection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

const ROUNDS_PER_TOPIC: u64 = 20;
/// Maximum number of sends in flight. Large enough that many group commits are in progress at the kill.
const WINDOW: u64 = 200;
const PERMITS: u32 = 1_000_000;
/// The ids in the history of the subscription that acknowledges every other message, and of the subscriptions
/// that read the whole topic and acknowledge nothing.
const HALF: ClientId = 1;
const READ_BACK: ClientId = 2;

fn topic(round: u64) -> String {
    format!("persistent://public/default/sigkill-{}", round / ROUNDS_PER_TOPIC)
}

/// The clients' record of all rounds on one topic. Message numbers are unique across rounds and increase in
/// publish order.
#[derive(Default)]
struct History {
    clock: SystemClock,
    entries: Mutex<Vec<Entry>>,
}

impl History {
    fn record(&self, event: Event) {
        let mut entries = self.entries.lock().expect("history");
        entries.push((self.clock.now(), event));
    }

    fn session(&self, reader: ClientId) -> Session {
        Session { id: 0, reader, partition: 0, opened: self.clock.now() }
    }

    fn count(&self, wanted: fn(&Event) -> bool) -> usize {
        self.entries.lock().expect("history").iter().filter(|(_, event)| wanted(event)).count()
    }

    fn check(&self) -> Result<()> {
        let readers = [
            (HALF, Reader { topic: 0, source: Source::Subscription, order: Order::None }),
            (READ_BACK, Reader { topic: 0, source: Source::Subscription, order: Order::Partition }),
        ];
        let workload = workload(Duplicates::Never, readers.into());
        Ok(magnetar_test_history::check(&workload, &self.entries.lock().expect("history"))?)
    }
}

/// Publishes consecutive numbers, starting at `first`, until the connection breaks.
fn publish(address: &str, topic: &str, first: u64, history: &History, receipts: &AtomicUsize) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.create_producer(1, topic)?;
    let mut next = first;
    let mut in_flight = 0;
    loop {
        while in_flight < WINDOW {
            history.record(sent(next));
            if connection.publish(1, next - first, &next.to_be_bytes()).is_err() {
                return Ok(());
            }
            next += 1;
            in_flight += 1;
        }
        let received = connection.expect(|frame| match frame.command {
            Command::SendReceipt(receipt) => Some(Ok(receipt)),
            Command::SendError(error) => Some(Err(error)),
            _ => None,
        });
        match received {
            Ok(Ok(receipt)) => {
                in_flight -= 1;
                history.record(stored(first + receipt.sequence_id, &receipt));
                receipts.fetch_add(1, Ordering::Relaxed);
            }
            Ok(Err(error)) => anyhow::bail!("SEND_ERROR {} {}", error.error, error.message),
            Err(_) => return Ok(()),
        }
    }
}

/// Consumes until the connection breaks, and acknowledges every other message with a receipt.
fn consume(address: &str, topic: &str, history: &History, is_subscribed: &AtomicBool) -> Result<()> {
    let session = history.session(HALF);
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, topic, "half", SubType::Shared)?;
    connection.flow(1, PERMITS)?;
    is_subscribed.store(true, Ordering::Relaxed);
    let mut waiting = BTreeMap::new();
    loop {
        let Ok(frame) = connection.receive() else { return Ok(()) };
        match frame.command {
            Command::Message(command) => {
                let number = number_of(&frame.payload.context("MESSAGE without payload")?)?;
                let ledger = command.message_id.ledger_id;
                let entry = command.message_id.entry_id;
                history.record(delivered(session, number, (ledger, entry)));
                if number % 2 == 0 {
                    let message = message(number);
                    let position = Position::Entry { ledger, entry, index: 0 };
                    history.record(Event::Acked { session, message });
                    let confirmation =
                        Event::AckConfirmed { session, message, position, sent: history.clock.now() };
                    match connection.ack_with_receipt(1, command.message_id) {
                        Ok(request_id) => waiting.insert(request_id, confirmation),
                        Err(_) => return Ok(()),
                    };
                }
            }
            Command::AckResponse(response) => {
                let confirmation = response
                    .request_id
                    .and_then(|id| waiting.remove(&id))
                    .context("received a response to an unknown ack")?;
                // The broker rejects an ack that a slow disk could not persist in time. Such an ack may or
                // may not be kept.
                if response.error.is_none() {
                    history.record(confirmation);
                }
            }
            Command::Ping(_) if connection.send(Command::Pong(Default::default())).is_err() => return Ok(()),
            _ => {}
        }
    }
}

/// Publishes `marker`, and reads the topic from the start up to it with a new subscription.
fn read_back(address: &str, topic: &str, subscription: &str, marker: u64, history: &History) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.create_producer(1, topic)?;
    history.record(sent(marker));
    connection.publish(1, 0, &marker.to_be_bytes())?;
    connection.expect_receipt()?;
    let session = history.session(READ_BACK);
    connection.subscribe(1, topic, subscription, SubType::Exclusive)?;
    read_up_to(connection, session, marker, history).map(drop)
}

/// Returns the backlog of the subscription `half`: all numbers that it delivers up to and including `marker`.
fn read_backlog(address: &str, topic: &str, marker: u64, history: &History) -> Result<BTreeSet<u64>> {
    let session = history.session(HALF);
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, topic, "half", SubType::Shared)?;
    read_up_to(connection, session, marker, history)
}

fn read_up_to(
    mut connection: Connection,
    session: Session,
    marker: u64,
    history: &History,
) -> Result<BTreeSet<u64>> {
    connection.flow(1, PERMITS)?;
    let mut numbers = BTreeSet::new();
    while !numbers.contains(&marker) {
        let (id, payload) = connection.expect(|frame| match frame.command {
            Command::Message(command) => Some((command.message_id, frame.payload?)),
            _ => None,
        })?;
        let number = number_of(&payload)?;
        history.record(delivered(session, number, (id.ledger_id, id.entry_id)));
        numbers.insert(number);
    }
    history.record(Event::Drained { reader: session.reader, holding: Some(session) });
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
    let mut published = 0;
    let mut confirmed = 0;
    let mut histories: Vec<(History, BTreeSet<u64>)> = Vec::new();
    let rounds = rounds();
    for first in (0..rounds).step_by(usize::try_from(ROUNDS_PER_TOPIC)?) {
        let history = History::default();
        let mut backlog = BTreeSet::new();
        subscribe(&process.broker_address(), &topic(first))?;
        for round in first..rounds.min(first + ROUNDS_PER_TOPIC) {
            backlog = kill_once(&mut process, round, &history).with_context(|| format!("round {round}"))?;
        }
        published += history.count(|event| matches!(event, Event::Stored { .. }));
        confirmed += history.count(|event| matches!(event, Event::AckConfirmed { .. }));
        histories.push((history, backlog));
    }
    for (number, (history, backlog)) in (0..).zip(&histories) {
        let round = number * ROUNDS_PER_TOPIC;
        let marker = u64::MAX - number;
        read_back(&process.broker_address(), &topic(round), "last-reader", marker, history)?;
        history.check().with_context(|| topic(round))?;
        // The readers of the individual rounds and the final reader have acknowledged nothing.
        let readers = (round..rounds.min(round + ROUNDS_PER_TOPIC)).map(|round| format!("reader-{round}"));
        let readers: Vec<String> = readers.chain(["last-reader".to_owned()]).collect();
        let reader = |name| ExpectedSubscription { subscription: name, is_unacked: &|_| true, unacked: 0 };
        let is_in_backlog = |payload: &[u8]| match payload.try_into().map(u64::from_be_bytes) {
            Ok(number) => number == marker || backlog.contains(&number),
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

/// Runs one round of publishing and consuming, kills and restarts the process, and reads the topic back. Returns the
/// backlog of the subscription `half`.
fn kill_once(process: &mut Standalone, round: u64, history: &History) -> Result<BTreeSet<u64>> {
    let first = (round + 1) << 32;
    let topic = &topic(round);
    let address = &process.broker_address();
    let receipts = &AtomicUsize::new(0);
    let is_subscribed = &AtomicBool::new(false);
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
    read_back(address, topic, &format!("reader-{round}"), marker, history)?;
    read_backlog(address, topic, marker, history)
}
