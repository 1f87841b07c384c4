//! Copies entries to a bookie that is missing them. Each entry's digest is verified, and its body is copied
//! unchanged.
//!
//! Only acknowledged entries are copied, so it is an error if no bookie returns one.

use super::metrics::Metrics;
use crate::client::Client;
use crate::connection::{Add, AddReply};
use crate::protocol::quorum::Quorum;
use crate::protocol::writer::AddOutcome;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::join_all;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::Digest;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::v2::{self, Flags, MasterKey};
use magnetar_proto_bookkeeper::{BookieId, Code, master_key};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

/// The flags for re-replication adds. A fenced ledger accepts them, and they have normal priority.
const FLAGS: Flags = Flags { fencing: false, recovery_add: true, high_priority: false };
/// Maximum number of entries that are copied concurrently.
const WINDOW_ENTRIES_MAX: usize = 256;
/// Maximum number of bytes that are copied concurrently, estimated from the sizes of the previous entries.
const WINDOW_BYTES: u64 = 4 << 20;
/// Number of bytes beyond which the entries of an underestimated window are dropped on arrival, and read again later.
const KEPT_BYTES_MAX: u64 = 2 * WINDOW_BYTES;

/// An error that stopped the copying of entries. Entries that were already copied remain on the target.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CopyError {
    /// No bookie returned the entry. An unavailable bookie may still have it.
    #[error("entry {entry} cannot be read from any bookie: {reason}")]
    Unreadable {
        /// The entry that could not be read.
        entry: EntryId,
        /// The error from each bookie that was tried.
        reason: String,
    },
    /// The target bookie did not store an entry.
    #[error("bookie {bookie} did not store entry {entry}: {outcome:?}")]
    NotStored {
        /// The target bookie.
        bookie: BookieId,
        /// The entry that was not stored.
        entry: EntryId,
        /// The outcome of the failed add.
        outcome: AddOutcome,
    },
}

/// A copier for the entries of one ledger. Its metadata must be at least as recent as the metadata that was
/// used to decide what to copy.
pub(crate) struct EntryCopier<'a> {
    pub(crate) client: &'a Client,
    pub(crate) metrics: &'a Metrics,
    pub(crate) limiter: &'a Mutex<RateLimiter>,
    /// Maximum number of bytes that are copied concurrently. At least one entry is.
    pub(crate) window_bytes: u64,
    ledger: LedgerId,
    quorum: Quorum,
    digest: Digest,
    key: MasterKey,
    average_bytes: u64,
}

impl<'a> EntryCopier<'a> {
    pub(crate) fn new(
        client: &'a Client,
        metrics: &'a Metrics,
        limiter: &'a Mutex<RateLimiter>,
        ledger: LedgerId,
        quorum: Quorum,
        record: &LedgerMetadata,
    ) -> Self {
        let average_bytes = match record.state {
            LedgerState::Closed { last_entry: Some(last), length } => length / (last.0 + 1),
            // The average entry size of this ledger is unknown, so large entries are assumed.
            _ => WINDOW_BYTES / 8,
        };
        let digest = Digest::new(record.digest, &record.password);
        let key = master_key(&record.password);
        Self {
            client,
            metrics,
            limiter,
            window_bytes: WINDOW_BYTES,
            ledger,
            quorum,
            digest,
            key,
            average_bytes,
        }
    }

