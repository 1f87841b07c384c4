//! Runs the leader's book against brokers that write as fast as their allowances let them.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_topic::storage_quota::StorageLimits;
use magnetar_common::topic_name::NamespaceName;

use super::book::{Book, GRANT_BYTES_MIN, Report, StoredSize};

const QUOTA: u64 = 100 << 20;
const TERM: u64 = 7;

fn limits() -> StorageLimits {
    StorageLimits { by_account: BTreeMap::from([("acme".to_owned(), QUOTA)]), ..StorageLimits::default() }
}

fn namespace() -> NamespaceName {
    "acme/shop".parse().unwrap()
}

fn topic(number: usize) -> String {
    format!("persistent://acme/shop/t{number}")
}

fn measured_book(stored: Vec<StoredSize>) -> Book {
    let mut book = Book::new(TERM, Duration::ZERO, false);
    book.set_stored(&namespace(), stored, Duration::ZERO);
    book.set_measured("acme", &[namespace()], Duration::ZERO, Duration::ZERO);
    book
}

fn report(broker: usize, bytes: u64, unused: u64) -> Report {
    Report {
        broker: broker as u64,
        term: Some(TERM),
        sizes: BTreeMap::from([(topic(broker), bytes)]),
        unused: BTreeMap::from([("acme".to_owned(), unused)]),
    }
}

#[test]
fn brokers_reach_the_quota_and_exceed_it_by_at_most_the_smallest_grant() {
    for seed in 1..200_u64 {
        let mut state = seed;
        let mut draw = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % below
        };
        let mut book = measured_book(Vec::new());
        let mut written = [0; 3];
        let mut allowed = [0; 3];
        for step in 0..600 {
            let broker = draw(3) as usize;
            // The last broker is idle in half of the runs.
            let is_idle = broker == 2 && seed % 2 == 0;
            let bytes = if is_idle { 0 } else { [0, allowed[broker] / 3, allowed[broker]][draw(3) as usize] };
            written[broker] += bytes;
            allowed[broker] -= bytes;
            let sent = report(broker, written[broker], allowed[broker]);
            let grants = book.on_report(sent, &limits(), Duration::from_millis(10 * step));
            let is_answer_lost = draw(10) == 0;
            if !is_answer_lost {
                allowed[broker] = grants.by_account["acme"].allowed_bytes;
            }
            let possible: u64 = written.iter().chain(&allowed).sum();
            assert!(possible <= QUOTA + GRANT_BYTES_MIN, "seed {seed} allows {possible} bytes");
        }
        assert!(written.iter().sum::<u64>() >= QUOTA, "seed {seed} has stopped at {written:?}");
    }
}

#[test]
fn nothing_is_granted_while_the_usage_is_unknown() {
    let mut unmeasured = Book::new(TERM, Duration::ZERO, false);
    assert!(unmeasured.on_report(report(0, 0, 0), &limits(), Duration::ZERO).by_account.is_empty());
    let of_other_term = Report { term: Some(TERM + 1), ..report(0, 0, 0) };
    assert!(
        measured_book(Vec::new()).on_report(of_other_term, &limits(), Duration::ZERO).by_account.is_empty()
    );
}

#[test]
fn a_topic_counts_once_whoever_has_reported_or_stored_its_size() {
    let stored =
        |number, bytes, is_exact| StoredSize { topic: topic(number).parse().unwrap(), bytes, is_exact };
    let second = Duration::from_secs(1);
    let mut book = measured_book(vec![stored(0, 1, true), stored(9, 1_000, true)]);
    for (broker, at) in [(0, 1), (1, 1), (2, 1), (3, 3)] {
        book.on_report(report(broker, 10, 0), &limits(), at * second);
    }
    // The next owner of the first topic reports it too.
    book.on_report(Report { broker: 5, ..report(0, 20, 0) }, &limits(), second);
    assert_eq!(book.used_bytes("acme"), 1_050);

    // The first topic has an open ledger, the second was trimmed, the third was deleted and the fourth is new.
    book.set_stored(&namespace(), vec![stored(0, 5, false), stored(1, 3, true)], 2 * second);
    assert_eq!(book.used_bytes("acme/shop"), 20 + 3 + 10);
    assert_eq!(book.used_bytes("acm"), 0);
}
