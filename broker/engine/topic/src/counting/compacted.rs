//! Counts the messages of a backlog that only the compacted ledger still has. Its entries have no running count, so they are read.

use bytes::Bytes;
use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::stamp::Count;

use super::{COUNT_TIMEOUT, Counter, MessageCount, READ_BYTES, READ_ENTRIES};
use crate::compaction::{Compacted, surviving_messages};
use crate::delivery::after;

/// Number of reads after which the rest of a compacted ledger is reported as unknown.
const READS_MAX: usize = 16;

impl Counter {
    /// Counts the unacknowledged messages of the compacted ledger before the position `until`.
    pub(crate) async fn count_compacted(
        &self,
        compacted: &Compacted,
        cursor: &Cursor,
        until: Position,
    ) -> MessageCount {
        let mut messages = 0;
        let reading = async {
            let mut from = cursor.mark_delete().next_position();
            for _ in 0..READS_MAX {
                let read = compacted.read(from, READ_ENTRIES as usize, READ_BYTES).await.ok()?;
                let Some((last, _)) = read.last() else { return Some(()) };
                from = after(*last);
                for (position, stored) in read {
                    if position < until && !cursor.is_acked(position) {
                        messages += unacknowledged(position, stored, cursor);
                    }
                }
                if from >= until {
                    return Some(());
                }
            }
            None
        };
        let finished = tokio::select! {
            biased;
            finished = reading => finished,
            () = self.clock.sleep(COUNT_TIMEOUT) => None,
        };
        MessageCount { messages, is_incomplete: finished.is_none() }
    }
}

fn unacknowledged(position: Position, stored: Bytes, cursor: &Cursor) -> u64 {
    let entry = parse(position, stored);
    let left = match (surviving_messages(&entry.bytes), cursor.ack_set_of(position)) {
        (Some(surviving), Some(unacked)) => {
            Vec::from_iter(surviving.iter().zip(unacked).map(|(one, other)| one & other))
        }
        (Some(left), None) | (None, Some(left)) => left,
        (None, None) => return Count::of(&entry.summary).messages,
    };
    left.iter().map(|word| u64::from(word.count_ones())).sum()
}
