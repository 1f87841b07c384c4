//! The application behind a producer, which hands it bursts of messages.

use std::time::Duration;

use magnetar_test_history::{Event, Message, Transaction};

use super::{Context, Phase, Retry};
use crate::content::Content;
use crate::dice::Dice;
use crate::plan::{ProducerPlan, StepId};
use crate::world::{now, sleep, sleep_until};

/// The number of keys that most messages share.
const COMMON_KEYS: usize = 5;
/// The other messages have keys that rarely recur, so that compaction must keep some old messages.
const RARE_KEYS: usize = 1_000;
/// The number of messages that are sent after the cluster has healed.
const LAST_MESSAGES: u64 = 5;

pub(super) struct Application<'a> {
    context: &'a Context,
    dice: &'a Dice,
    pub(super) step: StepId,
    pub(super) plan: &'a ProducerPlan,
    /// The number of messages that have been created.
    pub(super) created: u64,
    goal: u64,
    is_last_round: bool,
    next_burst: Duration,
    /// The time at which the producer will lose its connection.
    mishap_at: Option<Duration>,
    /// The transaction of the messages that are created now.
    pub(super) transaction: Option<Transaction>,
}

/// The next thing that happens to a producer.
pub(super) enum Turn {
    Burst,
    Mishap,
}

impl<'a> Application<'a> {
    pub(super) fn new(context: &'a Context, dice: &'a Dice, step: StepId, plan: &'a ProducerPlan) -> Self {
        let goal = plan.messages;
        Self {
            context,
            dice,
            step,
            plan,
            created: 0,
            goal,
            is_last_round: false,
            next_burst: now(),
            mishap_at: None,
            transaction: None,
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.created >= self.goal
    }

    pub(super) fn expects_mishap(&self) -> bool {
        self.mishap_at.is_some()
    }

    /// Waits until the last messages are due. Returns false if they have been sent already.
    pub(super) async fn next_round(&mut self) -> bool {
        if std::mem::replace(&mut self.is_last_round, true) {
            return false;
        }
        self.context.resting_producers.add_permits(1);
        drop(self.context.phase.subscribe().wait_for(|phase| *phase >= Phase::LastMessages).await);
        self.goal = self.created + LAST_MESSAGES;
        true
    }

    /// Waits for the next burst or mishap. This method is cancel-safe.
    pub(super) async fn next_turn(&mut self) -> Turn {
        if let Some(at) = self.mishap_at {
            sleep_until(at).await;
            self.mishap_at = None;
            return Turn::Mishap;
        }
        sleep_until(if self.is_finished() { Duration::MAX } else { self.next_burst }).await;
        Turn::Burst
    }

    /// Returns the keys of the next burst of messages, and schedules what follows it.
    pub(super) fn burst(&mut self) -> Vec<String> {
        let dice = self.dice;
        let pause_max_ms = self.context.plan.duration.as_millis() as u64 * 12 / self.plan.messages;
        self.next_burst =
            now() + dice.millis(0..=if self.context.is_turbulent() { pause_max_ms } else { 100 });
        let has_mishap = self.context.is_turbulent() && dice.percent(self.plan.mishap_percent);
        self.mishap_at = has_mishap.then(|| now() + dice.latency(self.context.plan.cluster.latency * 4));
        let key = |_| format!("key-{}", dice.index(if dice.percent(10) { RARE_KEYS } else { COMMON_KEYS }));
        (0..dice.between(1..=10)).map(key).collect()
    }

    /// Creates a message and records it as sent.
    pub(super) fn create(
        &mut self,
        key: &str,
        may_be_tombstone: bool,
        not_before: Option<Duration>,
    ) -> Content {
        let message = Message { producer: self.step, number: self.created };
        self.created += 1;
        let is_tombstone = may_be_tombstone && self.dice.percent(self.plan.tombstone_percent);
        let size = if is_tombstone { 0 } else { 1 + self.dice.index(self.plan.payload_bytes_max) };
        self.context.history.record(Event::Sent {
            message,
            key: key.into(),
            bytes: size as u64,
            is_tombstone,
            not_before,
        });
        if let Some(transaction) = self.transaction {
            self.context.history.record(Event::Enlisted { transaction, message });
        }
        Content { message, key: key.into(), size }
    }

    /// Returns whether the connection is lost after the last burst. A client that takes no turns asks this instead.
    pub(super) fn take_mishap(&mut self) -> bool {
        self.mishap_at.take().is_some()
    }

    /// Waits before the next connection. A producer with mishaps sometimes stays away for long.
    pub(super) async fn back_off(&self, retry: Retry) {
        if self.context.is_turbulent() && self.dice.percent(self.plan.mishap_percent) {
            sleep(self.dice.millis(0..=40_000)).await;
        }
        if self.dice.percent(50) {
            retry.back_off(self.dice).await;
        } else {
            tracing::debug!("a producer reconnects at once: {}", retry.0);
            sleep(Duration::from_millis(1)).await;
        }
    }
}
