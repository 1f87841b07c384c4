//! Encodes runs of consecutive tail cache entries in a client's wire format, once for all subscriptions.
//!
//! Exclusive and Failover subscriptions send the same bytes to each of their consumers. Only the consumer id
//! differs, and most connections number their consumers from the same value. A run is therefore encoded for
//! the first subscription that reaches its entries, and reused for the others. Each further subscription
//! costs only a lookup and the kernel's copy.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use magnetar_broker_message::{Entry, Form, jms};
use magnetar_proto_base::ids::{EntryId, Position};

use super::tail_cache::{TailBudget, TailCache};
use crate::client::{Addressee, Encoded, TakesRuns};

/// Target size of a run, which is roughly one socket write. The last entry may exceed it.
pub(crate) const RUN_BYTES: usize = 128 * 1024;

/// Maximum size of an entry in a run. A larger one is delivered by itself, so that its client can split it.
const ENTRY_BYTES_MAX: usize = 1 << 20;

/// Upper bound for the command header that a client puts in front of each entry.
const HEADER_BYTES: usize = 64;

/// Maximum bytes of runs that a topic caches for slower subscriptions. A subscription that is further behind
/// encodes its own runs.
const KEPT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of distinct addressees whose runs are cached. Runs for other addressees are encoded on
/// demand.
const ADDRESSEES_MAX: usize = 8;

/// A subscription's request for a run that it is ready to send.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunRequest {
    pub from: Position,
    pub to: Addressee,
    /// Number of messages that may be sent. The last entry may exceed it.
    pub permits: u64,
    /// The TTL cutoff, in ms since 1970. An older entry may have expired and needs an individual check, so it
    /// ends the run.
    pub expired_before_ms: u64,
}

/// Encoded consecutive entries of one ledger. A run is never empty, and all its entries are messages for every subscription.
#[derive(Debug)]
pub(crate) struct Run {
    first: Position,
    encoded: Encoded,
    /// Cumulative message and byte counts up to and including each entry.
    sums: Vec<Sum>,
    /// Storage time of the oldest entry in the run, in ms since 1970.
    pub oldest_ms: u64,
}

/// A count of messages and of their stored bytes.
#[derive(Clone, Copy, Default, Debug)]
struct Sum {
    messages: u64,
    bytes: usize,
}

/// A slice of a run that is sent in one delivery.
pub(crate) struct RunSlice {
    pub encoded: Encoded,
    /// The range of entries to send, as indexes into `encoded`.
    pub entries: Range<usize>,
    pub messages: u64,
    /// Stored size of the entries, without protocol headers.
    pub bytes: usize,
    pub last: Position,
}

impl Run {
    /// Encodes a run from the requested entry up to the entry that reaches `messages_max` messages. Returns
    /// `None` if the first entry is not cached, is too old or is not for every subscription. An entry that needs the converter
    /// also ends the run, because a cached run would keep it charged to its tenant.
    fn make(
        wanted: &RunRequest,
        messages_max: u64,
        cache: &TailCache,
        client: &dyn TakesRuns,
    ) -> Option<Run> {
        let mut bytes_left = RUN_BYTES;
        let mut messages = 0;
        let entries = cache.run_from(wanted.from).map_while(|entry| {
            let is_plain = entry.summary.marker_type.is_none()
                && entry.time_ms() >= wanted.expired_before_ms
                && jms::addressee_of(entry).is_none();
            let is_small = entry.bytes.len() <= ENTRY_BYTES_MAX;
            let entry = (is_plain && is_small && bytes_left > 0 && messages < messages_max)
                .then(|| Form::Pulsar.inline(entry))??;
            bytes_left = bytes_left.saturating_sub(HEADER_BYTES + entry.bytes.len());
            messages += u64::from(entry.summary.num_messages);
            Some(entry)
        });
        let entries: Vec<_> = entries.collect();
        let entries: Vec<&Entry> = entries.iter().map(|entry| &**entry).collect();
        let oldest_ms = entries.iter().map(|entry| entry.time_ms()).min()?;
        let mut sum = Sum::default();
        let add = |entry: &&Entry| {
            sum.messages += u64::from(entry.summary.num_messages);
            sum.bytes += entry.bytes.len();
            sum
        };
        let sums = entries.iter().map(add).collect();
        Some(Run { first: wanted.from, encoded: client.encode(&entries, &wanted.to), sums, oldest_ms })
    }

