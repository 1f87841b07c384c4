//! Checks that the statistics of an idle topic match its log exactly, in entries and bytes.
//!
//! Every suite that publishes and acknowledges calls this check at its end. The log is read back with a
//! reader, and the suite specifies which messages it acknowledged.

use crate::{checker, http};
use anyhow::{Context, Result, bail, ensure};
use bytes::BytesMut;
use magnetar_proto_pulsar::entry;
use magnetar_proto_pulsar::message::{Summary, summarize_entry};
use magnetar_proto_pulsar::stamp::{Count, Stamp};
use serde_json::Value;
use std::time::Duration;

/// Maximum time to wait for the last acknowledgements to reach the broker.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state that a suite expects one subscription to have.
pub struct ExpectedSubscription<'a> {
    /// The subscription name.
    pub subscription: &'a str,
    /// Returns whether the entry with the given payload is still unacknowledged.
    pub is_unacked: &'a dyn Fn(&[u8]) -> bool,
    /// Number of unacknowledged messages held by connected consumers, for subscription types that count them.
    pub unacked: u64,
}

impl<'a> ExpectedSubscription<'a> {
    /// Returns the state of a subscription that has acknowledged every message.
    pub fn done(subscription: &'a str) -> Self {
        Self { subscription, is_unacked: &|_| false, unacked: 0 }
    }
}

/// The backlog statistics of one subscription.
#[derive(Debug, Default, PartialEq)]
struct Backlog {
    entries: u64,
    /// Bytes after the mark-delete position, that is, from the first unacknowledged entry to the end of the
    /// log.
    bytes: u64,
    /// Publish time of the first unacknowledged entry, or 0 if there is none.
    earliest_publish_time: u64,
    unacked: u64,
}

#[derive(Debug, Default, PartialEq)]
struct Counters {
    entries: u64,
    bytes: u64,
    /// One backlog for each expected subscription, in the same order.
    backlogs: Vec<Backlog>,
    /// Backlog size of the subscription that is farthest behind.
    backlog_bytes: u64,
}

/// Waits until the statistics of `topic` match its log. `known` must list all subscriptions of the topic.
///
/// # Errors
/// Fails with both sets of values if they still differ after the timeout, or if the topic has a subscription
/// that is not in `known`.
pub async fn check(
    address: &str,
    http_url: &str,
    topic: &str,
    known: &[ExpectedSubscription<'_>],
) -> Result<()> {
    let expected =
        counters_from_log(address, topic, known).await.with_context(|| format!("read {topic} back"))?;
    for _ in 0..SETTLE_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        // The subscription of the reader that read the log may still exist.
        if counters_from_stats(http_url, topic, known).is_ok_and(|found| found == expected) {
            return Ok(());
        }
        crate::wait::pause(POLL_INTERVAL);
    }
    let found = counters_from_stats(http_url, topic, known)?;
    if found == expected {
        return Ok(());
    }
    bail!("{topic}: the broker reports\n{found:?}, but the log and the acknowledgements imply\n{expected:?}")
}

/// Runs [`check`] for a caller that has no async runtime.
pub fn check_blocking(
    address: &str,
    http_url: &str,
    topic: &str,
    known: &[ExpectedSubscription<'_>],
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(check(address, http_url, topic, known))
}

async fn counters_from_log(
    address: &str,
    topic: &str,
    known: &[ExpectedSubscription<'_>],
) -> Result<Counters> {
    let mut found = Counters::default();
    found.backlogs.extend(known.iter().map(|known| Backlog { unacked: known.unacked, ..Backlog::default() }));
    let mut stamp = Stamp::default();
    checker::read_each(address, topic, |(_, entry_id), entry| {
        let summary = summarize_entry(entry)?;
        let stored_bytes = (next_stamp(&mut stamp, entry_id, &summary) + entry.len()) as u64;
        let parts = entry::split(entry)?;
        found.entries += 1;
        found.bytes += stored_bytes;
        for (backlog, known) in found.backlogs.iter_mut().zip(known) {
            if (known.is_unacked)(&parts.payload) {
                if backlog.entries == 0 {
                    backlog.earliest_publish_time = summary.publish_time;
                }
                backlog.entries += 1;
            }
            if backlog.entries > 0 {
                backlog.bytes += stored_bytes;
            }
        }
        Ok(())
    })
    .await?;
    found.backlog_bytes = found.backlogs.iter().map(|backlog| backlog.bytes).max().unwrap_or(0);
    Ok(found)
}

/// Turns the stamp of the previous entry into that of the next one, and returns its size. A reader does not get it.
fn next_stamp(stamp: &mut Stamp, entry_id: u64, summary: &Summary) -> usize {
    /// Every time from 1971 to 2109 has the same size.
    const ANY_TIME_MS: u64 = 1 << 40;
    if entry_id == 0 {
        *stamp = Stamp { stored_ms: ANY_TIME_MS, ..Stamp::default() };
    }
    let count = stamp.count().unwrap_or_default() + Count::of(summary);
    stamp.messages = Some(count.messages);
    stamp.others = count.others;
    stamp.time_max_ms = stamp.time_max_ms.max(Some(summary.publish_time));
    let mut bytes = BytesMut::new();
    stamp.write(&mut bytes);
    bytes.len()
}

fn counters_from_stats(http_url: &str, topic: &str, known: &[ExpectedSubscription<'_>]) -> Result<Counters> {
    let path = format!("{http_url}/admin/v2/{}", topic.replace("://", "/"));
    let flags = "getPreciseBacklog=true&subscriptionBacklogSize=true&getEarliestTimeInBacklog=true";
    let stats = http::get(&format!("{path}/stats?{flags}"))?.json()?;
    let internal = http::get(&format!("{path}/internalStats"))?.json()?;
    let subscriptions = stats["subscriptions"].as_object().context("subscriptions")?;
    for name in subscriptions.keys() {
        ensure!(
            known.iter().any(|known| known.subscription == name),
            "{topic}: an unknown subscription {name}"
        );
    }
    let bytes = number(&stats, "storageSize")?;
    ensure!(number(&internal, "totalSize")? == bytes, "{topic}: storageSize {bytes} is not {internal}");
    let backlog = |known: &ExpectedSubscription<'_>| {
        let of = subscriptions.get(known.subscription).context("the subscription is gone")?;
        Ok(Backlog {
            entries: number(of, "msgBacklog")?,
            bytes: number(of, "backlogSize")?,
            earliest_publish_time: number(of, "earliestMsgPublishTimeInBacklog")?,
            unacked: number(of, "unackedMessages")?,
        })
    };
    Ok(Counters {
        entries: number(&internal, "numberOfEntries")?,
        bytes,
        backlogs: known.iter().map(backlog).collect::<Result<_>>()?,
        backlog_bytes: number(&stats, "backlogSize")?,
    })
}

fn number(of: &Value, name: &str) -> Result<u64> {
    of[name].as_u64().with_context(|| format!("{name} in {of}"))
}
