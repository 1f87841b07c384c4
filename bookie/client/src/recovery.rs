//! Recovers a ledger by connecting [`RecoveryMachine`] to the bookies and the metadata store.

use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::last_segment::LastSegment;
use crate::ledger_end::LedgerEnd;
use crate::metadata::{self, VersionedMetadata};
use crate::placement::{self, Constraints, Trust};
use crate::protocol::fencing::{Answer, FoundEntry};
use crate::protocol::quorum::Slots;
use crate::protocol::record;
use crate::protocol::recovery::{Action, Recovered, RecoveryFailure, RecoveryMachine};
use crate::protocol::writer::WriterFailure;
use crate::reader::Reader;
use crate::replication::queue::Queue;
use crate::restore;
use crate::reused_ids;
use crate::sending::EnsembleSender;
use futures::future::OptionFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::v2::Flags;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of entries that recovery probes or rewrites concurrently. Recovery may have to process
/// every entry that the writer had in flight.
const WINDOW_ENTRIES: u64 = 64;

/// Time for which the answer that an entry is absent waits for the answers of the other bookies. A bookie that was restored
/// from a snapshot has forgotten entries that it had confirmed, and another replica may still have them.
const ABSENCE_DELAY: Duration = Duration::from_secs(1);

/// Fences the ledger and finds its last entry. The ledger stays in recovery, unless a bookie had to be replaced.
pub(crate) async fn find_end(
    client: &Client,
    id: LedgerId,
    current: VersionedMetadata,
) -> Result<LedgerEnd, LedgerError> {
    let begin = |record: &LedgerMetadata| Ok(record::begin_recovery(record));
    let current = metadata::update(client.metadata_store(), id, current, begin).await?;
    if let LedgerState::Closed { last_entry, length } = current.metadata.state {
        return Ok(LedgerEnd::new(client.clone(), id, current, last_entry, length, None));
    }
    let mut attempt = RecoveryAttempt::new(client, id, &current.metadata);
    let Recovered { last_entry, length } = attempt.run(&current.metadata).await?;
    restore::check_may_close(client, id, &current.metadata, last_entry).await?;
    let length = match (last_entry, length) {
        (None, _) => 0,
        (Some(_), Some(length)) => length,
        (Some(last), None) => {
            Reader::from_metadata(client.clone(), id, current.metadata.clone())?
                .read_one(last)
                .await?
                .0
                .length
        }
    };
    crash_points::reached(CrashPoint::LedgerRecovered).await;
    tracing::info!(ledger = %id, last_entry = last_entry.map(|entry| entry.0), "recovered a ledger");
    let stored = if attempt.segments.is_empty() {
        current
    } else {
        close(client, id, current, LedgerState::Closed { last_entry, length }, &attempt.segments).await?
    };
    Ok(LedgerEnd::new(client.clone(), id, stored, last_entry, length, attempt.newest))
}

/// Closes a ledger that is in recovery, and adds the ensembles that the recovery wrote to. Returns the final metadata,
/// which may be that of a concurrent recovery.
pub(crate) async fn close(
    client: &Client,
    id: LedgerId,
    current: VersionedMetadata,
    state: LedgerState,
    segments: &BTreeMap<EntryId, Vec<BookieId>>,
) -> Result<VersionedMetadata, LedgerError> {
    let (start, ensemble) = current.metadata.last_segment();
    let close = |record: &LedgerMetadata| {
        // In restore mode, a bookie may have added segments for entries that this attempt could not see.
        if record.state == LedgerState::InRecovery && record.last_segment().0 != start {
            let reason = format!("further entries of ledger {id} were found during its recovery; retry");
            return Err(MetadataError::Unavailable(reason).into());
        }
        let damaged = |error: record::OwnershipError| LedgerError::DamagedMetadata {
            ledger: id,
            reason: error.to_string(),
        };
        record::close_recovered(record, state, segments).map_err(damaged)
    };
    let before = ensemble.to_vec();
    let closed = metadata::update(client.metadata_store(), id, current, close).await?;
    let suspects =
        BTreeSet::from_iter(segments.values().flatten().filter(|bookie| !before.contains(bookie)).cloned());
    if !suspects.is_empty() {
        have_checked(client, id, &suspects).await;
    }
    Ok(closed)
}

