//! Rebuilds the state of the idempotent producers from the snapshots and batches in a topic's log.

use std::ops::Range;

use magnetar_broker_log::managed_ledger::{Indexes, ManagedLedger};
use magnetar_broker_message::Format;
use magnetar_broker_message::entry::parse;
use magnetar_proto_kafka_batch::batch::Header;
use magnetar_proto_pulsar::stamp::Stamp;
use prost::Message;

use super::idempotence::Producers;
use super::ledger_view::{LedgerView, READ_BYTES, READ_ENTRIES};
use crate::delivery::after;
use crate::error::TopicError;

/// A range of indexes, and those of its ledgers that have not been deleted.
pub(super) struct Span {
    range: Range<u64>,
    ledgers: Vec<(LedgerView, Indexes)>,
}

impl Span {
    pub(super) fn of(ml: &ManagedLedger, range: Range<u64>) -> Self {
        let mut ledgers = Vec::new();
        for (id, info) in ml.ledgers().iter() {
            if let Some(indexes) = info.indexes
                && indexes.first.max(range.start) < indexes.end.min(range.end)
                && let Some(view) = LedgerView::of(ml, id)
            {
                ledgers.push((view, indexes));
            }
        }
        Span { range, ledgers }
    }
}

/// The producers that have been found so far, and how much of the log was read for them.
#[derive(Default)]
pub(super) struct Replay {
    pub(super) producers: Producers,
    pub(super) entries: usize,
    pub(super) bytes: usize,
    has_gap: bool,
}

impl Replay {
    /// Records that entries before the next one cannot be replayed.
    pub(super) fn note_gap(&mut self) {
        self.has_gap = true;
        self.producers.note_gap();
    }

    pub(super) async fn read(&mut self, span: Span) -> Result<(), TopicError> {
        let mut next = span.range.start;
        for (view, indexes) in span.ledgers {
            if next < indexes.first {
                self.note_gap();
            }
            self.read_ledger(view, indexes, &span.range).await?;
            next = indexes.end;
        }
        if next < span.range.end {
            self.note_gap();
        }
        Ok(())
    }

    async fn read_ledger(
        &mut self,
        view: LedgerView,
        indexes: Indexes,
        range: &Range<u64>,
    ) -> Result<(), TopicError> {
        let mut at = if indexes.first < range.start {
            view.find(range.start, indexes, None).await?.position
        } else {
            view.position(0)
        };
        while at <= view.last() {
            for (position, stored) in view.read_stored(at, READ_ENTRIES, READ_BYTES).await? {
                let entry = parse(position, stored.clone());
                if indexes.is_stamped && entry.index >= range.end {
                    return Ok(());
                }
                at = after(position);
                self.entries += 1;
                self.bytes += stored.len();
                if let Some(stamp) = Stamp::of(&stored).filter(|stamp| stamp.since_snapshot == Some(0)) {
                    let damaged = |error| {
                        TopicError::Persistence(format!(
                            "could not decode the snapshot of idempotent producers at {position}: {error}"
                        ))
                    };
                    self.producers = Producers::decode(stamp.snapshot).map_err(damaged)?;
                }
                if let (Format::Kafka, Ok(header)) = (entry.format, Header::read(&entry.bytes)) {
                    if self.has_gap {
                        self.producers.note_after_gap(&header, entry.index, entry.stored_ms);
                    } else {
                        self.producers.note(&header, entry.index, entry.stored_ms);
                    }
                }
            }
        }
        Ok(())
    }
}
