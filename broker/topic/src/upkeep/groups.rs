//! Keeps the ledgers that a consumer group has not read, in a topic without a retention policy.
//!
//! A group's offsets are at its coordinator. The topic asks for them whenever it could otherwise delete a ledger, and
//! deletes nothing without a recent answer. It stores no copy of them, so none can outlive its group.

use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete};
use magnetar_common::backoff::Backoff;

use super::TopicParts;
use crate::base::Base;
use crate::error::TopicError;
use crate::event::Event;
use crate::handle::Handle;
use crate::policies::Keeps;

/// Time for which an answer counts. A group may commit its first offset, or move back, at any time.
const ANSWER_LIFETIME: Duration = Duration::from_secs(5);

/// The delay before the next question. It doubles while the groups release no ledger.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(5 * 60));

static FAILURES: FailureLog = FailureLog::new("read the offsets of groups before ledgers are deleted");

/// A topic's access to the offsets that consumer groups have committed in it.
pub trait GroupOffsets: Send + Sync {
    /// Asks all coordinators for the lowest offset. Returns `None` if no group has one. The future has its own timeout.
    fn slowest(&self, topic: &str) -> BoxFuture<'static, Result<Option<u64>, String>>;

    /// Returns the highest offset that running coordinators have reported lately. It is only good for statistics.
    fn fastest_reported(&self, topic: &str) -> Option<u64>;
}

/// The place up to which all groups have read, or the reason why it is unknown.
pub(crate) type GroupsAnswer = Result<MarkDelete, String>;

/// The knowledge of an indexed topic about its groups.
pub(crate) struct Groups {
    /// The last answer, with the time of its arrival.
    answer: Option<(MarkDelete, Duration)>,
    is_asking: bool,
    next_question: Duration,
    /// Whether a question has been postponed until `next_question`.
    is_postponed: bool,
    backoff: Backoff,
}

impl Default for Groups {
    fn default() -> Self {
        Groups {
            answer: None,
            is_asking: false,
            next_question: Duration::ZERO,
            is_postponed: false,
            backoff: BACKOFF,
        }
    }
}

impl Base {
    /// Returns the state of the groups, if they hold this topic's messages.
    fn holding_groups(&self) -> Option<&Groups> {
        let has_own_retention = self.policies.has_retention && !self.policies.is_retention_lent;
        let is_held = !has_own_retention && self.env.group_offsets.is_some();
        self.index.as_ref().filter(|_| is_held).map(|index| &index.groups)
    }

    /// Returns the position after which groups may need the log, or `None` if they hold none of it.
    pub(super) fn groups_mark(&self) -> Option<MarkDelete> {
        match self.holding_groups()?.answer {
            Some((mark, at)) if self.now() < at + ANSWER_LIFETIME => Some(mark),
            _ => Some(self.log.ledgers().earliest()),
        }
    }

    /// Checks that no group keeps the topic from being deleted as inactive. A group counts as a subscription does.
    pub(crate) fn check_groups_allow_deletion(&self) -> BoxFuture<'static, Result<(), TopicError>> {
        // A group outlives one deleted partition, and needs that partition's index if the retention is removed.
        let index =
            self.index.as_ref().filter(|_| self.partition.is_some() || self.holding_groups().is_some());
        let (Some(index), Some(offsets), Some(rule)) =
            (index, &self.env.group_offsets, self.policies.inactive)
        else {
            return Box::pin(async { Ok(()) });
        };
        let end = index.range().1;
        let request = offsets.slowest(&self.name);
        Box::pin(async move {
            let reason = match request.await {
                Ok(None) => return Ok(()),
                Ok(Some(offset)) if offset >= end && rule.keeps == Keeps::Backlogs => return Ok(()),
                Ok(Some(_)) => "a Kafka group uses it".to_owned(),
                Err(error) => format!("the offsets of its groups are unknown: {error}"),
            };
            Err(TopicError::InUse(format!("the topic cannot be deleted as inactive: {reason}")))
        })
    }

    pub(super) fn is_asking_groups(&self) -> bool {
        self.holding_groups().is_some_and(|groups| groups.is_asking)
    }

    pub(super) fn groups_deadline(&self) -> Option<Duration> {
        self.holding_groups().filter(|groups| groups.is_postponed).map(|groups| groups.next_question)
    }

    /// Returns whether the time of a postponed question has come.
    pub(super) fn take_postponed_question(&mut self) -> bool {
        let is_due = self.groups_deadline().is_some_and(|at| at <= self.now());
        if let (true, Some(index)) = (is_due, &mut self.index) {
            index.groups.is_postponed = false;
        }
        is_due
    }

    pub(crate) fn on_groups_answer(&mut self, answer: GroupsAnswer) {
        let now = self.now();
        let Some(index) = &mut self.index else { return };
        let groups = &mut index.groups;
        groups.is_asking = false;
        match answer {
            Ok(mark) => {
                FAILURES.succeeded();
                let has_advanced = groups.answer.is_none_or(|(before, _)| before != mark);
                if has_advanced {
                    groups.backoff.reset();
                }
                groups.answer = Some((mark, now));
            }
            Err(error) => FAILURES.failed(now, &self.name, &error),
        }
        groups.next_question = now + groups.backoff.after_failure();
        self.due.trim = true;
    }
}

