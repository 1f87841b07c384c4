//! Holds a topic's compaction state.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::Capture;
use magnetar_proto_base::ids::LedgerId;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::sync::oneshot;

use super::compacted::Compacted;
use crate::stats::CompactionStats;
use crate::subscription::Durability;

/// Name of the compaction cursor, the same as in Pulsar (`Compactor.COMPACTION_SUBSCRIPTION`).
pub const CURSOR: &str = "__compaction";

/// The cursor property that holds the id of the compacted ledger, which replaces the log up to the cursor's
/// position. Pulsar uses the same name.
const COMPACTED: &str = "CompactedTopicLedger";

/// Prefix of the cursor properties that list leftover ledgers; the ledger id follows it. A leftover is an
/// unfinished or replaced compacted ledger, which the topic's next owner deletes. Pulsar ignores these
/// properties.
const LEFTOVER: &str = "magnetar.LeftoverLedger.";

/// The status of a topic's compaction, in the format of Pulsar's `LongRunningProcessStatus`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CompactionStatus {
    pub status: CompactionState,
    /// The error of the last compaction, or an empty string if it did not fail.
    pub last_error: String,
}

/// The state of a compaction. Variants are ordered by importance, so that the maximum summarises several
/// partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CompactionState {
    /// No compaction has run since the topic was loaded.
    NotRun,
    Success,
    Error,
    Running,
}

impl Default for CompactionStatus {
    fn default() -> Self {
        CompactionStatus { status: CompactionState::NotRun, last_error: String::new() }
    }
}

impl CompactionStatus {
    pub(super) fn succeeded() -> Self {
        CompactionStatus { status: CompactionState::Success, ..Default::default() }
    }
}

/// A topic's compaction state. It exists from the first compaction on, or while a policy requires compaction.
pub(crate) struct Compaction {
    /// The compaction cursor. Entries after its mark-delete position must not be trimmed.
    pub(super) cursor: Cursor,
    pub(super) durability: Durability,
    /// The compacted ledger that readers use. The durable cursor refers to it.
    pub(super) compacted: Option<Compacted>,
    /// Obsolete compacted ledgers, and the one that is being written. There are at most three.
    pub(super) leftovers: Vec<LedgerId>,
    pub(super) running: Option<RunningJob>,
    pub(super) next_serial: u64,
    pub(super) last: CompactionStatus,
    pub(super) counts: CompactionStats,
}

pub(super) struct RunningJob {
    /// The job's serial number. Events with another number come from an earlier job and are ignored.
    pub(super) serial: u64,
    /// Flag that cancels the job. A cancelled job deletes the ledger that it has written.
    pub(super) stop: Arc<AtomicBool>,
    pub(super) stage: Stage,
}

/// The stage of a running compaction. `version` is the cursor version that must be durable before the next
/// stage starts.
pub(super) enum Stage {
    Reading,
    Recording { version: u64, go: oneshot::Sender<()> },
    Writing,
    Publishing { version: u64, next: Compacted },
}

impl Compaction {
    pub(super) fn new(cursor: Cursor, durability: Durability) -> Self {
        Compaction {
            cursor,
            durability,
            compacted: None,
            leftovers: Vec::new(),
            running: None,
            next_serial: 0,
            last: CompactionStatus::default(),
            counts: CompactionStats::default(),
        }
    }

    /// Adds the cursor and the compacted ledger to a backup. The ids of leftovers would mean other ledgers after a restore.
    pub(crate) fn capture(&self, capture: &mut Capture) {
        let mut snapshot = self.cursor.snapshot();
        snapshot.properties.retain(|(key, _)| !key.starts_with(LEFTOVER));
        capture.add_cursor(CURSOR, &snapshot, Default::default(), Some(COMPACTED));
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn status(&self) -> CompactionStatus {
        match &self.running {
            Some(_) => CompactionStatus { status: CompactionState::Running, ..self.last.clone() },
            None => self.last.clone(),
        }
    }

    /// Returns the compacted ledger and the leftover ledgers that the cursor's properties list.
    pub(super) fn named(cursor: &Cursor) -> (Option<LedgerId>, Vec<LedgerId>) {
        let ids = |wanted: fn(&str) -> bool| {
            let named = cursor.properties().iter().filter(move |(key, _)| wanted(key));
            named.filter_map(|(_, id)| LedgerId::from_wire(*id))
        };
        (ids(|key| key == COMPACTED).next(), ids(|key| key.starts_with(LEFTOVER)).collect())
    }

    /// Writes the compacted ledger and the leftovers into the cursor's properties. Returns the cursor version
    /// that contains the change.
    pub(super) fn name(&mut self, compacted: Option<Compacted>, now: std::time::Duration) -> u64 {
        let leftovers = self.leftovers.iter().map(|id| (format!("{LEFTOVER}{id}"), id.to_wire()));
        let summary = compacted.iter().flat_map(|compacted| compacted.summary().properties());
        let named = compacted.iter().map(|compacted| (COMPACTED.to_owned(), compacted.ledger().to_wire()));
        self.cursor.set_properties(named.chain(summary).chain(leftovers).collect());
        self.durability.changed_now(now)
    }

    pub(super) fn at(&mut self, stage: Stage) {
        if let Some(running) = &mut self.running {
            running.stage = stage;
        }
    }
}