    fn last(&self) -> Position {
        self.at(self.sums.len() - 1)
    }

    fn at(&self, index: usize) -> Position {
        let entry_id = EntryId(self.first.entry_id.0 + index as u64);
        Position { entry_id, ..self.first }
    }

    fn index(&self, position: Position) -> Option<usize> {
        let index = position.entry_id.0.checked_sub(self.first.entry_id.0)? as usize;
        (position.ledger_id == self.first.ledger_id && index < self.sums.len()).then_some(index)
    }

    /// Returns the slice from `first` up to the entry that uses up the permits, but not beyond `up_to`. Returns
    /// `None` if `first` is not in this run or is beyond `up_to`.
    pub(crate) fn piece(&self, first: Position, permits: u64, up_to: Position) -> Option<RunSlice> {
        let start = self.index(first).filter(|_| first <= up_to)?;
        let before = start.checked_sub(1).map_or(Sum::default(), |last| self.sums[last]);
        let within = self.sums[start..].partition_point(|sum| sum.messages - before.messages < permits);
        let last = (start + within).min(self.index(up_to).unwrap_or(self.sums.len() - 1));
        Some(RunSlice {
            encoded: self.encoded.clone(),
            entries: start..last + 1,
            messages: self.sums[last].messages - before.messages,
            bytes: self.sums[last].bytes - before.bytes,
            last: self.at(last),
        })
    }
}

/// Cache of the newest runs, each kept until all subscriptions have passed it. A per-topic limit and the
/// broker's budget bound its size.
#[derive(Debug)]
pub(crate) struct Runs {
    /// The cached runs of each addressee, in order of position and without overlap.
    kept: Vec<(Addressee, VecDeque<Arc<Run>>)>,
    bytes: usize,
    /// The broker-wide memory budget, to which `bytes` is charged.
    budget: Arc<TailBudget>,
}

impl Drop for Runs {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

impl Runs {
    pub(crate) fn new(budget: Arc<TailBudget>) -> Runs {
        Runs { kept: Vec::new(), bytes: 0, budget }
    }

    /// Returns a run that contains the requested entry, or `None` if that entry is not cached, is too old or
    /// is not for every subscription.
    ///
    /// A run that cannot be cached contains only the entries that will be sent from it. It then uses no more
    /// memory than the connection's queue does, and encoding it costs no more than sending it.
    pub(crate) fn at(
        &mut self,
        wanted: &RunRequest,
        cache: &TailCache,
        client: &dyn TakesRuns,
    ) -> Option<Arc<Run>> {
        let known = self.kept.iter().position(|(addressee, _)| *addressee == wanted.to);
        if let Some(run) = known.and_then(|known| find(&self.kept[known].1, wanted.from)) {
            return Some(Arc::clone(run));
        }
        let is_next = match known {
            Some(known) => self.kept[known].1.back().is_none_or(|last| last.last() < wanted.from),
            None => self.kept.len() < ADDRESSEES_MAX,
        };
        if !is_next || self.budget.is_exceeded() {
            return Run::make(wanted, wanted.permits, cache, client).map(Arc::new);
        }
        let run = Arc::new(Run::make(wanted, u64::MAX, cache, client)?);
        match known {
            Some(known) => self.kept[known].1.push_back(Arc::clone(&run)),
            None => self.kept.push((wanted.to, VecDeque::from([Arc::clone(&run)]))),
        }
        self.bytes += run.encoded.bytes;
        self.budget.take(run.encoded.bytes);
        Some(run)
    }

    /// Drops the runs that end before `position`, the read position of the slowest subscription, or all runs
    /// if it is `None`. Also drops the oldest runs while a memory limit is exceeded.
    pub(crate) fn release(&mut self, position: Option<Position>) {
        let passed = |run: &Run| position.is_none_or(|position| run.last() < position);
        let mut freed = 0;
        for (_, runs) in &mut self.kept {
            while runs.front().is_some_and(|run| passed(run)) {
                freed += pop(runs);
            }
        }
        self.give_back(freed);
        while !self.kept.is_empty() && (self.bytes > KEPT_BYTES_MAX || self.budget.is_exceeded()) {
            let freed = self.kept.iter_mut().map(|(_, runs)| pop(runs)).sum();
            self.give_back(freed);
        }
    }

