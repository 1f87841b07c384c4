//! Decides which ledgers of a topic can be deleted.

use magnetar_proto::ids::{EntryId, LedgerId, Position};

use super::config::Retention;
use super::ledger_list::{LedgerList, LedgerState};
use super::mark_delete::MarkDelete;

/// Whether the last ledger of the list may go like the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Last {
    /// It stays: a reader without a durable cursor may need it, or one that is yet to come to a topic without
    /// subscriptions.
    Stays,
    /// All readers have durable cursors.
    MayGo,
}

impl Last {
    fn candidates(self, list: &LedgerList) -> usize {
        match self {
            Last::Stays => list.len().saturating_sub(1),
            Last::MayGo => list.len(),
        }
    }
}

/// The ledgers at the front of the list that every durable cursor has passed and that retention no longer holds.
///
/// `slowest` is the lowest durable mark-delete; `None` means that no durable cursor holds anything. Only a prefix goes: the
/// entries that remain have no gaps. A ledger whose entries have all expired always goes.
pub(super) fn trimmable(
    list: &LedgerList,
    slowest: Option<MarkDelete>,
    retention: Retention,
    last: Last,
    now_ms: u64,
) -> Vec<LedgerId> {
    let mut remaining: u64 = list.iter().map(|(_, info)| info.closed_size()).sum();
    let mut gone = Vec::new();
    let slowest = slowest.map(|mark| list.skip_expired(mark));
    for (at, (id, info)) in list.iter().enumerate() {
        let LedgerState::Closed { entries, size, closed_at_ms } = info.state else { break };
        let after = remaining - size;
        let has_expired =
            list.expired().is_some_and(|expired| is_consumed(id, entries, Some(expired.into())));
        let is_held = at >= last.candidates(list)
            || !is_consumed(id, entries, slowest)
            || !is_released(retention, now_ms.saturating_sub(closed_at_ms), after);
        if is_held && !has_expired {
            break;
        }
        remaining = after;
        if let (Some(slowest), Some(last)) = (slowest, entries.checked_sub(1)) {
            let unread = list.count_between(slowest, Position::new(id, EntryId(last)));
            assert_eq!(unread, 0, "ledger {id} has entries after the slowest cursor, which is at {slowest}");
        }
        gone.push(id);
    }
    gone
}

/// When the retention time of the first ledger ends, in ms since 1970. `None`: something else must happen
/// first.
pub(super) fn next_release(
    list: &LedgerList,
    slowest: Option<MarkDelete>,
    retention: Retention,
    last: Last,
) -> Option<u64> {
    let (id, info) = list.iter().take(last.candidates(list)).next()?;
    let LedgerState::Closed { entries, closed_at_ms, .. } = info.state else { return None };
    let kept_ms = u64::try_from(retention.time?.as_millis()).ok()?;
    is_consumed(id, entries, slowest).then(|| closed_at_ms.saturating_add(kept_ms))
}

fn is_consumed(id: LedgerId, entries: u64, slowest: Option<MarkDelete>) -> bool {
    slowest.is_none_or(|mark| {
        mark.ledger_id > id || (mark.ledger_id == id && mark.next_position().entry_id.0 >= entries)
    })
}

fn is_released(retention: Retention, age_ms: u64, bytes_that_would_remain: u64) -> bool {
    retention.time.is_some_and(|time| u128::from(age_ms) >= time.as_millis())
        || retention.size_bytes.is_some_and(|size| bytes_that_would_remain >= size)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::ledger_list::LedgerInfo;
    use super::*;

    /// Ledgers 1, 2, 3 of 10 entries and 100 bytes, closed at 1, 2 and 3 s, and the open ledger 4.
    fn list() -> LedgerList {
        let mut list = LedgerList::new(
            (1..=3)
                .map(|id| {
                    let state = LedgerState::Closed { entries: 10, size: 100, closed_at_ms: id * 1000 };
                    (LedgerId(id), LedgerInfo::new(state))
                })
                .collect(),
        );
        list.push_open(LedgerId(4));
        list
    }

    fn mark(ledger: u64, entry: u64) -> Option<MarkDelete> {
        Some(Position::new(LedgerId(ledger), EntryId(entry)).into())
    }

    #[test]
    fn a_ledger_goes_when_all_have_passed_it_and_retention_lets_it() {
        let none = Retention::NONE;
        let keep = |seconds: Option<u64>, size_bytes| Retention {
            time: seconds.map(Duration::from_secs),
            size_bytes,
        };
        let cases = [
            (mark(1, 8), none, 0, "a cursor still needs ledger 1"),
            (mark(1, 9), none, 1, "passed ledger 1 exactly"),
            (mark(3, 0), none, 2, "in ledger 3"),
            (mark(4, 5), none, 3, "the open one stays"),
            (None, none, 3, "no durable cursor"),
            (None, keep(None, None), 0, "kept for ever"),
            (None, keep(Some(3), None), 2, "old enough at 5 s: those closed at 1 and 2 s"),
            (None, keep(Some(60), Some(150)), 1, "200 bytes remain; 100 would be too few"),
            (None, keep(None, Some(100)), 2, "size decides"),
        ];
        for (slowest, retention, expected, why) in cases {
            assert_eq!(trimmable(&list(), slowest, retention, Last::Stays, 5_000).len(), expected, "{why}");
        }
    }

    #[test]
    fn the_first_ledger_goes_when_its_time_is_over_and_everybody_has_passed_it() {
        let kept = |seconds| Retention { time: Some(Duration::from_secs(seconds)), size_bytes: None };
        let next = |slowest, retention| next_release(&list(), slowest, retention, Last::Stays);
        assert_eq!(next(mark(1, 9), kept(60)), Some(61_000));
        assert_eq!(next(None, kept(60)), Some(61_000));
        assert_eq!(next(mark(1, 8), kept(60)), None);
        assert_eq!(next(None, Retention { time: None, size_bytes: Some(1) }), None);
    }

    #[test]
    fn the_last_ledger_goes_when_closed_and_read_by_everybody() {
        let mut list = list();
        list.remove(LedgerId(4));
        let gone = |slowest, retention, last| trimmable(&list, slowest, retention, last, 9_000).len();
        assert_eq!(gone(None, Retention::NONE, Last::Stays), 2);
        assert_eq!(gone(mark(3, 8), Retention::NONE, Last::MayGo), 2);
        assert_eq!(gone(mark(3, 9), Retention::NONE, Last::MayGo), 3);
        let kept = |seconds, size_bytes| Retention { time: Some(Duration::from_secs(seconds)), size_bytes };
        assert_eq!(gone(mark(3, 9), kept(7, None), Last::MayGo), 2);
        assert_eq!(gone(mark(3, 9), kept(60, Some(100)), Last::MayGo), 2);
        assert_eq!(next_release(&list, mark(3, 9), kept(7, None), Last::MayGo), Some(8_000));
    }
}