/// Asks re-replication to check that the suspects have their entries. A recovery ends with an ack quorum, so a
/// replacement may have stored nothing, although the metadata no longer shows that a replica was lost.
async fn have_checked(client: &Client, id: LedgerId, suspects: &BTreeSet<BookieId>) {
    let queue = Queue::new(client.metadata_store().clone());
    if let Err(error) = queue.mark(id, suspects, true, client.env().clock.unix_ms()).await {
        tracing::warn!(
            ledger = %id,
            %error,
            "could not ask for a check of a recovered ledger's bookies; the next integrity check covers them"
        );
    }
}

/// The state of one recovery attempt, including its own ensemble. Recovery replaces failed bookies as a
/// writer does, but only in memory until the ledger is closed.
struct RecoveryAttempt<'a> {
    client: &'a Client,
    id: LedgerId,
    constraints: Constraints,
    sending: EnsembleSender,
    /// The ensemble changes to store when the ledger is closed, keyed by first entry. No key is below the
    /// start of the last stored segment.
    segments: BTreeMap<EntryId, Vec<BookieId>>,
    /// The bookies that this attempt has replaced. None is chosen again, or two bookies that are down but still
    /// registered would replace each other forever.
    replaced: Vec<BookieId>,
    /// The highest entry that a bookie has returned. It is not read again.
    newest: Option<FoundEntry>,
}

impl<'a> RecoveryAttempt<'a> {
    fn new(client: &'a Client, id: LedgerId, record: &LedgerMetadata) -> Self {
        let sending = EnsembleSender::new(client.pool().clone(), id, record, Flags::RECOVERY_WRITE);
        Self {
            client,
            id,
            constraints: Constraints::from_metadata(record),
            sending,
            segments: BTreeMap::new(),
            replaced: Vec::new(),
            newest: None,
        }
    }

    /// Finds the ledger's last entry, and makes every entry that may have been acknowledged durable on an ack
    /// quorum.
    async fn run(&mut self, record: &LedgerMetadata) -> Result<Recovered, LedgerError> {
        let last_segment = LastSegment::fencing(self.client, self.id, record)?;
        let (start, _) = record.last_segment();
        let mut machine = RecoveryMachine::new(quorum_of(self.id, record)?, start, WINDOW_ENTRIES);
        machine.expect_end(start);
        let mut answers = FuturesUnordered::new();
        let mut asked = BTreeMap::<Option<EntryId>, usize>::new();
        let clock = &self.client.env().clock;
        let mut absences = Vec::<(_, _, Duration)>::new();
        let mut absences_due = None;
        loop {
            // The in-flight bytes must be counted before the entries are sent, or the bookies would appear to
            // lag.
            machine.tell_writer(|writer| self.sending.count(writer));
            while let Some(action) = machine.poll_action() {
                match action {
                    Action::Ask { slot, entry } => {
                        *asked.entry(entry).or_default() += 1;
                        let last_segment = &last_segment;
                        let known = self.newest.clone().filter(|newest| Some(newest.id) == entry);
                        answers.push(async move {
                            let answer = match known {
                                Some(known) => Ok(Answer::Entry(known)),
                                None => last_segment.read_from(slot, entry).await,
                            };
                            (slot, entry, answer)
                        });
                    }
                    Action::Send { slot, entry } => {
                        assert!(
                            machine.is_fenced(),
                            "recovery must fence the old writer before it rewrites entries"
                        );
                        self.sending.send(slot, entry);
                    }
                    Action::Replace { first_entry, failed, required } => {
                        let changed = self.replace(record, first_entry, failed, required).await;
                        machine.tell_writer(|writer| match changed {
                            Some(changed) => writer.on_ensemble_changed(changed),
                            None => writer.on_no_replacement(),
                        });
                    }
                }
            }
            if let Some(outcome) = machine.outcome() {
                return outcome.map_err(|failure| self.error_of(failure, &last_segment, start));
            }
            let now = clock.now();
            if let Some(at) =
                absences.iter().position(|(_, entry, due)| *due <= now || !asked.contains_key(entry))
            {
                let (slot, entry, _) = absences.remove(at);
                machine.on_answer(slot, entry, Answer::Absent);
                continue;
            }
            if let Some((_, _, due)) = absences.first() {
                absences_due.get_or_insert_with(|| clock.sleep(*due - now));
            }
            let (slot, entry, answer) = tokio::select! {
                biased;
                Some(answered) = answers.next() => answered,
                () = self.sending.outcomes() => {
                    machine.tell_writer(|writer| self.sending.apply_outcomes(writer));
                    continue;
                }
                Some(()) = OptionFuture::from(absences_due.as_mut()) => {
                    absences_due = None;
                    continue;
                }
            };
            if let Some(left) = asked.remove(&entry).filter(|count| *count > 1) {
                asked.insert(entry, left - 1);
            }
            let answer = answer?;
            if let Answer::Entry(found) = &answer {
                if entry.is_none() {
                    machine.expect_end(found.id.next());
                }
                if self.newest.as_ref().is_none_or(|newest| newest.id < found.id) {
                    self.newest = Some(found.clone());
                }
            }
            match answer {
                Answer::Absent if entry.is_some() => {
                    absences.push((slot, entry, clock.now() + ABSENCE_DELAY))
                }
                answer => machine.on_answer(slot, entry, answer),
            }
        }
    }

