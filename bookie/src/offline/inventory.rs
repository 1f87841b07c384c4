//! Defines the results of an inspection as plain values that can be printed as a table or as JSON.

use std::path::PathBuf;

use serde::Serialize;

/// A summary of all files in a bookie's directories, collected without reading the entries in the logs.
#[derive(Clone, Debug, Serialize)]
pub struct Inventory {
    /// A directory that a running bookie has locked. If this is set, the files may have changed while they
    /// were read.
    pub in_use: Option<PathBuf>,
    pub instance: String,
    pub identities: Vec<IdentityState>,
    pub checkpoint: CheckpointState,
    pub segments: Vec<SegmentState>,
    pub logs: Vec<LogState>,
}

/// The identity file of one data directory.
#[derive(Clone, Debug, Serialize)]
pub struct IdentityState {
    pub file: PathBuf,
    pub bookie: Option<String>,
    pub instance: Option<String>,
    /// The reason why the identity file cannot be used, if any.
    pub problem: Option<String>,
}

/// A summary of the newest checkpoint.
#[derive(Clone, Debug, Serialize)]
pub struct CheckpointState {
    pub file: PathBuf,
    /// The reason why the other fields are empty: the checkpoint is absent or unreadable.
    pub problem: Option<String>,
    /// The sequence number of the last journal record that the checkpoint covers.
    pub sequence: u64,
    /// The id of the oldest journal segment that is still needed.
    pub floor: u64,
    pub next_log: u64,
    /// The checkpoint number, which increases with each checkpoint. All fields describe the copy with the
    /// highest number.
    pub number: u64,
    /// Whether acknowledged journal records were found missing. If so, the bookie stays read-only until an
    /// operator accepts the loss.
    pub incomplete: bool,
    pub logs: u64,
    pub ledgers: u64,
    pub ledgers_fenced: u64,
    /// Number of deleted ledgers that are kept as tombstones to reject adds.
    pub ledgers_deleted: u64,
}

/// The status of a file in the journal directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum SegmentUse {
    /// The segment is in use, and a restart replays it.
    Live,
    /// The checkpoint covers all records of the segment.
    Stale,
    /// The file is free and will be recycled as a new segment.
    Free,
    /// No record of the segment ever became durable.
    NeverBegun,
    Foreign,
    Newer,
    /// The checkpoint needs the segment, but its file does not exist.
    Missing,
    /// The file cannot be read.
    Failed,
}

/// The number of valid journal records of each type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Records {
    pub entries: u64,
    pub master_keys: u64,
    pub fences: u64,
    pub explicit_lacs: u64,
}

/// A summary of one file in the journal directory.
#[derive(Clone, Debug, Serialize)]
pub struct SegmentState {
    pub file: PathBuf,
    pub segment: u64,
    pub used: SegmentUse,
    /// Size of the file, in bytes.
    pub bytes: u64,
    /// Total size of the segment's valid records, in bytes.
    pub record_bytes: u64,
    pub first_sequence: Option<u64>,
    pub last_sequence: Option<u64>,
    pub records: Records,
    /// Number of records that the checkpoint does not cover, which a restart would replay.
    pub records_to_replay: u64,
    /// Number of places in the segment where records or the header are damaged or missing.
    pub damaged: u64,
    /// Whether the segment ends in a batch that never became durable.
    pub torn_tail: bool,
}

/// A summary of one entry log.
#[derive(Clone, Debug, Serialize)]
pub struct LogState {
    pub file: PathBuf,
    pub log: u64,
    /// The index of the log's directory among the ledger directories.
    pub dir: u32,
    pub bytes: u64,
    pub entries: u64,
    pub runs: u64,
    pub ledgers: u64,
    /// Number of ledgers in this log that are still live according to the checkpoint. The other ledgers have
    /// been deleted.
    pub ledgers_live: u64,
    /// Whether the checkpoint lists this log. The next start removes unlisted logs.
    pub named: bool,
    /// The reason why the log cannot be opened, if any.
    pub problem: Option<String>,
}

/// A run: consecutive entries of one ledger in one entry log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RunState {
    pub log: u64,
    pub ledger: u64,
    pub first_entry: u64,
    pub last_entry: u64,
    /// File offset of the run's first slot in the entry log.
    pub slots_at: u64,
}

/// The state and the entries that a bookie's files hold for one ledger.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LedgerState {
    pub ledger: u64,
    /// Whether the checkpoint or the journal has any record of the ledger.
    pub known: bool,
    pub fenced: bool,
    pub master_key: bool,
    pub last_add_confirmed: Option<u64>,
    pub explicit_lac: bool,
    /// The deletion time in Unix milliseconds, if the ledger is a tombstone. A tombstone is a deleted, fenced
    /// ledger that is kept only to reject adds.
    pub deleted_ms: Option<u64>,
    /// Number of distinct entries in the entry logs and the journal.
    pub entries: u64,
    pub last_entry: Option<u64>,
    /// The ledger's runs, ordered from the oldest entry log to the newest.
    pub runs: Vec<RunState>,
    /// The ids of the entries that are only in the journal, in ascending order.
    pub in_journal: Vec<u64>,
    /// Descriptions of the entry logs and journal ranges that could not be read. They may hold more of the
    /// ledger's entries.
    pub unreadable: Vec<String>,
}

/// The result of inspecting one file, by file type.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum FileState {
    Identity(IdentityState),
    Checkpoint(CheckpointState),
    Segment(SegmentState),
    Log { log: LogState, runs: Vec<RunState> },
}
