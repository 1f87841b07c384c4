//! Reads entries from a ledger's replicas. It uses batch reads where the bookie supports them, sends a hedged
//! read to a second replica when the first is slow, and falls back to the next replica when one is corrupt or
//! missing.

use crate::bad_replicas::BadReplica;
use crate::error::{LOSS_ADVICE, LedgerError, damaged_copy};
use crate::locality::OWN_RACK_WAIT;
use crate::metadata;
use crate::protocol::hedged::{HedgedRead, Miss, Step, slots_in_order};
use crate::reader::Reader;
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::entry::BodyHeader;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::v2::Flags;
use magnetar_proto_bookkeeper::{BookieId, Code};
use std::time::Duration;

/// Maximum response size of a batch read. A bookie reads this much with a few disk accesses, and little
/// memory is pinned when a consumer still needs one entry of the response.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of entries in one batch read.
const BATCH_ENTRIES_MAX: u64 = 8_192;
/// Bytes that an entry needs in a response in addition to its payload, assuming the longest digest.
const BODY_OVERHEAD: usize = 64;
/// Delay before batch reads are retried on a bookie that does not support them. Apache bookies before 4.17
/// close the connection on a batch read. Until the retry, the client uses slower single-entry reads.
const BATCH_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of concurrent single-entry reads. This is enough to hide the round trip without filling a
/// bookie's queues.
const SINGLE_READS_MAX: u64 = 256;
/// Number of single-entry reads in the first round. It is small because the entries may be much larger than
/// expected.
const SINGLE_READS_MIN: u64 = 16;

/// A range of consecutive entries to read, with a size limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadRange {
    pub(crate) first: EntryId,
    pub(crate) last: EntryId,
    /// Maximum total payload bytes. The first entry is returned even if it is larger.
    pub(crate) bytes: usize,
}

/// The header and payload of an entry whose digest has been verified.
type VerifiedEntry = (BodyHeader, Bytes);

impl Reader {
    /// Reads a range of entries up to its size limit, and verifies each digest. Fails only if the first entry
    /// cannot be read. Cancel-safe.
    pub(crate) async fn fetch(&self, range: ReadRange) -> Result<Vec<(EntryId, Bytes)>, LedgerError> {
        let mut entries: Vec<(EntryId, Bytes)> = Vec::new();
        let mut bytes = 0;
        let mut next = range.first;
        let mut singles = SINGLE_READS_MIN;
        while entries.is_empty() || next <= range.last {
            let average = match entries.len() {
                0 => self.average_entry_bytes(),
                count => bytes / count,
            };
            // A bookie returns at least one entry, and one that does not fit would be read again by the next call.
            if !entries.is_empty() && bytes + average.max(1) > range.bytes {
                break;
            }
            let rest = ReadRange { first: next, last: range.last, bytes: range.bytes.saturating_sub(bytes) };
            let mut run = self.read_prefix(rest, average, singles).await;
            if let Err(error) = &run
                && self.reload_if_moved(error).await?
            {
                run = self.read_prefix(rest, average, singles).await;
            }
            let run = match run {
                Ok(run) => run,
                Err(error) if entries.is_empty() => return Err(error),
                // The entries read so far are returned. The caller's next read hits the same error and
                // reports it.
                Err(_) => break,
            };
            for (header, payload) in run {
                assert_eq!(header.entry_id, next, "a read must return consecutive entries in order");
                if !entries.is_empty() && bytes + payload.len() > range.bytes {
                    return Ok(entries);
                }
                bytes += payload.len();
                entries.push((next, payload));
                next = next.next();
            }
            singles = (singles * 4).min(SINGLE_READS_MAX);
        }
        Ok(entries)
    }

    /// Reads one entry, and returns its header and payload.
    pub(crate) async fn read_one(&self, entry: EntryId) -> Result<VerifiedEntry, LedgerError> {
        let read = self.read_single(entry).await;
        match &read {
            Err(error) if self.reload_if_moved(error).await? => self.read_single(entry).await,
            _ => read,
        }
    }

    async fn read_single(&self, entry: EntryId) -> Result<VerifiedEntry, LedgerError> {
        let run = self.run(entry, 1, 0).await?;
        run.into_iter().next().ok_or(LedgerError::NoSuchEntry(self.id, entry))
    }

