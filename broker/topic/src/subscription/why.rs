//! Why nothing is delivered to a subscription.

use magnetar_broker_log::managed_ledger::LedgerList;
use serde_json::{Value, json};

use super::state::Subscription;
use super::{Context, Subscriptions};
use crate::dispatch::{ConsumerId, MemberState, WaitsFor};
use crate::error::TopicError;
use crate::timestamp::iso8601;
use crate::why::{Reason, Why, flowing, stands};

/// Consumers that have acknowledged within this time are at work.
const AT_WORK_MS: u64 = 1_000;

impl Subscriptions {
    /// `breach`: why a quota keeps producers out.
    pub(crate) fn why(
        &self,
        name: &str,
        cx: &Context<'_>,
        breach: Option<TopicError>,
    ) -> Result<Why, TopicError> {
        let found = self.by_name.get(name);
        let found = found.ok_or_else(|| TopicError::SubscriptionNotFound(name.to_owned()))?;
        let Reason { flowing, because } = match (found.backlog(cx.ledgers()), breach) {
            (0, Some(breach)) => stands(format!("nothing can be published: {breach}")),
            (0, None) => found.why_without_backlog(cx),
            _ => found.why(cx),
        };
        let because = because + &found.standing_by().unwrap_or_default();
        Ok(Why { flowing, because, evidence: found.evidence(cx.ledgers()) })
    }
}

