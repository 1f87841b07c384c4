//! A topic as a line of entries, from the oldest that is stored to the newest, with each subscription's place on it.

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_proto::ids::Position;
use serde::{Deserialize, Serialize};

use super::error::TopicError;
use super::handle::Handle;
use super::timestamp::iso8601;

const LANES_MAX: usize = 50;
const RANGES_MAX: usize = 200;

/// `GET …/timeline`. Places are counts of entries from the oldest.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    pub entries: u64,
    /// When the oldest, the middle and the newest entry were published; none without entries.
    pub times: Vec<String>,
    /// For how long, and up to which size, acknowledged entries stay. `None`: without a limit.
    pub retention_seconds: Option<u64>,
    pub retention_bytes: Option<u64>,
    /// Of the subscriptions with the largest backlogs.
    pub lanes: Vec<Lane>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Lane {
    pub subscription: String,
    /// Everything before it is acknowledged.
    pub cursor: u64,
    /// Everything before it was delivered, or is held back.
    pub read: u64,
    /// The first of the acknowledged ranges behind the cursor, each without its end.
    pub acknowledged: Vec<(u64, u64)>,
    /// One before each such range.
    pub holes: u64,
    pub delayed: u64,
    pub next_due: String,
}

impl Lane {
    pub(super) fn of(cursor: &Cursor, read_position: Position, list: &LedgerList) -> Lane {
        let entries = list.count_after(list.earliest());
        let place = |mark| entries.saturating_sub(list.count_after(mark));
        let (ranges, holes) = cursor.ranges(RANGES_MAX);
        let acknowledged = ranges.iter().map(|range| {
            let end = place(MarkDelete::after(Position::new(range.ledger_id, range.last)));
            (end.saturating_sub(range.last.0 - range.first.0 + 1), end)
        });
        Lane {
            cursor: place(cursor.mark_delete()),
            read: place(list.mark_before(read_position)),
            acknowledged: acknowledged.collect(),
            holes,
            ..Lane::default()
        }
    }
}

impl Handle {
    /// Reads three entries, beside the topic's task.
    #[magnetar_common::boxed]
    pub async fn timeline(&self) -> Result<Timeline, TopicError> {
        let looked = self.look(|topic| {
            let lanes = topic.subscriptions.lanes(topic.base.log.ledgers(), LANES_MAX);
            Ok((topic.subscriptions.history(None, &topic.base)?, lanes, topic.base.policies.retention))
        });
        let (history, lanes, retention) = looked.await?;
        let list = history.ledgers();
        let (entries, mut times) = (list.count_after(list.earliest()), Vec::new());
        for position in
            [0, entries / 2, entries.saturating_sub(1)].map(|place| list.nth(place)).into_iter().flatten()
        {
            times.push(iso8601(history.entry(position).await?.map_or(0, |entry| entry.summary.publish_time)));
        }
        let retention_seconds = retention.time.map(|time| time.as_secs());
        Ok(Timeline { entries, times, retention_seconds, retention_bytes: retention.size_bytes, lanes })
    }
}
