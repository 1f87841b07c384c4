//! Messages in chunks that the end of a topic has cut off. No client ever acknowledges their chunks, so no subscription would
//! reach the end. Their producers have had no receipt for them.

use magnetar_proto::ids::Position;

use super::base::Base;
use super::delivery::Finder;
use super::error::TopicError;

/// So many entries are looked at, from the end: gigabytes at the usual size of a chunk.
const CHUNKS_MAX: usize = 1_000;

impl Base {
    /// Sets [`Base::cut_off`], if the topic is terminated.
    pub(super) async fn find_cut_off(&mut self) {
        if !self.terminated {
            return;
        }
        match first_cut_off(self).await {
            Ok(first) => self.cut_off = first,
            Err(error) => tracing::warn!(
                topic = &*self.name,
                %error,
                "cannot read the end of a terminated topic; if a subscription does not reach it, unload the topic"
            ),
        }
    }
}

async fn first_cut_off(base: &mut Base) -> Result<Option<Position>, TopicError> {
    let (finder, list) = (Finder::of(base)?, base.log.ledgers());
    let last = list.last_confirmed().filter(|last| list.holds(*last));
    let mut first = None;
    for position in std::iter::successors(last, |position| list.previous(*position)).take(CHUNKS_MAX) {
        let Some(entry) = finder.read_at_or_after(position).await? else { break };
        if entry.summary.chunk.as_ref().is_none_or(|chunk| chunk.id + 1 >= chunk.total) {
            break;
        }
        first = Some(position);
    }
    Ok(first)
}