    /// Reloads the ledger's metadata after a failed read, and returns whether the ensembles changed, in which
    /// case the read should be retried. Re-replication may have moved the entries, so an entry is reported as
    /// missing or unreadable only after this check.
    async fn reload_if_moved(&self, failure: &LedgerError) -> Result<bool, LedgerError> {
        let unreadable = matches!(failure, LedgerError::Unreadable { .. });
        if !unreadable && !matches!(failure, LedgerError::NoSuchEntry(..)) {
            return Ok(false);
        }
        let fresh = match metadata::read(self.client.metadata_store(), self.id).await {
            Ok(fresh) => fresh.metadata,
            // The original read error is more useful to the caller than the metadata error.
            Err(LedgerError::Metadata(_)) if unreadable => return Ok(false),
            Err(error) => return Err(error),
        };
        let changed = self.view.record().segments != fresh.segments;
        if changed {
            self.view.set_record(fresh.into());
        }
        Ok(changed)
    }

    /// Reads one or more consecutive entries from the start of the range.
    async fn read_prefix(
        &self,
        range: ReadRange,
        average: usize,
        singles: u64,
    ) -> Result<Vec<VerifiedEntry>, LedgerError> {
        let ReadRange { first, last, bytes } = range;
        let left = last.0.saturating_sub(first.0) + 1;
        // A batch read works only without striping, when every bookie of the ensemble stores every entry.
        if self.quorum.ensemble() == self.quorum.write() {
            return self.run(first, left.min(BATCH_ENTRIES_MAX), bytes).await;
        }
        let fitting = (bytes / average.max(1)) as u64;
        let count = left.min(fitting).min(singles).max(1);
        let mut run = Vec::new();
        for read in join_all((first.0..first.0 + count).map(|entry| self.read_single(EntryId(entry)))).await {
            match read {
                Ok(opened) => run.push(opened),
                Err(error) if run.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(run)
    }

    /// Reads between 1 and `count` consecutive entries of one segment from a single bookie. Hedges the read
    /// and falls back to other replicas as needed.
    async fn run(&self, first: EntryId, count: u64, bytes: usize) -> Result<Vec<VerifiedEntry>, LedgerError> {
        let record = self.view.record();
        let count = count.min(entries_in_segment(&record, first));
        let ensemble = record.ensemble_of(first);
        let pool = self.client.pool();
        let clock = &self.client.env().clock;
        let batch = count > 1;
        let slots = self.slots(first, ensemble);
        let is_near = |slot: &usize| self.client.is_in_own_rack(&ensemble[*slot]);
        let would_leave_rack =
            matches!(&slots[..], [first, second, ..] if is_near(first) && !is_near(second));
        let mut read = HedgedRead::new(slots, clock.now(), &mut pool.speculation(batch));
        if would_leave_rack {
            read.hedge_no_earlier_than(clock.now() + OWN_RACK_WAIT);
        }
        let mut asked = FuturesUnordered::new();
        let mut reason = String::new();
        loop {
            let step = read.poll(clock.now(), &mut pool.speculation(batch));
            match step {
                Step::Ask(slot) => asked.push(self.read_from(&ensemble[slot], first, count, bytes)),
                Step::NoSuchEntry => return Err(LedgerError::NoSuchEntry(self.id, first)),
                Step::Unreadable => {
                    return Err(LedgerError::Unreadable { ledger: self.id, entry: first, reason });
                }
                Step::Wait(until) => tokio::select! {
                    biased;
                    Some(answer) = asked.next() => match answer {
                        Ok(run) => return Ok(run),
                        Err((miss, why)) => {
                            reason = why;
                            read.on_miss(miss);
                        }
                    },
                    () = self.sleep_until(until) => {}
                },
            }
        }
    }

    /// Returns the slots of the entry's write set in the order in which to read them. Bookies that are slow,
    /// recently failed or not registered come last, and before them those of other racks.
    fn slots(&self, entry: EntryId, ensemble: &[BookieId]) -> Vec<usize> {
        let mut slots = slots_in_order(self.quorum, entry, self.id);
        let bookies = self.client.directory().now();
        slots.sort_by_key(|slot| {
            let bookie = &ensemble[*slot];
            let is_unhealthy = !bookies.is_registered(bookie) || self.client.pool().is_distrusted(bookie);
            (is_unhealthy, !self.client.is_in_own_rack(bookie))
        });
        slots
    }

    /// Reads up to `count` entries from one bookie, with a batch read if the bookie supports it and
    /// single-entry reads otherwise.
    async fn read_from(
        &self,
        bookie: &BookieId,
        first: EntryId,
        count: u64,
        bytes: usize,
    ) -> Result<Vec<VerifiedEntry>, (Miss, String)> {
        let pool = self.client.pool();
        let clock = &self.client.env().clock;
        let begun = clock.now();
        let may_batch = |now| pool.batches(bookie, |support| support.may_ask(now));
        if count > 1 && may_batch(begun) {
            let fitting = (bytes / self.average_entry_bytes().max(1)).min(count as usize);
            let wire_bytes = bytes.saturating_add(fitting * BODY_OVERHEAD).min(BATCH_BYTES_MAX);
            let count_max = i32::try_from(count).unwrap_or(i32::MAX);
            let bytes_max = i64::try_from(wire_bytes).unwrap_or(i64::MAX);
            let answer = pool.reading(bookie, self.id).read_batch(self.id, first, count_max, bytes_max).await;
            let now = clock.now();
            match &answer {
                Some((Code::BadRequest | Code::BadVersion, _)) => {
                    pool.batches(bookie, |s| s.on_refusal(now + BATCH_RETRY_DELAY))
                }
                Some(_) => pool.batches(bookie, |support| support.on_answer()),
                None => pool.batches(bookie, |s| s.on_silence(now + BATCH_RETRY_DELAY)),
            }
            if may_batch(now) {
                let (code, bodies) =
                    answer.ok_or_else(|| (Miss::Unreadable, format!("{bookie}: no response")))?;
                pool.speculation(true).on_answer(now.saturating_sub(begun));
                return self.open(bookie, first, count, code, bodies);
            }
            // The bookie does not support batch reads, but may have the entries, so single-entry reads are
            // tried next.
        }
        // If the bookie closed the read connection because of a batch read, that connection is in backoff, so
        // the add connection is used.
        let connection =
            if may_batch(clock.now()) { pool.reading(bookie, self.id) } else { pool.get(bookie, self.id) };
        let fitting = (bytes / self.average_entry_bytes().max(1)) as u64;
        let count = count.min(fitting).clamp(1, SINGLE_READS_MAX / 4);
        let reads = (first.0..first.0 + count)
            .map(|entry| connection.read(self.id, Some(EntryId(entry)), Flags::NONE, None));
        let mut bodies = Vec::new();
        let mut end = None;
        for answer in join_all(reads).await {
            match answer {
                Some((Code::Ok, Some(body))) if end.is_none() => bodies.push(body),
                other => drop(end.get_or_insert(other.map(|(code, _)| code))),
            }
        }
        let code = match (bodies.is_empty(), end) {
            (true, Some(Some(code))) => code,
            (true, _) => return Err((Miss::Unreadable, format!("{bookie}: no response"))),
            (false, _) => Code::Ok,
        };
        pool.speculation(false).on_answer(clock.now().saturating_sub(begun));
        self.open(bookie, first, count, code, bodies)
    }

    /// Verifies the entries in a bookie's response, and returns those before the first corrupt one. The
    /// corrupt replica is reported, and the caller reads that entry from another bookie.
    fn open(
        &self,
        bookie: &BookieId,
        first: EntryId,
        count: u64,
        code: Code,
        bodies: Vec<Bytes>,
    ) -> Result<Vec<VerifiedEntry>, (Miss, String)> {
        match code {
            Code::Ok => {}
            Code::NoEntry | Code::NoLedger => return Err((Miss::Absent, format!("{bookie}: {code:?}"))),
            Code::Io => return Err((Miss::Unreadable, format!("{}; {LOSS_ADVICE}", damaged_copy(bookie)))),
            _ => return Err((Miss::Unreadable, format!("{bookie}: {code:?}"))),
        }
        self.client.count_read(bookie, bodies.iter().map(Bytes::len).sum());
        let mut run = Vec::with_capacity(bodies.len());
        for (body, entry) in bodies.into_iter().zip((first.0..first.0 + count).map(EntryId)) {
            match self.digest.open(body, self.id, Some(entry)) {
                Ok(opened) => run.push(opened),
                Err(error) => {
                    let reason = error.to_string();
                    let miss = format!("{bookie}: {reason}");
                    self.client.report_bad(BadReplica {
                        ledger: self.id,
                        entry: Some(entry),
                        bookie: bookie.clone(),
                        reason,
                    });
                    if run.is_empty() {
                        return Err((Miss::Unreadable, miss));
                    }
                    break;
                }
            }
        }
        if run.is_empty() { Err((Miss::Unreadable, format!("{bookie}: empty response"))) } else { Ok(run) }
    }

    async fn sleep_until(&self, until: Option<Duration>) {
        let clock = &self.client.env().clock;
        match until {
            Some(until) => clock.sleep(until.saturating_sub(clock.now())).await,
            None => std::future::pending().await,
        }
    }

    fn average_entry_bytes(&self) -> usize {
        let count = self.view.last_entry().map_or(1, |last| last.0 + 1);
        usize::try_from(self.view.length() / count).unwrap_or(usize::MAX)
    }
}

/// Returns the number of entries from `first` to the end of its segment, or `u64::MAX` in the last segment.
fn entries_in_segment(record: &LedgerMetadata, first: EntryId) -> u64 {
    let next = record.segments.range(first.next()..).next();
    next.map_or(u64::MAX, |(start, _)| start.0 - first.0)
}
