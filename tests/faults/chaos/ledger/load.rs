//! Drives a writer that keeps entries in flight, records its latencies, and verifies that a reader finds
//! every entry.

use super::OPERATION_TIMEOUT;
use anyhow::{Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_ledger::{Client, Event, LedgerOptions, Reader, Writer};
use magnetar_proto_base::ids::EntryId;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const PAYLOAD_BYTES: usize = 1024;
/// Time that a writer with a free window waits for an event before it appends the next due entries.
const TICK: Duration = Duration::from_millis(1);

/// Minimum length of an acknowledgement gap that is reported individually.
const LONG_GAP: Duration = Duration::from_millis(100);

/// Returns the options of a typical topic ledger, 3/3/2.
pub(super) fn options() -> LedgerOptions {
    LedgerOptions {
        ensemble: 3,
        write_quorum: 3,
        ack_quorum: 2,
        password: Bytes::new(),
        custom: BTreeMap::new(),
    }
}

/// Returns a payload that is derived from the entry id.
pub(super) fn payload(entry: u64) -> Bytes {
    let mut bytes = vec![0; PAYLOAD_BYTES];
    for (word, chunk) in bytes.chunks_exact_mut(8).enumerate() {
        let value = entry.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ word as u64;
        chunk.copy_from_slice(&value.to_le_bytes());
    }
    bytes.into()
}

/// The window and rate of a writer.
#[derive(Clone, Copy)]
pub(super) struct Load {
    /// Maximum number of entries in flight.
    pub(super) window: usize,
    /// Target entries per second; the writer catches up after a pause. With `None`, only the window limits
    /// the rate.
    pub(super) per_second: Option<u32>,
}

impl Load {
    /// Returns the number of entries that are due when `since` has elapsed since the start.
    fn due(&self, since: Duration) -> u64 {
        let Some(per_second) = self.per_second else { return u64::MAX };
        u64::try_from(since.as_micros() * u128::from(per_second) / 1_000_000).unwrap_or(u64::MAX)
    }
}

/// The statistics of one write run.
pub(super) struct WriteStats {
    /// Number of acknowledged entries.
    pub(super) acknowledged: u64,
    /// Latency from append to acknowledgement, in ms.
    pub(super) latency_ms: Histogram<u64>,
    /// The longest time without any acknowledgement in each period, in ms.
    pub(super) gaps_ms: Histogram<u64>,
    /// The end time, relative to the start, and the length of each gap of at least [`LONG_GAP`].
    pub(super) long_gaps: Vec<(Duration, Duration)>,
    /// Number of acknowledged entries in each period.
    pub(super) per_period: Vec<u64>,
}

/// Writes for `span` and collects statistics per `period`. Keeps `acknowledged` up to date, so that it is
/// valid after an error.
pub(super) async fn write(
    writer: &mut Writer,
    load: Load,
    span: Duration,
    period: Duration,
    acknowledged: &Arc<AtomicU64>,
) -> Result<WriteStats> {
    let clock = SystemClock::default();
    let mut stats = WriteStats {
        acknowledged: 0,
        latency_ms: Histogram::new(3)?,
        gaps_ms: Histogram::new(3)?,
        long_gaps: Vec::new(),
        per_period: Vec::new(),
    };
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let mut in_flight = VecDeque::new();
    let mut next = 0;
    let mut last_ack_time = clock.now();
    let mut period_end = clock.now() + period;
    let mut period_gap = Duration::ZERO;
    let mut period_count = 0;
    let start = clock.now();
    let end = clock.now() + span;
    while clock.now() < end || !in_flight.is_empty() {
        while in_flight.len() < load.window && clock.now() < end && next < load.due(clock.now() - start) {
            writer.append(payload(next))?;
            in_flight.push_back(clock.now());
            next += 1;
        }
        let full = in_flight.len() >= load.window || clock.now() >= end;
        let event = tokio::time::timeout(if full { OPERATION_TIMEOUT } else { TICK }, writer.next()).await;
        let now = clock.now();
        let last = match event {
            Ok(Event::Confirmed { last }) => last,
            Ok(Event::Failed(error)) => bail!("the writer failed: {error}"),
            Err(_) if now - last_ack_time < OPERATION_TIMEOUT => continue,
            Err(_) => bail!("no acknowledgement for {OPERATION_TIMEOUT:?}"),
        };
        let gap = now - last_ack_time;
        if gap >= LONG_GAP {
            stats.long_gaps.push((now - start, gap));
        }
        period_gap = period_gap.max(gap);
        last_ack_time = now;
        while stats.acknowledged <= last.0 {
            let Some(sent) = in_flight.pop_front() else { bail!("{last} was never sent") };
            stats.latency_ms.saturating_record(ms(now - sent));
            stats.acknowledged += 1;
            period_count += 1;
        }
        acknowledged.store(stats.acknowledged, Ordering::Relaxed);
        if now >= period_end {
            stats.gaps_ms.saturating_record(ms(period_gap));
            stats.per_period.push(std::mem::take(&mut period_count));
            period_end = now + period;
            period_gap = Duration::ZERO;
        }
    }
    Ok(stats)
}

/// Reads the first `count` entries and checks their contents. The ledger must have at least that many.
pub(super) async fn compare(reader: &Reader, count: u64) -> Result<()> {
    if count == 0 {
        return Ok(());
    }
    // This panics instead of returning an error, because the caller retries errors and data loss is final.
    assert!(reader.last_entry() >= Some(EntryId(count - 1)), "lost: {:?} of {count}", reader.last_entry());
    let mut next = 0;
    while next < count {
        let read = reader.read(EntryId(next), EntryId(count - 1), 1 << 20);
        for (id, read) in tokio::time::timeout(OPERATION_TIMEOUT * 2, read).await?? {
            assert!(id == EntryId(next) && read == payload(next), "entry {id} is not what was written");
            next += 1;
        }
    }
    Ok(())
}

/// Recovers the ledger, as the next owner would after a crash, and checks its entries.
pub(super) async fn recover_and_compare(client: &Client, writer: Writer, count: u64) -> Result<()> {
    let id = writer.id();
    drop(writer);
    let reader = tokio::time::timeout(OPERATION_TIMEOUT * 2, client.recover(id, b"")).await??;
    compare(&reader, count).await
}
