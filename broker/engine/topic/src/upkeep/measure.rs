//! Measures the exact size and age of backlogs by reading from ledgers.
//!
//! The last entry before a backlog gives the number of bytes that precede it, and the backlog's first entry
//! gives its publish time.

use magnetar_broker_log::managed_ledger::{LedgerList, MlReader};

use crate::delivery::Finder;
use crate::error::TopicError;
use crate::stats::TopicStats;
use crate::subscription::BacklogStart;

/// Replaces the estimated backlog sizes in `stats` with exact ones, and adds the backlog ages. Runs outside
/// the topic's task.
pub(crate) async fn measure(
    stats: &mut TopicStats,
    backlog_starts: &[BacklogStart],
    list: &LedgerList,
    reader: MlReader,
    now_ms: u64,
) -> Result<(), TopicError> {
    stats.backlog_size = 0;
    let finder = Finder::new(list, reader.clone());
    for BacklogStart { subscription, first, around: (bytes, before) } in backlog_starts {
        let Some(one) = stats.subscriptions.get_mut(&**subscription) else { continue };
        let before = match before {
            Some(position) => reader.length_at(*position).await,
            None => Ok(0),
        };
        let before = before.map_err(|error| TopicError::Persistence(error.to_string()))?;
        let bytes = bytes.saturating_sub(before);
        one.backlog_size = i64::try_from(bytes).unwrap_or(i64::MAX);
        stats.backlog_size = stats.backlog_size.max(bytes);
        let Some(entry) = finder.read_at_or_after(*first).await? else { continue };
        let published = entry.summary.publish_time;
        one.earliest_msg_publish_time_in_backlog = published;
        let oldest = &mut stats.earliest_msg_publish_time_in_backlogs;
        if *oldest == 0 || published < *oldest {
            *oldest = published;
            let age_seconds = now_ms.saturating_sub(published) / 1000;
            stats.oldest_backlog_message_age_seconds = i64::try_from(age_seconds).unwrap_or(i64::MAX);
            stats.oldest_backlog_message_subscription_name = subscription.to_string();
        }
    }
    Ok(())
}
