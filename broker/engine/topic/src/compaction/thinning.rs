//! Filters one entry during a compaction's second pass. The work has no side effects, and runs on the
//! converter's threads.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::conversion;
use magnetar_broker_message::entry::parse;
use magnetar_broker_message::expansion::Expansion;

use super::content::parse_content;
use super::entry::{self, CompactedEntry};
use super::newest::{KeyTable, RetainedPart};

#[derive(Clone)]
pub(super) struct EntryCompactor {
    pub(super) newest: Arc<KeyTable>,
    /// Whether the job needs [`CompactorOutput::has_tombstone`], because tombstones are retained for a time.
    pub(super) needs_tombstones: bool,
    /// Whether the job needs [`CompactorOutput::time_max_ms`], because the topic is indexed.
    pub(super) needs_times: bool,
}

/// The part of an entry that survives compaction.
#[derive(Default)]
pub(super) struct CompactorOutput {
    /// The surviving bytes, or `None` if the whole entry is removed.
    pub(super) bytes: Option<Bytes>,
    /// The number of removed messages.
    pub(super) removed: u64,
    pub(super) has_tombstone: bool,
    /// The latest timestamp of the surviving records, or 0.
    pub(super) time_max_ms: i64,
}

impl EntryCompactor {
    pub(super) fn apply(&self, stored: &CompactedEntry, expansion: &mut Expansion) -> CompactorOutput {
        let content = parse_content(&stored.bytes, expansion);
        if expansion.needs_retry() {
            return CompactorOutput::default();
        }
        let had_tombstone = self.needs_tombstones && content.has_tombstone();
        let (kept, removed) = self.newest.keep(stored.position, content);
        let bytes = match kept {
            RetainedPart::Nothing => return CompactorOutput { removed, ..CompactorOutput::default() },
            RetainedPart::Whole => stored.bytes.clone(),
            RetainedPart::Part(part) => [entry::stamp_of(&stored.bytes), &part].concat().into(),
        };
        // These steps decompress about as much as the first one did. They use their own limit, so that their
        // results do not depend on how much the first step used.
        let has_tombstone = had_tombstone && parse_content(&bytes, &mut Expansion::largest()).has_tombstone();
        let mut time_max_ms = 0;
        if self.needs_times {
            let times =
                conversion::timestamps(&parse(stored.position, bytes.clone()), &mut Expansion::largest());
            time_max_ms = times.into_iter().map(|(_, time)| time).fold(0, i64::max);
        }
        CompactorOutput { bytes: Some(bytes), removed, has_tombstone, time_max_ms }
    }
}
