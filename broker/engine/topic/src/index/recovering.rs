//! Recovers the idempotent producers of an indexed topic after a load, from the newest snapshot and the batches after it.

use magnetar_broker_log::managed_ledger::{Indexes, RESTORED_END_PROPERTY};

use super::ledger_view::LedgerView;
use super::replay::{Replay, Span};
use super::saved::{self, Saved};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::operation::Operation;
use crate::state::TopicState;

/// The stored state from which a recovery starts.
struct Sources {
    /// The first index that is read from the log.
    first: u64,
    end: u64,
    saved: Saved,
    last_ledger: Option<(LedgerView, Indexes)>,
}

impl TopicState {
    /// Returns whether the producers have not been recovered yet. Nothing is appended until they are.
    pub(crate) fn lacks_producers(&self) -> bool {
        self.index.as_ref().is_some_and(|index| !index.can_append())
    }

    fn sources_of_producers(&self) -> Option<Sources> {
        let end = self.index.as_ref().filter(|_| self.lacks_producers())?.end;
        let ml = self.log.stored().ok()?;
        let first =
            ml.ledgers().iter().find_map(|(_, info)| info.indexes).map_or(end, |indexes| indexes.first);
        // Ignore an outdated saved state. A broker version that does not maintain it may have deleted batches
        // that followed it.
        let saved = saved::read(ml).filter(|saved| saved.at >= first).unwrap_or_default();
        // The saved state takes the place of the ledgers that only an object store has.
        let released_end = saved::released_end(ml).filter(|end| saved.at >= *end);
        let last_ledger = LedgerView::at(ml, u64::MAX)
            .filter(|(_, indexes)| released_end.is_none_or(|end| indexes.end > end));
        Some(Sources { first: released_end.unwrap_or(first), end, saved, last_ledger })
    }
}

impl Operation {
    /// Recovers the idempotent producers if that has not been done since the load.
    #[magnetar_common::boxed]
    pub(crate) async fn recover_producers(&self) -> Result<(), TopicError> {
        let Some(sources) = self.step(|topic| Ok(topic.state.sources_of_producers())).await? else {
            return Ok(());
        };
        let Sources { first, end, saved, last_ledger } = sources;
        let snapshot_at = newest_snapshot(last_ledger).await?;
        let from = snapshot_at.map_or(end, |at| at.max(first));
        let saved_at = saved.at;
        let spans = self.step(move |topic| {
            let ml = topic.state.log.stored()?;
            Ok((Span::of(ml, from..saved_at), Span::of(ml, from.max(saved_at)..end)))
        });
        let (before_saved, after_saved) = spans.await?;
        let mut replay = Replay::default();
        if !saved.is_whole {
            // The log may lack consumed ledgers, and the saved state lacks producers, so both are needed.
            if snapshot_at.is_some_and(|at| at < first) {
                replay.note_gap();
            }
            replay.read(before_saved).await?;
        }
        replay.producers.update_from(saved.producers);
        replay.read(after_saved).await?;
        self.step(move |Topic { state, publishing, .. }| {
            // A producer numbers its batches for each topic, so those of the original say nothing about a copy.
            let restored_end = state.log.stored()?.property(RESTORED_END_PROPERTY);
            if let Some(end) = restored_end.and_then(|text| text.strip_suffix(" copy")?.parse().ok()) {
                replay.producers.forget_before(end);
            }
            let index = state.index.as_mut().ok_or_else(TopicError::closed)?;
            assert_eq!(index.end, end, "no batch may be appended before its producer's state is known");
            index.snapshot_at = snapshot_at;
            index.since_snapshot = (replay.entries, replay.bytes);
            index.producers = Some(replay.producers);
            publishing.append_markers(state);
            state.due.trim = true;
            Ok(())
        })
        .await
    }
}

async fn newest_snapshot(last: Option<(LedgerView, Indexes)>) -> Result<Option<u64>, TopicError> {
    let Some((last, indexes)) = last else { return Ok(None) };
    let stamp = last.stamp(last.last()).await?.filter(|_| indexes.is_stamped);
    Ok(stamp.and_then(|(first, stamp)| first.checked_sub(stamp.since_snapshot?)))
}
