use std::sync::Arc;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::{Found, Key, ReadCache, Span};

const LEDGER: LedgerId = LedgerId(7);
const LOG: u64 = 3;
const KIB: usize = 1 << 10;

fn key(first: u64) -> Key {
    Key { ledger: LEDGER, log: LOG, first: EntryId(first) }
}

/// A simulated entry log with entries of 1 KiB, read through a read cache.
struct Fixture {
    cache: Arc<ReadCache>,
    /// The read size of each cache miss; 0 for a read of a single entry.
    misses: Vec<usize>,
    /// The entry ranges that were read ahead.
    aheads: Vec<(u64, u64)>,
    /// The id of the first entry that is not on disk.
    end: u64,
}

impl Fixture {
    fn new(bytes_max: usize) -> Self {
        Fixture { cache: Arc::new(ReadCache::new(bytes_max)), misses: vec![], aheads: vec![], end: 1 << 20 }
    }

    fn bodies(first: u64, count: u64) -> Vec<Bytes> {
        (first..first + count).map(|entry| Bytes::from(vec![entry as u8; 4])).collect()
    }

    /// Reads an entry as the engine does, and then runs all resulting read-ahead jobs.
    fn read(&mut self, entry: u64, next_requested: bool) {
        let body = match self.cache.find(LEDGER, LOG, EntryId(entry), next_requested) {
            Found::Span(span) => span.body(LEDGER, EntryId(entry)),
            Found::Missing { window: 0 } => {
                self.misses.push(0);
                return;
            }
            Found::Missing { window } => {
                self.misses.push(window);
                let count = (window / KIB) as u64;
                let filling = self.cache.keep(Span::new(key(entry), count, window));
                let span = filling.span().clone();
                filling.fill(Self::bodies(entry, count));
                span.body(LEDGER, EntryId(entry))
            }
        };
        assert_eq!(body.expect("filled")[0], entry as u8);
        while let Some(mut ahead) = self.cache.ahead(LEDGER, EntryId(entry)) {
            let first = ahead.first().0;
            if first >= self.end || ahead.is_present(LOG) {
                continue;
            }
            let count = ((ahead.window() / KIB) as u64).min(self.end - first);
            let filling = ahead.keep(Span::new(key(first), count, count as usize * KIB));
            filling.fill(Self::bodies(first, count));
            self.aheads.push((first, count));
        }
    }

    fn bytes_ahead(&self) -> usize {
        self.aheads.iter().map(|(_, count)| *count as usize * KIB).sum()
    }
}

#[test]
fn sequential_single_entry_reads_start_read_ahead() {
    let mut fixture = Fixture::new(64 << 20);
    for entry in 0..10_000 {
        fixture.read(entry, false);
    }
    assert_eq!(fixture.misses, [0, 64 * KIB], "every entry after the second must be a cache hit");
    let mut next = 1 + 64;
    for (first, count) in &fixture.aheads {
        assert_eq!(*first, next, "read-ahead must not repeat or skip entries");
        next = first + count;
    }
    let ahead = next - 10_000;
    assert!((3 * 1024..=5 * 1024).contains(&ahead), "{ahead} entries ahead of the reader");
}

#[test]
fn random_reads_do_not_start_read_ahead() {
    let mut fixture = Fixture::new(64 << 20);
    for n in 0..5000 {
        fixture.read(n * 7919 % 100_000 * 2, false);
    }
    assert!(fixture.misses.iter().all(|window| *window == 0));
    assert_eq!(fixture.bytes_ahead(), 0);
    assert_eq!(fixture.cache.bytes(), 0);
}

#[test]
fn pipelined_reads_start_read_ahead_immediately() {
    let mut fixture = Fixture::new(64 << 20);
    fixture.read(0, true);
    assert_eq!(fixture.misses, [512 * KIB]);
    assert!(fixture.bytes_ahead() >= 1 << 20, "{} bytes ahead", fixture.bytes_ahead());
}

#[test]
fn the_cache_stays_within_its_bytes_and_everyone_gets_the_right_entries() {
    let mut fixture = Fixture::new(8 << 20);
    // Three readers read the same ledger at positions that are far apart.
    for entry in 0..20_000 {
        for start in [0, 100_000, 200_000] {
            fixture.read(start + entry, false);
        }
        assert!(fixture.cache.bytes() <= 8 << 20);
    }
    let misses = fixture.misses.len();
    assert!(misses < 100, "{misses} misses: read-ahead data is evicted before it is used");
}