    /// Replaces the failed bookies in the recovery's in-memory ensemble. Returns the slots that changed, or
    /// `None` if no replacement is available.
    async fn replace(
        &mut self,
        record: &LedgerMetadata,
        first_entry: EntryId,
        failed: Slots,
        required: bool,
    ) -> Option<Slots> {
        let trust = if required { Trust::First } else { Trust::Only };
        let before = self.sending.ensemble();
        let mut ineligible = self.replaced.clone();
        let (ensemble, changed) = loop {
            let (ensemble, changed) =
                placement::replace(self.client, &self.constraints, &before, failed, &ineligible, trust);
            let refused = ineligible.len();
            for bookie in changed.iter().map(|slot| &ensemble[slot]) {
                // The bookie may already hold entries of this ledger from an earlier recovery attempt, which
                // is allowed.
                if !reused_ids::can_receive_replicas(self.client, self.id, record, bookie).await {
                    ineligible.push(bookie.clone());
                }
            }
            if ineligible.len() == refused {
                break (ensemble, changed);
            }
        };
        if changed.is_empty() {
            return None;
        }
        let previous_start =
            self.segments.last_key_value().map_or(record.last_segment().0, |(start, _)| *start);
        assert!(first_entry >= previous_start, "a new segment must not start before the previous one");
        self.replaced.extend(changed.iter().map(|slot| before[slot].clone()));
        self.sending.replace(changed, &ensemble);
        self.segments.insert(first_entry, ensemble);
        Some(changed)
    }

    fn error_of(
        &self,
        failure: RecoveryFailure,
        last_segment: &LastSegment<'_>,
        start: EntryId,
    ) -> LedgerError {
        match failure {
            RecoveryFailure::NotFenced => {
                last_segment.undecided(start, "could not fence enough bookies to find the last entry")
            }
            RecoveryFailure::Unknown(entry) => {
                last_segment.undecided(entry, &format!("could not determine whether entry {entry} exists"))
            }
            RecoveryFailure::NotCopied(WriterFailure::Unauthorized) => LedgerError::Unauthorized(self.id),
            // A bookie accepts recovery writes even when the ledger is fenced, so this response means that
            // the ledger was deleted.
            RecoveryFailure::NotCopied(WriterFailure::Fenced) => LedgerError::NoSuchLedger(self.id),
            RecoveryFailure::NotCopied(WriterFailure::OutOfReach) => LedgerError::NotEnoughBookies {
                ledger: self.id,
                reason: "a recovered entry could not be written to an ack quorum".to_owned(),
            },
        }
    }
}
