//! A topic that is not in memory, as its records show it: its figures, and when something is to be done for it.

use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorError, StoredCursor};
use magnetar_broker_log::managed_ledger::{MarkDelete, MlError, Retention, StoredLedgers};
use magnetar_broker_topic::policies::{Keeps, QuotaAction, TopicPolicies};
use magnetar_broker_topic::{COMPACTION_CURSOR, CompactionSummary, is_internal_cursor};
use magnetar_common::metadata::Value;

use super::figures::{Figures, SubscriptionFigures};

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
    /// When the subscription whose last consumer left first was used, in ms since 1970. A cursor that does not say
    /// counts as 0: a visit starts its clock.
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
    pub(super) fn earlier(self, at: Option<u64>) -> Due {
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
        let longest_unused_ms = subscriptions.map(|cursor| cursor.unused_since_ms().unwrap_or(0)).min();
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
        let trim = self.trim_ms(policies, now_ms);
        let oldest_ms = self.oldest_ms().map(|by_ledgers| oldest_ms.unwrap_or(0).max(by_ledgers));
        let expires =
            policies.expiry().zip(oldest_ms).map(|(age, since)| since.saturating_add(millis(age)) + 1);
        let quota = policies.storage_quota.filter(|quota| quota.action == QuotaAction::Evict);
        let backlog = self.slowest_subscription().map_or(0, |mark| self.ledgers.bytes_after(mark));
        let evicts = quota.filter(|quota| backlog > quota.bytes).map(|_| now_ms);
        let unsubscribes = policies.subscription_expiry.zip(self.longest_unused_ms);
        let unsubscribes = unsubscribes.map(|(age, since)| since.saturating_add(millis(age)));
        let unused_ms = self.ledgers.unused_since_ms().unwrap_or(unused_ms);
        let goes = self.goes_after(policies).map(|age| unused_ms.saturating_add(millis(age)));
        Due::Never.earlier(trim).earlier(expires).earlier(evicts).earlier(unsubscribes).earlier(goes)
    }

    /// When a ledger can be deleted, in ms since 1970. Single entries need no visit: they expire when the topic is loaded.
    fn trim_ms(&self, policies: &TopicPolicies, now_ms: u64) -> Option<u64> {
        let (list, cleanup, limits) = (self.ledgers.list(), policies.cleanup(), policies.retention_limits());
        let holding = self.cursors.iter().filter(|(name, _)| {
            name != COMPACTION_CURSOR || !(cleanup.expires_compacted && limits.is_some())
        });
        let slowest = holding.filter_map(|(_, cursor)| Some(cursor.as_ref()?.mark_delete())).min();
        if self.compaction().is_none() && policies.compacts() && !cleanup.expires_compacted {
            return None;
        }
        let last_may_go = self.slowest_subscription().is_some() || limits.is_some();
        let log = self.ledgers.next_trim_of(slowest, policies.retention, last_may_go, now_ms);
        let Some((mark, summary)) = self.compaction() else { return log };
        let replaced = summary.replaces_log_at_ms.filter(|_| {
            let slowest = slowest.map_or(mark, |slowest| slowest.min(mark));
            self.ledgers.next_trim_of(Some(slowest), Retention::NONE, true, now_ms).is_some()
        });
        let (began_ms, closed_ms) = list.span(mark.ledger_id);
        let expiring = limits
            .and_then(|limits| limits.time)
            .filter(|_| cleanup.expires_compacted && summary.bytes != Some(0));
        let compacted = expiring.map(|time| closed_ms.unwrap_or(began_ms).saturating_add(millis(time)));
        log.into_iter().chain(replaced).chain(compacted).min()
    }

    fn compaction(&self) -> Option<(MarkDelete, CompactionSummary)> {
        let cursor = self.cursors.iter().find(|(name, _)| name == COMPACTION_CURSOR)?.1.as_ref()?;
        Some((cursor.mark_delete(), CompactionSummary::of(cursor)))
    }

    /// When the topic is to be compacted, in ms since 1970. `dirty_since_ms` is the time of the first entry that waits for it, where
    /// that is known better than by the times of ledgers.
    pub(super) fn compaction_ms(&self, policies: &TopicPolicies, dirty_since_ms: Option<u64>) -> Option<u64> {
        let list = self.ledgers.list();
        let (mark, summary) = self.compaction().unwrap_or((list.earliest(), CompactionSummary::default()));
        let mark = list.skip_expired(mark);
        let (first, bytes, threshold) =
            (list.next_after(mark), self.ledgers.bytes_after(mark), policies.compaction_threshold);
        let Some(rules) = policies.cleanup().compaction else {
            return threshold.filter(|threshold| bytes > *threshold).map(|_| 0);
        };
        let since_ms =
            list.holds(first).then(|| list.span(first.ledger_id).0.max(dirty_since_ms.unwrap_or(0)));
        let log = since_ms.map(|since_ms| summary.log_due_ms(&rules, threshold, since_ms, bytes));
        log.into_iter().chain(summary.tombstone_due_ms(&rules)).min()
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
                self.cursors.iter().all(|(name, _)| name == magnetar_broker_topic::DEDUPLICATION_CURSOR)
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
