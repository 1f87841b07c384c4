//! Finds chunked messages that were left incomplete when the topic was terminated.
//!
//! No client ever acknowledges their chunks, so without this no subscription would reach the end of the
//! topic. Their producers never got a receipt for these messages.

use magnetar_proto_base::ids::Position;

use super::error::TopicError;
use super::reading::LogSnapshot;

/// Maximum number of entries to examine, counted back from the end of the topic. At the usual chunk size this
/// covers gigabytes.
const CHUNKS_MAX: usize = 1_000;

/// Returns the position from which a terminated log has only chunks of incomplete messages.
pub(super) async fn find_cut_off(log: &LogSnapshot, topic: &str) -> Option<Position> {
    first_cut_off(log).await.unwrap_or_else(|error| {
        tracing::warn!(
            topic,
            %error,
            "could not read the last entries of a terminated topic; if a subscription does not reach \
             the end of the topic, unload the topic to retry"
        );
        None
    })
}

async fn first_cut_off(log: &LogSnapshot) -> Result<Option<Position>, TopicError> {
    let finder = log.finder();
    let list = &log.list;
    let last = list.last_confirmed().filter(|last| list.holds(*last));
    let mut first = None;
    for position in std::iter::successors(last, |position| list.previous(*position)).take(CHUNKS_MAX) {
        let Some(entry) = finder.read_at_or_after(position).await? else { break };
        if entry.summary.marker_type.is_some() {
            continue;
        }
        if entry.summary.chunk.as_ref().is_none_or(|chunk| chunk.id + 1 >= chunk.total) {
            break;
        }
        first = Some(position);
    }
    Ok(first)
}