    fn give_back(&mut self, bytes: usize) {
        self.kept.retain(|(_, runs)| !runs.is_empty());
        self.bytes -= bytes;
        self.budget.give_back(bytes);
    }
}

fn find(runs: &VecDeque<Arc<Run>>, position: Position) -> Option<&Arc<Run>> {
    let after = runs.partition_point(|run| run.first <= position);
    runs.get(after.checked_sub(1)?).filter(|run| run.index(position).is_some())
}

fn pop(runs: &mut VecDeque<Arc<Run>>) -> usize {
    runs.pop_front().map_or(0, |run| run.encoded.bytes)
}

#[cfg(test)]
mod tests {
    use std::any::TypeId;

    use magnetar_proto_base::ids::LedgerId;
    use magnetar_proto_pulsar::api::MessageMetadata;
    use magnetar_proto_pulsar::{entry, message};

    use super::*;
    use crate::delivery::after;

    /// A test client that encodes only the positions of entries.
    struct Places;

    impl TakesRuns for Places {
        fn form(&self) -> TypeId {
            TypeId::of::<Vec<Position>>()
        }

        fn encode(&self, entries: &[&Entry], _: &Addressee) -> Encoded {
            let places: Vec<Position> = entries.iter().map(|entry| entry.position).collect();
            Encoded { form: Arc::new(places), bytes: entries.iter().map(|entry| entry.bytes.len()).sum() }
        }

        fn deliver_run(&self, _: &Encoded, _: Range<usize>) {}
    }

    fn to(consumer_id: u64) -> Addressee {
        Addressee { form: Places.form(), consumer_id, epoch: Some(5), partition: Some(7) }
    }

    fn at(n: u64) -> Position {
        Position { ledger_id: LedgerId(1), entry_id: EntryId(n) }
    }

    /// Returns a cache of two-message batches whose publish time is their number. The entry at index `marker`
    /// is a marker instead.
    fn cache(sizes: &[usize], marker: Option<usize>) -> TailCache {
        let mut cache = TailCache::new(usize::MAX, budget());
        for (n, size) in sizes.iter().enumerate() {
            let metadata = MessageMetadata {
                num_messages_in_batch: Some(2),
                publish_time: n as u64,
                marker_type: (marker == Some(n)).then_some(10),
                ..Default::default()
            };
            let bytes = entry::build(&metadata, &vec![n as u8; *size]);
            let summary = Arc::new(message::summarize_entry(&bytes).unwrap());
            cache.push(Entry::new(at(n as u64), bytes, summary));
        }
        cache
    }

    fn budget() -> Arc<TailBudget> {
        Arc::new(TailBudget::new(usize::MAX))
    }

    fn wanted(from: u64, to: Addressee) -> RunRequest {
        RunRequest { from: at(from), to, permits: u64::MAX, expired_before_ms: 0 }
    }

    fn run(first: u64, cache: &TailCache) -> Option<Run> {
        Run::make(&wanted(first, to(3)), u64::MAX, cache, &Places)
    }

    #[test]
    fn a_piece_ends_with_the_entry_that_uses_the_permits_up() {
        let cache = cache(&[1; 5], None);
        let run = run(0, &cache).unwrap();
        let last = |first, permits| run.piece(at(first), permits, run.last()).map(|piece| piece.last);
        for (first, permits, expected) in [(0, 1, 0), (0, 2, 0), (0, 3, 1), (0, 10, 4), (2, 4, 3), (4, 1, 4)]
        {
            assert_eq!(last(first, permits), Some(at(expected)), "{permits} from {first}");
        }
        assert_eq!(last(5, 1), None);
    }

    #[test]
    fn a_run_stops_at_a_marker_and_when_it_is_large_enough() {
        let with_marker = cache(&[1; 5], Some(2));
        assert_eq!(run(0, &with_marker).map(|run| run.last()), Some(at(1)));
        assert!(run(2, &with_marker).is_none());
        assert_eq!(run(3, &with_marker).map(|run| (run.last(), run.oldest_ms)), Some((at(4), 3)));
        let large = cache(&[RUN_BYTES / 2; 5], None);
        assert_eq!(run(0, &large).map(|run| run.last()), Some(at(1)));
        let huge = cache(&[2 * RUN_BYTES; 5], None);
        assert_eq!(run(4, &huge).map(|run| run.last()), Some(at(4)));
    }

