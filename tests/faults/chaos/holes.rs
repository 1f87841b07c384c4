//! Acknowledges every other message of a topic individually, and kills the broker with SIGKILL in between.
//!
//! A confirmed acknowledgement must never be undone, every unacknowledged message must be delivered, and the
//! broker must count both correctly. An acknowledgement that was sent but not confirmed may or may not be
//! kept.
//!
//! `MAGNETAR_CHAOS_HOLES=1000000` sets the number of acknowledgements, and raises the number of kills to 20.

use anyhow::{Context, Result, ensure};
use magnetar_proto_pulsar::api::MessageIdData;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, entry};
use magnetar_tests::counters::{self, ExpectedSubscription};
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::{Connection, metadata};
use magnetar_tests::{http, usage};
use std::ops::Range;
use std::time::{Duration, Instant};

const TOPIC: &str = "persistent://public/default/holes";
const SUBSCRIPTION: &str = "holed";
/// Maximum number of sends or acknowledgements in flight.
const WINDOW: u64 = 10_000;
/// Number of sends or acknowledgements per socket write.
const BURST: u64 = 500;
/// Number of messages that are checked after each restart.
const SAMPLE: usize = 2_000;

struct Plan {
    holes: u64,
    kills: u64,
}

impl Plan {
    fn from_env() -> Self {
        match std::env::var("MAGNETAR_CHAOS_HOLES").ok() {
            Some(text) => Self { holes: text.parse().expect("MAGNETAR_CHAOS_HOLES is a number"), kills: 20 },
            None => Self { holes: 20_000, kills: 3 },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ack {
    /// No acknowledgement was sent. Odd messages stay in this state.
    Unsent,
    Sent,
    Confirmed,
}

/// The id and acknowledgement state of each message, numbered from 0 in log order.
struct History {
    ids: Vec<MessageIdData>,
    acks: Vec<Ack>,
}

impl History {
    fn count(&self, what: Ack) -> u64 {
        self.acks.iter().filter(|ack| **ack == what).count() as u64
    }

    /// Checks that the subscription may deliver message `number`: it was published, and has no confirmed
    /// acknowledgement.
    fn ensure_deliverable(&self, number: u64) -> Result<()> {
        let ack =
            self.acks.get(usize::try_from(number)?).context("received a message that was never published")?;
        ensure!(*ack != Ack::Confirmed, "{number} was redelivered after its ack was confirmed");
        Ok(())
    }
}

fn number_of(entry: &bytes::Bytes) -> Result<u64> {
    let parts = entry::split(entry)?;
    number_in(&parts.payload).context("a message of 8 bytes")
}

fn number_in(payload: &[u8]) -> Option<u64> {
    payload.try_into().ok().map(u64::from_be_bytes)
}

fn publish(address: &str, count: u64) -> Result<Vec<MessageIdData>> {
    let mut connection = Connection::connect(address)?;
    connection.create_producer(1, TOPIC)?;
    let mut ids = Vec::new();
    let mut sent = 0;
    while (ids.len() as u64) < count {
        if sent < count && sent - (ids.len() as u64) + BURST <= WINDOW {
            let burst = sent..(sent + BURST).min(count);
            connection
                .publish_all(1, burst.clone().map(|number| (metadata(number), number.to_be_bytes())))?;
            sent = burst.end;
            continue;
        }
        let receipt = connection.expect(|frame| match frame.command {
            Command::SendReceipt(receipt) => Some(receipt),
            _ => None,
        })?;
        ensure!(receipt.sequence_id == ids.len() as u64, "receipts must arrive in order");
        ids.push(receipt.message_id.context("the receipt has no message id")?);
    }
    Ok(ids)
}

/// Acknowledges the unconfirmed even messages below `range.end`. Returns once `enough` are confirmed, while
/// others may still be in flight.
fn acknowledge(address: &str, history: &mut History, range: Range<u64>, enough: u64) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, TOPIC, SUBSCRIPTION, SubType::Shared)?;
    let open = |number: &u64| history.acks[*number as usize] != Ack::Confirmed;
    let todo: Vec<u64> = (0..range.end).step_by(2).filter(open).collect();
    let mut sent = 0;
    let mut acknowledged = 0;
    let mut first_request = None;
    while acknowledged < enough.min(todo.len() as u64) {
        if sent < todo.len() && sent as u64 - acknowledged + BURST <= WINDOW {
            let burst = &todo[sent..todo.len().min(sent + BURST as usize)];
            for number in burst {
                history.acks[*number as usize] = Ack::Sent;
            }
            let requests =
                connection.ack_each(1, burst.iter().map(|number| history.ids[*number as usize].clone()))?;
            first_request.get_or_insert(requests.start);
            sent += burst.len();
            continue;
        }
        let response = connection.expect(|frame| match frame.command {
            Command::AckResponse(response) => Some(response),
            _ => None,
        })?;
        ensure!(response.error.is_none(), "ACK_RESPONSE {:?}", response.message);
        let index = response.request_id.zip(first_request).map(|(id, first)| (id - first) as usize);
        let number =
            index.and_then(|index| todo.get(index)).context("received a response to an unknown ack")?;
        history.acks[*number as usize] = Ack::Confirmed;
        acknowledged += 1;
    }
    Ok(())
}

/// Checks the first deliveries after a restart. They must be the lowest unacknowledged messages, and none may
/// have a confirmed acknowledgement.
fn check_first_deliveries(address: &str, history: &History) -> Result<()> {
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, TOPIC, SUBSCRIPTION, SubType::Shared)?;
    connection.flow(1, u32::try_from(SAMPLE)?)?;
    let mut from = 0;
    for _ in 0..SAMPLE.min(history.acks.len() / 4) {
        let number = number_of(&next_message(&mut connection)?.1)?;
        history.ensure_deliverable(number)?;
        let skipped = (from..number).find(|n| history.acks[*n as usize] == Ack::Unsent);
        ensure!(skipped.is_none(), "{number} was delivered, but the unacknowledged {skipped:?} was skipped");
        from = number + 1;
    }
    Ok(())
}

