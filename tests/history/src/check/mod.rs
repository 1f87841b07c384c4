//! Checks a history against Magnetar's guarantees.
//!
//! The checks are functions of the plan and the history. They know nothing about how the cluster works.

mod delivery;
mod groups;
mod registers;
mod storage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::{Entry, Event, Message, Rule, Upheaval};
use crate::plan::{Action, Plan, ProducerPlan, StepId, TopicId};

#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) details: String,
    /// The messages whose events explain the violation.
    pub(crate) messages: Vec<Message>,
}

impl Violation {
    fn new(rule: Rule, messages: &[Message], details: String) -> Self {
        Self { rule, details, messages: messages.to_vec() }
    }
}

type Verdict = Result<(), Violation>;

/// Returns the first violation. Wrong data is reported before a lack of progress, which it often causes.
pub(crate) fn check(plan: &Plan, history: &[Entry]) -> Verdict {
    let model = Model::new(plan, history);
    storage::nothing_is_invented(&model)?;
    storage::positions_are_stable(&model)?;
    storage::messages_are_stored_once_and_in_order(&model)?;
    storage::deleted_messages_are_gone(&model)?;
    delivery::confirmed_acks_are_durable(&model)?;
    delivery::consumers_receive_in_order(&model)?;
    delivery::delays_are_kept(&model)?;
    delivery::expired_messages_are_gone(&model)?;
    groups::generations_exclude_each_other(history)?;
    registers::confirmed_writes_are_durable(history)?;
    for (_, event) in history {
        if let Event::Wrong { rule, details } = event {
            return Err(Violation::new(*rule, &[], details.clone()));
        }
    }
    delivery::nothing_is_lost(&model)
}

/// A history with the facts that several checks need.
struct Model<'a> {
    plan: &'a Plan,
    history: &'a [Entry],
    producers: BTreeMap<StepId, &'a ProducerPlan>,
    /// The topic of each subscription and Kafka consumer.
    readers: BTreeMap<StepId, TopicId>,
    messages: BTreeMap<Message, Lifetime>,
    windows: BTreeMap<Upheaval, Vec<Window>>,
}

struct Lifetime {
    sent: Duration,
    stored: Option<Duration>,
    not_before: Option<Duration>,
}

/// The time during which a deletion or rewind took effect.
struct Window {
    began: Duration,
    confirmed: Duration,
    /// The latest time at which any attempt can have taken effect.
    settled: Duration,
}

impl<'a> Model<'a> {
    fn new(plan: &'a Plan, history: &'a [Entry]) -> Self {
        let healed =
            history.iter().find(|(_, event)| *event == Event::Healed).map_or(Duration::MAX, |(at, _)| *at);
        let mut messages = BTreeMap::new();
        let mut windows: BTreeMap<Upheaval, Vec<Window>> = BTreeMap::new();
        for (at, event) in history {
            match *event {
                Event::Sent { message, not_before } => {
                    messages.insert(message, Lifetime { sent: *at, stored: None, not_before });
                }
                Event::Stored { message, .. } => {
                    messages.entry(message).and_modify(|lifetime| lifetime.stored = Some(*at));
                }
                Event::Completed { upheaval, began, has_unanswered_attempt } => {
                    let settled = if has_unanswered_attempt { healed } else { *at };
                    windows.entry(upheaval).or_default().push(Window { began, confirmed: *at, settled });
                }
                _ => {}
            }
        }
        let readers = plan.steps.iter().filter_map(|step| match &step.action {
            Action::Subscribe(subscription) => Some((step.id, subscription.topic)),
            Action::Fetch { topic, .. } => Some((step.id, *topic)),
            _ => None,
        });
        Self {
            plan,
            history,
            producers: plan.producers().collect(),
            readers: readers.collect(),
            messages,
            windows,
        }
    }

    fn windows(&self, upheaval: Upheaval) -> &[Window] {
        self.windows.get(&upheaval).map_or(&[], Vec::as_slice)
    }

    /// Returns whether the upheaval can have taken effect after `time`.
    fn may_follow(&self, upheaval: Upheaval, time: Duration) -> bool {
        self.windows(upheaval).iter().any(|window| window.settled >= time)
    }

    /// Returns whether a deletion can have removed the message, or made its producer store it twice.
    fn may_be_deleted(&self, message: Message) -> bool {
        let topic = self.producers[&message.producer].topic;
        self.may_follow(Upheaval::Deletion(topic), self.messages[&message].sent)
    }
}