    /// Copies `entries` durably to the bookie `to`, and returns how many were copied. All entries must belong
    /// to the segment with this `ensemble`. Bookies in `last_resort` are read only if no other bookie returns
    /// an entry. An unreadable entry does not keep the others from being copied, and the error names the first one.
    /// Cancelling may leave some entries copied, which is harmless.
    pub(crate) async fn copy(
        &self,
        entries: impl Iterator<Item = EntryId>,
        ensemble: &[BookieId],
        last_resort: &[BookieId],
        to: &BookieId,
    ) -> Result<u64, CopyError> {
        let mut entries = entries.peekable();
        let mut average_bytes = self.average_bytes;
        let mut copied = 0;
        let mut unreadable = None;
        let silent = Mutex::new(BTreeSet::new());
        let mut deferred: VecDeque<EntryId> = VecDeque::new();
        while !deferred.is_empty() || entries.peek().is_some() {
            let fitting = self.window_bytes.min(WINDOW_BYTES) / average_bytes.max(1);
            let window = usize::try_from(fitting).unwrap_or(usize::MAX).clamp(1, WINDOW_ENTRIES_MAX);
            let retried = window.min(deferred.len());
            let mut ids = Vec::from_iter(deferred.drain(..retried));
            ids.extend(entries.by_ref().take(window - retried));
            let received = AtomicU64::new(0);
            let mut reads = Vec::with_capacity(ids.len());
            for entry in &ids {
                let read = self.read(*entry, ensemble, last_resort, to, &silent);
                let received = &received;
                reads.push(async move {
                    let (head, payload) = read.await?;
                    let before = received.fetch_add(payload.len() as u64, Ordering::Relaxed);
                    Ok::<_, CopyError>((before < KEPT_BYTES_MAX).then_some((head, payload)))
                });
            }
            let mut bodies = Vec::with_capacity(ids.len());
            for (entry, read) in ids.iter().zip(join_all(reads).await) {
                match read {
                    Ok(Some(body)) => bodies.push((*entry, body)),
                    Ok(None) => deferred.push_back(*entry),
                    Err(error) => drop(unreadable.get_or_insert(error)),
                }
            }
            if bodies.is_empty() {
                continue;
            }
            let bytes: u64 =
                bodies.iter().map(|(_, (head, payload))| (head.len() + payload.len()) as u64).sum();
            // The window grows slowly, because large entries may follow small ones.
            average_bytes = (bytes / bodies.len() as u64).max(average_bytes / 2);
            if received.load(Ordering::Relaxed) >= KEPT_BYTES_MAX {
                average_bytes = average_bytes.max(WINDOW_BYTES);
            }
            copied += bodies.len() as u64;
            self.write(bodies, to).await?;
            self.metrics.bytes_written.add(bytes);
            let pause = {
                let mut limiter = self.limiter.lock();
                limiter.spend(bytes, self.client.env().clock.now())
            };
            self.client.env().clock.sleep(pause).await;
        }
        unreadable.map_or(Ok(copied), Err)
    }

    /// Reads an entry from the first bookie that returns a valid replica, and returns its encoded header and
    /// its payload. A bookie that does not respond is added to `silent`, and is not asked again.
    async fn read(
        &self,
        entry: EntryId,
        ensemble: &[BookieId],
        last_resort: &[BookieId],
        to: &BookieId,
        silent: &Mutex<BTreeSet<BookieId>>,
    ) -> Result<(Bytes, Bytes), CopyError> {
        let mut sources = Vec::from_iter(self.quorum.write_set(entry).map(|slot| &ensemble[slot]));
        // The stable sort keeps the write-set order, which spreads the reads over the bookies. The target is asked
        // too, because it may still be able to read a copy for which it does not vouch.
        sources.sort_by_key(|bookie| (last_resort.contains(bookie), *bookie == to));
        let mut reasons = String::new();
        for bookie in sources {
            let mut response = None;
            if !silent.lock().contains(bookie) {
                response = self
                    .client
                    .pool()
                    .get(bookie, self.ledger)
                    .read(self.ledger, Some(entry), Flags::NONE, None)
                    .await;
            }
            let failure = match response {
                Some((Code::Ok, Some(body))) => {
                    match self.digest.open(body.clone(), self.ledger, Some(entry)) {
                        Ok((_, payload)) => {
                            let head = body.slice(..body.len() - payload.len());
                            self.metrics.entries_read.add(1);
                            self.metrics.bytes_read.add(body.len() as u64);
                            return Ok((head, payload));
                        }
                        Err(error) => error.to_string(),
                    }
                }
                Some((code, _)) => format!("{code:?}"),
                None => {
                    silent.lock().insert(bookie.clone());
                    "no response".to_owned()
                }
            };
            reasons.push_str(&format!("{bookie}: {failure}; "));
        }
        self.metrics.entries_unreadable.add(1);
        Err(CopyError::Unreadable { entry, reason: reasons.trim_end_matches("; ").to_owned() })
    }

    /// Writes entries, each given as its encoded header and its payload, durably to a bookie.
    pub(super) async fn write(
        &self,
        bodies: Vec<(EntryId, (Bytes, Bytes))>,
        to: &BookieId,
    ) -> Result<(), CopyError> {
        let (sender, mut done) = mpsc::unbounded();
        let connection = self.client.pool().get(to, self.ledger);
        let mut left = bodies.len();
        for (entry, (head, payload)) in bodies {
            let mut packet = BytesMut::new();
            v2::encode_add_header(&self.key, FLAGS, &head, payload.len(), &mut packet);
            let reply = AddReply::new(sender.clone(), 0, 0, entry, payload.len());
            connection.add(Add { ledger: self.ledger, entry, head: packet.freeze(), payload, reply });
        }
        drop(sender);
        let mut first_error = None;
        while let Some(answer) = done.next().await {
            match answer.outcome {
                AddOutcome::Stored => {
                    left -= 1;
                    self.metrics.entries_written.add(1);
                }
                outcome => {
                    first_error.get_or_insert(CopyError::NotStored {
                        bookie: to.clone(),
                        entry: answer.entry,
                        outcome,
                    });
                }
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => {
                assert_eq!(left, 0, "a copy may succeed only if the target stored every entry");
                Ok(())
            }
        }
    }
}