fn next_message(connection: &mut Connection) -> Result<(MessageIdData, bytes::Bytes)> {
    connection.expect(|frame| match frame.command {
        Command::Message(message) => frame.payload.map(|payload| (message.message_id, payload)),
        _ => None,
    })
}

/// Receives and acknowledges the whole backlog. Checks that it contains each unacknowledged message exactly
/// once and nothing else.
fn drain(address: &str, history: &History) -> Result<u64> {
    let mut connection = Connection::connect(address)?;
    connection.subscribe(1, TOPIC, SUBSCRIPTION, SubType::Shared)?;
    let backlog = history.count(Ack::Unsent);
    let mut delivered = vec![false; history.acks.len()];
    let mut left = backlog;
    let mut batch = Vec::new();
    let mut last_request = None;
    connection.flow(1, u32::try_from(WINDOW)?)?;
    while left > 0 {
        let (id, payload) = next_message(&mut connection)?;
        let number = number_of(&payload)?;
        history.ensure_deliverable(number)?;
        ensure!(!std::mem::replace(&mut delivered[number as usize], true), "{number} was delivered twice");
        batch.push(id);
        left -= 1;
        if batch.len() as u64 == BURST || left == 0 {
            connection.flow(1, u32::try_from(batch.len())?)?;
            last_request = connection.ack_each(1, batch.drain(..))?.last();
        }
    }
    connection.expect(|frame| match frame.command {
        Command::AckResponse(response) => (response.request_id == last_request).then_some(()),
        _ => None,
    })?;
    Ok(backlog)
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the time it took is printed")]
fn holes_survive_kills_and_no_confirmed_acknowledgement_is_undone() -> Result<()> {
    let Plan { holes, kills } = Plan::from_env();
    let dir = tempfile::tempdir()?;
    let mut process = Standalone::start(dir.path())?;
    Connection::connect(&process.broker_address())?.subscribe(1, TOPIC, SUBSCRIPTION, SubType::Shared)?;
    let began = Instant::now();
    let ids = publish(&process.broker_address(), 2 * holes)?;
    let mut history = History { acks: vec![Ack::Unsent; ids.len()], ids };
    println!("{} messages published, {:.1} s", 2 * holes, began.elapsed().as_secs_f64());
    let began = Instant::now();
    let mut rss_mb = 0_f64;
    let mut written_mb = 0_f64;
    let mut longest = Duration::ZERO;
    for kill in 0..kills {
        let of = |kill: u64| 2 * (holes * kill / kills);
        let range = of(kill)..of(kill + 1);
        // A tenth of the acknowledgements is in flight at each kill. The last round confirms all of them, so
        // that the final backlog is known exactly.
        let piece = (range.end - range.start) / 2;
        let enough = if kill + 1 == kills { u64::MAX } else { piece - piece / 10 };
        acknowledge(&process.broker_address(), &mut history, range, enough)
            .with_context(|| format!("before kill {kill}"))?;
        rss_mb = rss_mb.max(usage::rss_mb(process.pid())?);
        written_mb += usage::disk_bytes(process.pid())?.1 as f64 / 1e6;
        process.kill()?;
        let restart = Instant::now();
        process.restart().context("start")?;
        check_first_deliveries(&process.broker_address(), &history)
            .with_context(|| format!("after kill {kill}"))?;
        longest = longest.max(restart.elapsed());
    }
    let address = process.broker_address();
    let http_url = process.http_url();
    let found = history.count(Ack::Confirmed);
    ensure!(found == holes, "{found} of {holes} acknowledgements were confirmed");
    println!(
        "{kills} kills among {holes} acknowledgements, {:.1} s; {longest:.1?} at most from a kill to the first {SAMPLE} messages; \
         {rss_mb:.0} MB resident and {written_mb:.0} MB written at most",
        began.elapsed().as_secs_f64(),
    );
    let ranges = "nonContiguousDeletedMessagesRanges";
    let stats = http::get(&format!("{http_url}/admin/v2/{}/stats", TOPIC.replace("://", "/")))?.json()?;
    // The first acknowledged message is not a separate range, because it lies before the whole backlog.
    ensure!(stats[ranges] == holes - 1, "{holes} acknowledgements, but {ranges} {}", stats[ranges]);
    let is_unacked = |payload: &[u8]| number_in(payload).is_some_and(|number| number % 2 == 1);
    let known = ExpectedSubscription { subscription: SUBSCRIPTION, is_unacked: &is_unacked, unacked: 0 };
    counters::check_blocking(&address, &http_url, TOPIC, &[known])?;
    let began = Instant::now();
    let backlog = drain(&address, &history)?;
    counters::check_blocking(&address, &http_url, TOPIC, &[ExpectedSubscription::done(SUBSCRIPTION)])?;
    println!(
        "all {backlog} unacknowledged messages were delivered once, and none of the {holes} acknowledged \
         ones; {:.1} s",
        began.elapsed().as_secs_f64()
    );
    Ok(())
}
