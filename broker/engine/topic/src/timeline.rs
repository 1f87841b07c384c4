//! Builds a topic's timeline: its stored entries from oldest to newest, with each subscription's position
//! among them.

use magnetar_broker_log::cursor::Cursor;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_proto_base::ids::Position;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::error::TopicError;
use super::handle::Handle;
use super::timestamp::iso8601;

const LANES_MAX: usize = 50;
const RANGES_MAX: usize = 200;

/// The response to `GET …/timeline`. Positions are entry counts from the oldest stored entry.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Timeline {
    pub entries: u64,
    /// Publish times of the oldest, the middle and the newest entry. Empty if the topic has no entries.
    pub times: Vec<String>,
    /// Retention time for acknowledged entries; `retention_bytes` is the size limit. `None` means unlimited.
    pub retention_seconds: Option<u64>,
    pub retention_bytes: Option<u64>,
    /// One lane for each of the subscriptions with the largest backlogs.
    pub lanes: Vec<Lane>,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Lane {
    pub subscription: String,
    /// The mark-delete position, as an entry count. All entries before it are acknowledged.
    pub cursor: u64,
    /// The read position, as an entry count. All entries before it were delivered or are held back.
    pub read: u64,
    /// The first few individually acknowledged ranges after the cursor. The end of each range is exclusive.
    #[schemars(with = "Vec<[u64; 2]>")]
    pub acknowledged: Vec<(u64, u64)>,
    /// Number of acknowledgement holes. One hole precedes each individually acknowledged range.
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
    /// Returns the topic's timeline. Reads three entries, outside the topic's task.
    #[magnetar_common::boxed]
    pub async fn timeline(&self) -> Result<Timeline, TopicError> {
        let snapshot = self.run_sync(|topic| {
            let lanes = topic.subscriptions.lanes(topic.state.log.ledgers(), LANES_MAX);
            Ok((topic.subscriptions.history(None, &topic.state)?, lanes, topic.state.policies.retention))
        });
        let (history, lanes, retention) = snapshot.await?;
        let list = history.ledgers();
        let entries = list.count_after(list.earliest());
        let mut times = Vec::new();
        for position in
            [0, entries / 2, entries.saturating_sub(1)].map(|place| list.nth(place)).into_iter().flatten()
        {
            times.push(iso8601(history.entry(position).await?.map_or(0, |entry| entry.summary.publish_time)));
        }
        let retention_seconds = retention.time.map(|time| time.as_secs());
        Ok(Timeline { entries, times, retention_seconds, retention_bytes: retention.size_bytes, lanes })
    }
}
