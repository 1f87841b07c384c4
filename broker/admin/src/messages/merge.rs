//! Merges the pages of several partitions by publish time, preserving the stored order within each partition.
//! This module does no I/O.

use std::collections::{BTreeSet, VecDeque};

use magnetar_broker_topic::timestamp::iso8601;

use crate::browse::{Id, Message, Page, Progress};

/// Maximum total size of the messages that are buffered for merging. Messages over the limit are dropped and
/// read again later.
const WAITING_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Merge {
    sources: Vec<Source>,
    /// The unfinished sources, ordered by the earliest publish time that each can still produce. Sources that
    /// have not been read yet (`None`) come first.
    turns: BTreeSet<(Option<String>, usize)>,
    searched: u64,
}

#[derive(Default)]
struct Source {
    waiting: VecDeque<Message>,
    /// The position of the next page, or `None` before the first page is read.
    next: Option<Id>,
    /// The end of the partition at the time of its first page. The search stops there even if producers keep
    /// publishing.
    end: Option<Id>,
    reached: String,
    entries_left: u64,
}

pub(super) enum Step {
    Emit(Message),
    /// A request to read a page of `source`. The caller passes the result to [`Merge::on_page`].
    Read {
        source: usize,
        from: Option<Id>,
    },
    End,
}

impl Merge {
    /// Starts the merge, or continues it past the ends that were reached. The number of sources may have
    /// grown.
    pub(super) fn begin(&mut self, sources: usize) {
        self.sources.resize_with(sources, Source::default);
        for source in &mut self.sources {
            source.end = None;
        }
        self.turns = (0..sources).map(|source| (None, source)).collect();
    }

    /// Returns whether every source has been read at least once, so that a resume position exists for each.
    pub(super) fn has_begun(&self) -> bool {
        self.turns.first().is_none_or(|(time, _)| time.is_some())
    }

    /// Returns the number of bytes that may be buffered for one source.
    pub(super) fn share(&self) -> usize {
        WAITING_BYTES_MAX / self.sources.len()
    }

    pub(super) fn step(&mut self) -> Step {
        let Some((_, source)) = self.turns.pop_first() else { return Step::End };
        let Some(message) = self.sources[source].waiting.pop_front() else {
            return Step::Read { source, from: self.sources[source].next };
        };
        self.queue(source);
        Step::Emit(message)
    }

    pub(super) fn on_page(&mut self, at: usize, mut page: Page) {
        let share = self.share();
        let mut reached = iso8601(page.reached_ms);
        // A message that exceeds the source's share is kept only if it is the next one to be emitted.
        let is_next = page.messages.first().is_some_and(|first| {
            self.turns.first().is_none_or(|(time, _)| Some(&first.time) <= time.as_ref())
        });
        let mut bytes = 0;
        let kept = page
            .messages
            .iter()
            .take_while(|message| {
                bytes += message.cost();
                bytes <= share
            })
            .count()
            .max(is_next.into());
        self.searched += page.searched.saturating_sub((page.messages.len() - kept) as u64);
        if let Some(dropped) = page.messages.drain(kept..).next() {
            page.next = dropped.id;
            reached = dropped.time;
            page.entries_left += 1;
        }
        page.messages.shrink_to_fit();
        let end = self.sources[at].end.unwrap_or(page.end);
        let entries_left = if page.next < end { page.entries_left } else { 0 };
        self.sources[at] = Source {
            waiting: page.messages.into(),
            next: Some(page.next),
            end: Some(end),
            reached,
            entries_left,
        };
        self.queue(at);
    }

    fn queue(&mut self, at: usize) {
        let Source { waiting, reached, entries_left, .. } = &self.sources[at];
        let time = waiting.front().map(|first| &first.time).or((*entries_left > 0).then_some(reached));
        self.turns.extend(time.map(|time| (Some(time.clone()), at)));
    }

    pub(super) fn progress(&self) -> Progress {
        let entries_left =
            self.sources.iter().map(|source| source.entries_left + source.waiting.len() as u64).sum();
        Progress { searched: self.searched, entries_left, next: Vec::new() }
    }

    /// Returns the id of the first message not yet emitted from each source.
    pub(super) fn resume_positions(&self) -> Vec<Id> {
        self.sources
            .iter()
            .filter_map(|source| source.waiting.front().map(|first| first.id).or(source.next))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_message::schemas::Format;
    use proptest::collection::vec;

    use super::*;

    fn id(source: usize, entry: usize) -> Id {
        format!("1:{entry}:{source}").parse().unwrap()
    }

    /// Builds a page of up to three messages starting at `from`. Every fifth message exceeds a source's
    /// buffer share.
    fn page(source: usize, times: &[u64], from: usize) -> Page {
        let to = times.len().min(from + 3);
        let message = |entry: usize| Message {
            id: id(source, entry),
            offset: None,
            time: iso8601(times[entry]),
            key: None,
            key_hex: None,
            properties: Default::default(),
            producer: String::new(),
            size: 0,
            format: Format::Text,
            payload: "x".repeat(if times[entry].is_multiple_of(5) { WAITING_BYTES_MAX / 2 } else { 1 }),
            note: None,
        };
        Page {
            messages: (from..to).map(message).collect(),
            next: id(source, to),
            reached_ms: times[..to].last().copied().unwrap_or(0),
            searched: (to - from) as u64,
            entries_left: (times.len() - to) as u64,
            end: id(source, times.len()),
        }
    }

    proptest::proptest! {
        #[test]
        fn every_message_comes_once_and_in_the_order_of_time(mut times in vec(vec(0..20_u64, 0..8), 1..5)) {
            for times in &mut times {
                times.sort_unstable();
            }
            let mut merge = Merge::default();
            let mut given = Vec::new();
            merge.begin(times.len());
            for _ in 0..200 {
                match merge.step() {
                    Step::Emit(message) => given.push(message.time),
                    Step::Read { source, from } => {
                        let from = from.map_or(0, |from| from.position.entry_id.0 as usize);
                        merge.on_page(source, page(source, &times[source], from));
                    }
                    Step::End => break,
                }
            }
            let mut all: Vec<_> = times.concat().into_iter().map(iso8601).collect();
            all.sort();
            assert_eq!((merge.progress().searched, given), (all.len() as u64, all));
        }
    }
}