impl Subscription {
    fn why_without_backlog(&self, cx: &Context<'_>) -> Reason {
        let (list, counters) = (cx.ledgers(), &self.counters);
        if cx.topic.terminated {
            return stands("the topic was terminated, and the subscription is at its end");
        }
        if list.last_confirmed().is_none() {
            return flowing("the topic is empty: there is nothing to deliver");
        }
        if counters.last_expire_ms > counters.last_consumed_ms && counters.expired.messages > 0 {
            let expired = counters.expired.messages;
            return stands(format!(
                "{expired} entries expired before they were acknowledged; look at the message TTL"
            ));
        }
        if counters.rejected > 0 && counters.out.messages == 0 {
            return stands("its filter has rejected every message; look at the subscription's properties");
        }
        if counters.out.messages > 0 {
            let aside = [
                (counters.rejected, "were rejected by its filter"),
                (counters.dead_letters, "went to the dead letters"),
            ];
            let aside =
                aside.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("; {count} {what}"));
            let mut because = "everything published was acknowledged: there is nothing to deliver".to_owned();
            because.extend(aside);
            return flowing(because);
        }
        let older = match list.count_after(list.earliest()) {
            0 => "older ones are deleted: a retention would keep them".to_owned(),
            stored => format!("`reset-cursor -m earliest` delivers the {stored} older entries"),
        };
        match self.began_at == Some(self.cursor.mark_delete()) {
            true => stands(format!("{}, and none came since; {older}", Why::LATE)),
            // Where it began is not stored.
            false => flowing(format!(
                "there is nothing to deliver: all was acknowledged, skipped, or published before the subscription, \
                 which starts at the newest message; {older}"
            )),
        }
    }

    /// Of a Failover subscription all consumers but one get nothing, however well it flows.
    fn standing_by(&self) -> Option<String> {
        let active = self.consumers.get(&self.dispatcher.active()?)?;
        (self.consumers.len() > 1).then(|| {
            format!("; only consumer '{}' is active, the others stand by (Shared serves all)", active.name)
        })
    }

    /// From what stops everything to what stops a part.
    fn why(&self, cx: &Context<'_>) -> Reason {
        if self.consumers.is_empty() {
            return stands(format!("no consumer is connected; {} entries wait", self.backlog(cx.ledgers())));
        }
        if let Some(at) = self.dispatcher.resumes_at() {
            let ms = at.saturating_sub(cx.now).as_millis();
            return stands(format!(
                "the active consumer changed; its predecessor has {ms} ms left for its acknowledgements"
            ));
        }
        if self.resumes_at.is_some() {
            return stands("the dispatch rate of the policies is used up for the moment");
        }
        self.why_of_consumers()
            .or_else(|| self.why_of_entries(cx))
            .unwrap_or_else(|| flowing("messages, permits and a consumer are there: delivery is under way"))
    }

    fn why_of_consumers(&self) -> Option<Reason> {
        if let (total, true) = self.dispatcher.unacked_total() {
            return Some(stands(format!(
                "the subscription holds {total} unacknowledged messages, as many as it may; \
                 delivery goes on when half of them are acknowledged"
            )));
        }
        let active = self.dispatcher.active();
        let states = self.dispatcher.member_states();
        let receivers = || states.iter().filter(|state| active.is_none_or(|id| id == state.id));
        if receivers().any(MemberState::is_available) {
            return None;
        }
        let number = receivers().count();
        let count = |wanted: fn(&MemberState) -> bool| receivers().filter(|s| wanted(s)).count();
        let (permits, blocked, slow) =
            (count(|s| s.permits <= 0), count(|s| s.blocked), count(|s| !s.writable));
        Some(stands(if blocked == number {
            format!("all {number} consumers hold as many unacknowledged messages as they may")
        } else if slow == number {
            format!("the connections of all {number} consumers take no more bytes: the clients do not read")
        } else if permits == number {
            format!(
                "all {number} consumers are out of permits: their receiver queues are full and the applications take nothing"
            )
        } else {
            format!(
                "none of {number} consumers can take a message: {permits} without permits, \
                 {blocked} with too many unacknowledged messages, {slow} with a full connection"
            )
        }))
    }

    fn why_of_entries(&self, cx: &Context<'_>) -> Option<Reason> {
        if let Some(at) = self.reads.deadline() {
            let ms = at.saturating_sub(cx.now).as_millis();
            return Some(stands(format!("entries could not be read from the bookies; next try in {ms} ms")));
        }
        if self.reads.pending() != (false, false) {
            return Some(flowing("entries are being read from the bookies"));
        }
        if self.preparation.as_ref().is_some_and(|preparation| preparation.is_running()) {
            return Some(flowing(
                "entries are being converted or filtered; if this lasts, other clients of this tenant do not read their messages",
            ));
        }
        let unread = cx.topic.is_readable(self.read_position);
        if let Some(error) = self.departing.last_error() {
            return Some(stands(format!(
                "{} dead letters could not be stored: {error}",
                self.departing.len()
            )));
        }
        let waiting = self.dispatcher.waiting();
        if waiting.contains_key(&WaitsFor::Nothing) {
            return None;
        }
        if let Some((what, entries)) = waiting.iter().max_by_key(|(_, entries)| **entries)
            && (!unread || self.dispatcher.look_ahead_is_full())
        {
            let more = match unread {
                true => "; so many are held back that no further ones are looked at",
                false => "",
            };
            return Some(stands(format!("{entries} entries wait {}{more}", self.describe(*what))));
        }
        if unread {
            return None;
        }
        let delayed = self.delayed.len() as u64;
        let due = self.delayed.next_due().map(|due| {
            format!("{delayed} entries are delayed; the first falls due at {}", iso8601(due.unsigned_abs()))
        });
        Some(match (self.backlog(cx.ledgers()).saturating_sub(delayed), due) {
            (0, Some(due)) => stands(format!("all {due}")),
            (held, Some(due)) => stands(format!("{due}; consumers have the other {held}, not acknowledged")),
            _ if cx.now_ms < self.counters.last_acked_ms + AT_WORK_MS => {
                flowing("every message was delivered, and the consumers are acknowledging them")
            }
            _ => stands("every message was delivered and is not acknowledged: the consumers have them"),
        })
    }

    fn describe(&self, what: WaitsFor) -> String {
        let name = |id: ConsumerId| self.consumers.get(&id).map_or("?", |consumer| &*consumer.name);
        match what {
            WaitsFor::Owner => "for a consumer whose hash ranges cover their keys".into(),
            WaitsFor::Draining(id) => format!(
                "because consumer '{}' has not acknowledged earlier messages of their keys, which belong to others now",
                name(id)
            ),
            WaitsFor::Consumer(id) => {
                format!(
                    "for consumer '{}', to which their keys belong and which can take nothing now",
                    name(id)
                )
            }
            WaitsFor::Nothing => "for nothing".into(),
        }
    }

    fn evidence(&self, list: &LedgerList) -> Value {
        let waiting = self.dispatcher.waiting();
        let waiting = waiting.iter().map(|(what, entries)| {
            json!({
                "entries": entries,
                "waiting": self.describe(*what),
            })
        });
        let (_, holes) = self.cursor.ranges(0);
        let active = self.dispatcher.active().and_then(|id| self.consumers.get(&id));
        json!({
            "type": self.kind.name(),
            "backlogEntries": self.backlog(list),
            "storedEntries": list.count_after(list.earliest()),
            "deliveredMessages": self.counters.out.messages,
            "markDelete": self.cursor.mark_delete().to_string(),
            "readPosition": self.read_position.to_string(),
            "acknowledgedRanges": holes,
            "delayedEntries": self.delayed.len(),
            "departingDeadLetters": self.departing.len(),
            "replayEntries": self.dispatcher.replay_len(),
            "unackedMessages": self.dispatcher.unacked_total().0,
            "activeConsumer": active.map(|consumer| consumer.name.to_string()),
            "consumers": self.dispatcher.member_states(),
            "waiting": waiting.collect::<Vec<_>>(),
            "lastConsumed": iso8601(self.counters.last_consumed_ms),
            "lastAcknowledged": iso8601(self.counters.last_acked_ms),
        })
    }
}
