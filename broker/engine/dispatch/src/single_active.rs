//! Dispatches Exclusive and Failover subscriptions. One consumer at a time receives messages, and entries are
//! not tracked individually.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_proto_base::ids::Position;

use super::members::{Member, Members};
use super::ring::choose_by_topic;
use super::{Action, Attempts, ConsumerId, ConsumerSpec, EntryInfo, JoinError, Offer, Want};

/// Delay before a newly active consumer gets its first message, if the previously active consumer is still
/// connected. The delay lets that consumer's in-flight acknowledgements arrive
/// (`activeConsumerFailoverDelayTimeMillis`).
pub(crate) const FAILOVER_DELAY: Duration = Duration::from_secs(1);

/// Maximum delay before a new Failover consumer is notified whether it is active. The notification normally
/// waits for the consumer's first permits, because some clients drop commands that arrive before they have
/// processed the subscribe response. Other clients grant no permits until the application asks for a message.
pub(crate) const NOTICE_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum number of entries whose redeliveries are counted. Clients supply the positions, which need not
/// exist. Entries beyond the limit are not counted.
const COUNTED_MAX: usize = 10_000;

/// The rule that chooses the active consumer.
#[derive(Clone, Debug)]
pub enum ActiveRule {
    /// Only one consumer may be connected.
    Exclusive,
    /// The rule for partition N: of the consumers with the highest priority, sorted by name, the one at index
    /// N modulo their number is active.
    Partition(u32),
    /// The rule for a non-partitioned topic: the hash of the topic name selects from a hash ring of the
    /// consumers with the highest priority.
    Topic(String),
}

/// The dispatcher of an Exclusive or Failover subscription.
#[derive(Debug)]
pub struct SingleActive {
    rule: ActiveRule,
    members: Members,
    active: Option<ConsumerId>,
    /// New Failover consumers that have not been notified whether they are active, each with the deadline for
    /// that notification.
    newcomers: BTreeMap<ConsumerId, Duration>,
    /// The time until which dispatch is paused after a change of the active consumer.
    resume_at: Option<Duration>,
    pub(super) attempts: Attempts,
}

impl SingleActive {
    pub fn new(rule: ActiveRule) -> Self {
        SingleActive {
            rule,
            members: Members::default(),
            active: None,
            newcomers: BTreeMap::new(),
            resume_at: None,
            attempts: Attempts::default(),
        }
    }

    pub fn is_exclusive(&self) -> bool {
        matches!(self.rule, ActiveRule::Exclusive)
    }

    pub fn active(&self) -> Option<ConsumerId> {
        self.active
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }

    pub(super) fn members_mut(&mut self) -> &mut Members {
        &mut self.members
    }

    pub(super) fn add(&mut self, spec: ConsumerSpec, now: Duration) -> Result<Vec<Action>, JoinError> {
        if self.is_exclusive()
            && let Some(holder) = self.active
        {
            return Err(JoinError::Busy { holder });
        }
        let before = self.active;
        self.members.add(&spec);
        if !self.is_exclusive() {
            self.newcomers.insert(spec.id, now + NOTICE_DELAY_MAX);
        }
        self.elect();
        Ok(self.changed(before, now))
    }

    pub(super) fn remove(&mut self, id: ConsumerId, now: Duration) -> Vec<Action> {
        let before = self.active;
        self.members.remove(id);
        self.newcomers.remove(&id);
        self.elect();
        self.changed(before, now)
    }

    /// Grants a consumer more permits. Its first permits show that the client is ready, so it is then
    /// notified whether it is active.
    pub(super) fn flow(&mut self, id: ConsumerId, permits: u32) -> Vec<Action> {
        self.members.flow(id, permits);
        self.newcomers.remove(&id).map(|_| self.notice(id)).into_iter().collect()
    }

    fn notice(&self, id: ConsumerId) -> Action {
        Action::Notify { consumer: id, active: self.active == Some(id) }
    }