#[test]
fn readers_that_take_large_turns_cause_each_entry_to_be_read_once() {
    for cache_mib in [8, 16, 24, 32, 48, 64] {
        let cache = Arc::new(ReadCache::new(cache_mib << 20));
        let mut read_from_disk = 0;
        let mut load = |ledger, first: EntryId, window: usize| {
            read_from_disk += window / KIB;
            Span::new(Key { ledger, log: LOG, first }, (window / KIB) as u64, window)
        };
        // Twelve partitions return 1 MiB each for every fetch.
        let turns = 80;
        for (turn, ledger) in (0..turns).flat_map(|turn| (0..12).map(move |ledger| (turn, LedgerId(ledger))))
        {
            let mut entry = EntryId(turn * 1024);
            while entry.0 < (turn + 1) * 1024 {
                let end = match cache.find(ledger, LOG, entry, true) {
                    Found::Span(span) => span.end(),
                    Found::Missing { window } => cache.keep(load(ledger, entry, window)).span().end(),
                };
                while let Some(mut ahead) = cache.ahead(ledger, entry) {
                    if !ahead.is_present(LOG) {
                        let span = load(ledger, ahead.first(), ahead.window());
                        ahead.keep(span);
                    }
                }
                entry = end;
            }
        }
        let delivered = 12 * turns as usize * 1024;
        assert!(
            read_from_disk <= delivered * 110 / 100,
            "{read_from_disk} for {delivered} with {cache_mib} MiB"
        );
    }
}

#[test]
fn nothing_is_read_ahead_past_the_end_until_there_is_more() {
    let mut fixture = Fixture::new(64 << 20);
    fixture.end = 1000;
    for entry in 0..1000 {
        fixture.read(entry, true);
    }
    assert_eq!(fixture.aheads.iter().map(|(first, count)| first + count).max(), Some(1000));
    fixture.end = 5000;
    let before = fixture.bytes_ahead();
    for entry in 1000..5000 {
        fixture.read(entry, true);
    }
    assert!(fixture.bytes_ahead() > before);
}

#[test]
fn a_cache_of_no_bytes_keeps_nothing() {
    let mut fixture = Fixture::new(0);
    for entry in 0..100 {
        fixture.read(entry, true);
    }
    assert!(fixture.misses.iter().all(|window| *window == 0));
    assert_eq!((fixture.misses.len(), fixture.cache.bytes()), (100, 0));
}

#[test]
fn waiters_are_released_when_a_span_or_read_ahead_job_fails() {
    let mut fixture = Fixture::new(64 << 20);
    fixture.end = 513;
    fixture.read(0, true);
    let ahead = fixture.cache.ahead(LEDGER, EntryId(0));
    assert!(ahead.is_none(), "read-ahead must stop at the end of the entry log");

    let waiting = Fixture::new(64 << 20);
    let Found::Missing { window } = waiting.cache.find(LEDGER, LOG, EntryId(0), true) else { panic!() };
    let filling = waiting.cache.keep(Span::new(key(0), (window / KIB) as u64, window));
    let span = filling.span().clone();
    let ahead = waiting.cache.ahead(LEDGER, EntryId(0)).expect("there are more entries to read ahead");
    let next = ahead.first();
    std::thread::scope(|scope| {
        let body = scope.spawn(|| span.body(LEDGER, EntryId(0)));
        let found = scope.spawn(|| waiting.cache.find(LEDGER, LOG, next, false));
        drop(filling);
        drop(ahead);
        assert_eq!(body.join().unwrap(), None);
        assert!(matches!(found.join().unwrap(), Found::Missing { .. }));
    });
}

#[test]
fn a_reader_that_steps_back_into_the_previous_span_keeps_its_read_size() {
    let mut fixture = Fixture::new(4 << 20);
    for entry in 0..10_000 {
        fixture.read(entry, true);
        fixture.read(entry + 1, true);
        fixture.read(entry, true);
    }
    assert_eq!(fixture.misses, [512 * KIB]);
    assert!(fixture.aheads.iter().all(|(_, count)| *count == 1024), "{:?}", fixture.aheads);
}
