#![expect(deprecated, reason = "these items are under test")]

use crate::protocol::batching::BatchSupport;
use crate::protocol::read_ahead::{Found, ReadAhead};
use crate::replication::pace::Pace;
use magnetar_proto_base::ids::EntryId;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_missing_answer_stops_batch_reads_for_a_minute_unless_the_bookie_has_answered_before() {
    let mut support = BatchSupport::default();
    support.on_silence(SECOND);
    assert!(!support.may_ask(60 * SECOND));
    assert!(support.may_ask(61 * SECOND));
    support.on_answer();
    support.on_silence(SECOND);
    assert!(support.may_ask(SECOND));
    support.on_refusal(SECOND);
    assert!(!support.may_ask(SECOND));
}

#[test]
fn read_ahead_returns_loaded_entries_once_and_keeps_four_positions() {
    let mut ahead = ReadAhead::default();
    for position in 0..6 {
        ahead.on_end(EntryId(position), Some(position));
    }
    ahead.on_end(EntryId(2), None);
    ahead.forget(EntryId(2), |loaded| *loaded == 3);
    ahead.forget(EntryId(3), |loaded| *loaded == 3);
    assert_eq!(ahead.on_read(EntryId(1)), Found::Random);
    assert_eq!(ahead.on_read(EntryId(2)), Found::Loaded(2));
    assert_eq!(ahead.on_read(EntryId(2)), Found::Random);
    assert_eq!(ahead.on_read(EntryId(3)), Found::Sequential);
}

#[test]
fn pace_saves_up_only_a_short_burst() {
    let mut pace = Pace::new(1000);
    assert_eq!(pace.done(Duration::ZERO, 1000), SECOND);
    assert_eq!(pace.done(1000 * SECOND, 1000), Duration::from_millis(750));
    assert_eq!(Pace::new(0).done(Duration::ZERO, u64::MAX), Duration::ZERO);
}