    fn elect(&mut self) {
        let mut best: Vec<&Member> = self.members.as_slice().iter().collect();
        let Some(top) = best.first().map(|m| m.priority) else {
            self.active = None;
            return;
        };
        best.retain(|m| m.priority == top);
        best.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        let at = match &self.rule {
            ActiveRule::Exclusive => 0,
            ActiveRule::Partition(n) => *n as usize % best.len(),
            ActiveRule::Topic(topic) => {
                let names: Vec<&str> = best.iter().map(|m| &*m.name).collect();
                choose_by_topic(&names, topic).unwrap_or(0)
            }
        };
        self.active = Some(best[at].id);
    }

    fn changed(&mut self, before: Option<ConsumerId>, now: Duration) -> Vec<Action> {
        if self.active == before {
            return Vec::new();
        }
        // A consumer that has left sends no more acknowledgements, so there is no need to wait for it.
        let displaced = before.is_some_and(|id| self.members.get(id).is_some());
        self.resume_at = (displaced && self.active.is_some()).then(|| now + FAILOVER_DELAY);
        let mut actions = Vec::new();
        if !self.is_exclusive() {
            let notified = self.members.as_slice().iter().filter(|m| !self.newcomers.contains_key(&m.id));
            actions.extend(notified.map(|m| self.notice(m.id)));
        }
        actions.push(Action::Rewind);
        actions
    }

    /// Rewinds the subscription if the active consumer requests redelivery. Requests from other consumers are
    /// ignored.
    pub(super) fn redeliver(&mut self, id: ConsumerId) -> Vec<Action> {
        if self.active == Some(id) { vec![Action::Rewind] } else { Vec::new() }
    }

    /// Increments the redelivery counts of these entries, if the request comes from the active consumer.
    pub(super) fn count(&mut self, id: ConsumerId, positions: &[Position]) {
        if self.active != Some(id) {
            return;
        }
        for position in positions {
            if self.redeliveries(*position) > 0 || self.attempts.len() < COUNTED_MAX {
                self.attempts.add_one((*position).into());
            }
        }
    }

    fn redeliveries(&self, position: Position) -> u32 {
        self.attempts.of(position.into())
    }

    pub(super) fn acked(&mut self, position: Position) {
        self.attempts.forget(position);
    }

    pub(super) fn resumes_at(&self) -> Option<Duration> {
        self.resume_at
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.newcomers.values().copied().chain(self.resume_at).min()
    }

    /// Sends overdue active-consumer notifications and ends the failover delay. It rewinds a second time,
    /// because acknowledgements may have arrived during the delay.
    pub(super) fn on_timer(&mut self, now: Duration) -> Vec<Action> {
        let silent: Vec<_> = self.newcomers.extract_if(.., |_, at| *at <= now).collect();
        let mut actions: Vec<_> = silent.into_iter().map(|(id, _)| self.notice(id)).collect();
        if self.resume_at.is_some_and(|at| at <= now) {
            self.resume_at = None;
            actions.push(Action::Rewind);
        }
        actions
    }

    fn receiver(&self) -> Option<ConsumerId> {
        let active = self.active.filter(|_| self.resume_at.is_none())?;
        self.members.available(active).then_some(active)
    }

    /// Returns the active consumer and its permits, if it can receive now and no entry from `position` on has
    /// a redelivery count.
    pub(super) fn stream_from(&self, position: Position) -> Option<(ConsumerId, u64)> {
        let receiver = self.receiver()?;
        let permits = u64::try_from(self.members.get(receiver)?.permits).ok()?;
        let untouched = self.attempts.last().is_none_or(|last| last < position);
        untouched.then_some((receiver, permits))
    }

    pub(super) fn streamed(&mut self, messages: u64) {
        let messages = i64::try_from(messages).unwrap_or(i64::MAX);
        if let Some(m) = self.active.and_then(|active| self.members.get_mut(active)) {
            m.permits = m.permits.saturating_sub(messages);
        }
    }

    pub(super) fn want(&mut self) -> Want {
        if self.receiver().is_some() { Want::New } else { Want::Nothing }
    }

    pub(super) fn offer(&mut self, entry: &EntryInfo) -> Offer {
        let Some(consumer) = self.receiver() else { return Offer::Refused };
        if let Some(m) = self.members.get_mut(consumer) {
            m.permits -= i64::from(entry.messages);
        }
        Offer::Send { consumer, redelivery_count: self.redeliveries(entry.position) }
    }
}