impl Handle {
    /// Returns whether a group has committed an offset before the last stored message, whatever the retention policy.
    /// Only an indexed topic can have groups, so no other topic asks the coordinators.
    pub async fn has_group_backlog(&self) -> Result<bool, TopicError> {
        let question = self.run_sync(|topic| {
            let base = &topic.base;
            let (Some(index), Some(offsets)) = (&base.index, &base.env.group_offsets) else {
                return Ok(None);
            };
            let (start, end) = index.range_of_messages();
            Ok((start < end).then(|| (offsets.slowest(&base.name), end)))
        });
        let Some((request, end)) = question.await? else { return Ok(false) };
        match request.await {
            Ok(slowest) => Ok(slowest.is_some_and(|offset| offset < end)),
            Err(error) => {
                Err(TopicError::NotReady(format!("the offsets of the topic's groups are unknown: {error}")))
            }
        }
    }
}

impl TopicParts<'_> {
    /// Asks for the groups' offsets in the background, if only the groups can still need a ledger. It runs after each trim.
    pub(super) fn ask_groups_if_due(&mut self, is_read_by_all: bool) {
        if self.base.holding_groups().is_none() {
            return;
        }
        let now = self.base.now();
        let slowest = self.slowest_cursor();
        let Ok(ml) = self.base.log.stored() else { return };
        let list = ml.ledgers();
        let newest = list.iter().next_back().map(|(id, _)| id);
        let may_delete =
            ml.last_trimmable(slowest).is_some_and(|last| is_read_by_all || Some(last) != newest)
                || ml.tidy_deadline(slowest, is_read_by_all).is_some_and(|at| at <= now)
                || !self.subscriptions.consumed_ledgers(list).is_empty();
        let question = may_delete.then(|| list.clone());
        let (Some(index), Some(offsets)) = (&mut self.base.index, &self.base.env.group_offsets) else {
            return;
        };
        let start = index.start();
        let groups = &mut index.groups;
        groups.is_postponed = may_delete && !groups.is_asking && now < groups.next_question;
        let Some(list) = question.filter(|_| !groups.is_asking && !groups.is_postponed) else { return };
        groups.is_asking = true;
        let end = index.range().1;
        let request = offsets.slowest(&self.base.name);
        let events = self.base.events.clone();
        tokio::spawn(async move {
            let answer = request.await.map(|offset| match offset {
                Some(offset) if offset < end => mark_of(&list, offset.max(start)),
                _ => list.latest(),
            });
            events.send(Event::GroupsAnswer(Box::new(answer)));
        });
    }
}

/// Returns the place before the ledger that has this offset.
fn mark_of(list: &LedgerList, offset: u64) -> MarkDelete {
    let found =
        list.iter().rev().find(|(_, info)| info.indexes.is_some_and(|indexes| indexes.first <= offset));
    found.map_or(list.earliest(), |(id, _)| MarkDelete::before(id))
}
