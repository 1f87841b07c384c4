//! A topic that is not in memory, as its records show it: its figures, and when something is to be done for it.

use std::time::Duration;

use magnetar_common::metadata::Value;

use super::figures::{Figures, SubscriptionFigures};
use crate::cursor::{Cursor, CursorError, StoredCursor};
use crate::managed_ledger::{MarkDelete, MlError, StoredLedgers};
use crate::policies::{Keeps, QuotaAction, TopicPolicies};
use crate::topic::is_internal_cursor;

/// Why a topic's records cannot be looked at.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unclear {
    #[error(transparent)]
    Ledgers(#[from] MlError),
    #[error(transparent)]
    Cursor(#[from] CursorError),
}

pub(super) struct StoredTopic {
    ledgers: StoredLedgers,
    /// With their states, where the records have them.
    cursors: Vec<(String, Option<Cursor>)>,
    /// When the subscription whose last consumer left first was used, in ms since 1970.
    longest_unused_ms: Option<u64>,
}

/// When a topic must be loaded to have something done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    Never,
    /// In ms since 1970.
    At(u64),
    /// Only its ledgers tell: an owner has ended without closing it, or a cursor's state is too large for its record.
    Unknown,
}

impl Due {
    fn earlier(self, at: Option<u64>) -> Due {
        match (self, at) {
            (Due::At(one), Some(other)) => Due::At(one.min(other)),
            (Due::Never, Some(at)) => Due::At(at),
            (due, _) => due,
        }
    }
}

impl StoredTopic {
    pub(super) fn new(name: &str, record: &Value, cursors: &[StoredCursor]) -> Result<StoredTopic, Unclear> {
        let ledgers = StoredLedgers::decode(name, &record.bytes)?;
        let state = |cursor: &StoredCursor| Ok((cursor.name.clone(), cursor.state(ledgers.list())?));
        let subscriptions = cursors.iter().filter(|cursor| !is_internal_cursor(&cursor.name));
        let longest_unused_ms = subscriptions.filter_map(StoredCursor::unused_since_ms).min();
        let cursors = cursors.iter().map(state).collect::<Result<_, CursorError>>()?;
        Ok(StoredTopic { ledgers, cursors, longest_unused_ms })
    }

    fn is_clear(&self) -> bool {
        self.ledgers.is_closed() && self.cursors.iter().all(|(_, cursor)| cursor.is_some())
    }

    fn subscriptions(&self) -> impl Iterator<Item = (&str, &Cursor)> {
        let known = self.cursors.iter().filter_map(|(name, cursor)| Some((name.as_str(), cursor.as_ref()?)));
        known.filter(|(name, _)| !is_internal_cursor(name))
    }

    /// `None`: only the ledgers tell.
    pub(super) fn figures(&self) -> Option<Figures> {
        let list = self.ledgers.list();
        let of = |(name, cursor): (&str, &Cursor)| SubscriptionFigures {
            name: name.into(),
            backlog: list.count_after(cursor.mark_delete()).saturating_sub(cursor.individually_acked()),
        };
        let oldest =
            self.slowest_subscription().map(|mark| list.next_after(mark)).filter(|first| list.holds(*first));
        self.is_clear().then(|| Figures {
            oldest_ms: oldest.and_then(|first| list.estimated_time_ms(first, 0)).unwrap_or(0),
            storage_bytes: self.ledgers.size_bytes(),
            backlog_bytes: self.slowest_subscription().map_or(0, |mark| self.ledgers.bytes_after(mark)),
            subscriptions: self.subscriptions().map(of).collect(),
        })
    }

    fn slowest_subscription(&self) -> Option<MarkDelete> {
        self.subscriptions().map(|(_, cursor)| cursor.mark_delete()).min()
    }

    /// The first entry that some subscription has not acknowledged is no older than this, in ms since 1970.
    fn oldest_ms(&self) -> Option<u64> {
        let list = self.ledgers.list();
        let first = list.next_after(self.slowest_subscription()?);
        list.last_confirmed().filter(|last| first <= *last).map(|_| list.span(first.ledger_id).0)
    }

    /// `oldest_ms`: since when the first entry has been there that some subscription has not acknowledged, where that is known
    /// better than by the times of ledgers. `unused_ms`: when the topic was last used.
    pub(super) fn due(
        &self,
        policies: &TopicPolicies,
        oldest_ms: Option<u64>,
        unused_ms: u64,
        now_ms: u64,
    ) -> Due {
        if !self.is_clear() {
            return Due::Unknown;
        }
        let slowest =
            self.cursors.iter().filter_map(|(_, cursor)| Some(cursor.as_ref()?.mark_delete())).min();
        let is_subscribed = self.slowest_subscription().is_some();
        let trim = match (is_subscribed, slowest) {
            // The compaction of a topic without subscriptions still holds its ledgers.
            (false, Some(_)) => None,
            _ => self.ledgers.next_trim(slowest, policies.retention, now_ms),
        };
        let oldest_ms = self.oldest_ms().map(|by_ledgers| oldest_ms.unwrap_or(0).max(by_ledgers));
        let expires =
            policies.expiry().zip(oldest_ms).map(|(age, since)| since.saturating_add(millis(age)) + 1);
        let quota = policies.storage_quota.filter(|quota| quota.action == QuotaAction::Evict);
        let backlog = self.slowest_subscription().map_or(0, |mark| self.ledgers.bytes_after(mark));
        let evicts = quota.filter(|quota| backlog > quota.bytes).map(|_| now_ms);
        let unsubscribes = policies.subscription_expiry.zip(self.longest_unused_ms);
        let unsubscribes = unsubscribes.map(|(age, since)| since.saturating_add(millis(age)));
        let goes = self.goes_after(policies).map(|age| unused_ms.saturating_add(millis(age)));
        Due::Never.earlier(trim).earlier(expires).earlier(evicts).earlier(unsubscribes).earlier(goes)
    }

    /// For how long the topic must not be used to be deleted. One that goes only without any message is looked at when it is
    /// in memory for something else.
    fn goes_after(&self, policies: &TopicPolicies) -> Option<Duration> {
        let rule = policies.inactive?;
        let is_free = match rule.keeps {
            Keeps::Backlogs => {
                let list = self.ledgers.list();
                let backlog = |cursor: &Cursor| {
                    list.count_after(cursor.mark_delete()).saturating_sub(cursor.individually_acked())
                };
                self.subscriptions().all(|(_, cursor)| backlog(cursor) == 0)
            }
            Keeps::Subscriptions => {
                self.cursors.iter().all(|(name, _)| name == crate::topic::DEDUPLICATION_CURSOR)
            }
            Keeps::Anything => false,
        };
        let retained = policies.retention.time?;
        is_free.then_some(rule.after.max(retained))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 4)
}