    #[test]
    fn a_run_is_encoded_once_and_cached_until_all_subscriptions_have_passed_it() {
        let cache = cache(&[1_000; 300], None);
        let budget = budget();
        let mut runs = Runs::new(Arc::clone(&budget));
        let first = runs.at(&wanted(0, to(3)), &cache, &Places).unwrap();
        let second =
            runs.at(&RunRequest { from: after(first.last()), ..wanted(0, to(3)) }, &cache, &Places).unwrap();
        assert!(Arc::ptr_eq(&first, &runs.at(&wanted(5, to(3)), &cache, &Places).unwrap()));
        assert!(Arc::ptr_eq(
            &second,
            &runs.at(&RunRequest { from: second.last(), ..wanted(0, to(3)) }, &cache, &Places).unwrap()
        ));
        let other = to(4);
        assert!(!Arc::ptr_eq(&first, &runs.at(&wanted(5, other), &cache, &Places).unwrap()));

        runs.release(Some(first.last()));
        assert!(Arc::ptr_eq(&first, &runs.at(&wanted(5, to(3)), &cache, &Places).unwrap()));
        runs.release(Some(second.first));
        assert!(Arc::ptr_eq(
            &second,
            &runs.at(&RunRequest { from: second.first, ..wanted(0, to(3)) }, &cache, &Places).unwrap()
        ));
        // A run for a lagging subscription is not cached, so that cached runs never overlap.
        let behind = runs.at(&wanted(5, to(3)), &cache, &Places).unwrap();
        assert!(!Arc::ptr_eq(&behind, &runs.at(&wanted(5, to(3)), &cache, &Places).unwrap()));
        runs.release(None);
        assert_eq!((runs.bytes, runs.kept.len()), (0, 0));
    }

    #[test]
    fn runs_keep_to_their_bounds_and_give_back_what_they_took() {
        let cache = cache(&[100_000; 100], None);
        let budget = budget();
        let mut runs = Runs::new(Arc::clone(&budget));
        for consumer_id in 0..2 * ADDRESSEES_MAX as u64 {
            for n in 0..100 {
                assert!(runs.at(&wanted(n, to(consumer_id)), &cache, &Places).is_some());
            }
        }
        assert_eq!(runs.kept.len(), ADDRESSEES_MAX);
        runs.release(Some(at(0)));
        assert!((1..=KEPT_BYTES_MAX).contains(&runs.bytes));
        assert_eq!(budget.used(), runs.bytes);
        drop(runs);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_run_that_is_not_kept_has_no_more_entries_than_are_sent_from_it() {
        let cache = cache(&[100; 1_000], None);
        let mut runs = Runs::new(budget());
        let few = |from| RunRequest { permits: 5, ..wanted(from, to(3)) };
        let kept = runs.at(&few(10), &cache, &Places).unwrap();
        assert!(
            kept.sums.len() > 100,
            "a cached run must be full-size, because other subscriptions will use it"
        );
        let behind = runs.at(&few(0), &cache, &Places).unwrap();
        assert_eq!(
            (behind.last(), behind.piece(at(0), 5, behind.last()).map(|piece| piece.messages)),
            (at(2), Some(6))
        );

        let mut runs = Runs::new(Arc::new(TailBudget::new(0)));
        runs.budget.take(1);
        assert_eq!(runs.at(&few(10), &cache, &Places).map(|run| run.last()), Some(at(12)));
        assert!(runs.kept.is_empty(), "a run must not be cached while the budget is exceeded");
        runs.budget.give_back(1);
    }

    #[test]
    fn a_run_ends_before_an_entry_that_is_too_old() {
        let times =
            [9, 8, 7, 3, 9].map(|publish_time| MessageMetadata { publish_time, ..Default::default() });
        let mut cache = TailCache::new(usize::MAX, budget());
        for (metadata, n) in times.iter().zip(0..) {
            let bytes = entry::build(metadata, b"payload");
            let summary = Arc::new(message::summarize_entry(&bytes).unwrap());
            cache.push(Entry::new(at(n), bytes, summary));
        }
        let make = |from| {
            let wanted = RunRequest { expired_before_ms: 7, ..wanted(from, to(3)) };
            Run::make(&wanted, u64::MAX, &cache, &Places).map(|run| (run.last(), run.oldest_ms))
        };
        assert_eq!([make(0), make(3), make(4)], [Some((at(2), 7)), None, Some((at(4), 9))]);
    }
}
