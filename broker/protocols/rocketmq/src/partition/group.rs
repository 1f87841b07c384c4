//! Keeps a consumer group's offset in one partition, and serves its pulls.
//!
//! The offset is stored as the durable subscription of the group's name. If an operator or a policy moves the
//! subscription, the group's consumers are told to follow it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::{ResetEpoch, TopicError};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Partition;
use super::popping::Engine;
use super::reading::{Found, Purpose};
use crate::calls::{Answer, GroupWork, Pull, Pulled, Reply};
use crate::failure::{Kind, Outcome};
use crate::filter::STEPS_PER_TURN;
use crate::{RocketMqBroker, names};

/// Interval at which a group in use compares its offset with the subscription, although it has nothing to store.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a waiting pull checks whether its group is still paused.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Time without a request after which a group is no longer kept in memory.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// A new group starts at the first message of a queue that has at most this many, or whose first message is this recent.
/// RocketMQ does so while that message is likely to be in the page cache.
const YOUNG_MESSAGES: u64 = 1_000_000;
const YOUNG_MS: u64 = 3_600_000;

pub(super) struct Group {
    pub(super) name: String,
    pub(super) progress: Mutex<Progress>,
    /// Wakes the waiting pulls when the group has moved.
    changed: Notify,
    /// Serializes the reads and writes of the subscription.
    storing: tokio::sync::Mutex<()>,
    /// The attachment to the topic's engine while the group pops, and the lock under which it is made.
    pub(super) engine: Mutex<Option<Arc<Engine>>>,
    pub(super) attaching: tokio::sync::Mutex<()>,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The subscription's offset when it was last read, if it existed.
    stored: Option<u64>,
    /// The last offset that a consumer has committed, and whether it is still to be stored. No response reports it.
    committed: Option<u64>,
    is_dirty: bool,
    /// The offset to which the group was moved. Commits are ignored until a consumer has learnt of it.
    moved_to: Option<u64>,
    /// The reset that `moved_to` includes. The topic refuses commits until it is cleared.
    reset: Option<ResetEpoch>,
    /// Whether the last pop was ordered.
    pub(super) is_ordered: bool,
    /// Whether a consumer has pulled since the last pop. The engine stays attached when a group changes its mode.
    is_pulling: bool,
    /// Whether the last pull has found the subscription paused.
    is_paused: bool,

    checked_at: Option<Duration>,
    used_at: Duration,
    /// The time until which the last pull or pop shows that a consumer is there.
    consumed_until: Duration,
}

/// The recent activity of a group's consumers.
pub(crate) struct Activity {
    pub(crate) is_consumed: bool,
    pub(crate) lock_holder: Option<String>,
}

impl Progress {
    fn commit(&mut self, offset: u64) {
        // An earlier commit of the same offset may have been cut to the end of the queue.
        let is_known = self.committed == Some(offset) && self.stored == Some(offset);
        if self.moved_to.is_none() && !is_known {
            self.committed = Some(offset);
            self.is_dirty = true;
        }
    }

    fn move_to(&mut self, offset: u64) {
        self.committed = Some(offset);
        self.is_dirty = false;
        self.moved_to = Some(offset);
    }

    /// Takes note of the subscription's offset and its pending reset. Returns whether something else has moved it.
    fn compare(&mut self, current: Option<u64>, reset: Option<ResetEpoch>) -> bool {
        let is_new_reset = std::mem::replace(&mut self.reset, reset) != reset && reset.is_some();
        match (std::mem::replace(&mut self.stored, current), current) {
            (Some(_), None) => (self.committed, self.is_dirty) = (None, false),
            (before, Some(current)) if is_new_reset || before.is_some_and(|before| before != current) => {
                self.move_to(current)
            }
            _ => return false,
        }
        true
    }

    /// Returns the offset to store.
    fn due(&self) -> Option<u64> {
        self.committed.filter(|_| self.is_dirty)
    }

    /// Records that an offset is durable. It stays due until then, so that a repeated commit waits for it too.
    fn confirm(&mut self, offset: u64) {
        self.is_dirty &= self.committed != Some(offset);
    }
}

impl Group {
    pub(super) fn new(name: &str) -> Group {
        Group {
            name: name.to_owned(),
            progress: Mutex::default(),
            changed: Notify::new(),
            storing: Default::default(),
            engine: Mutex::default(),
            attaching: Default::default(),
        }
    }

    pub(super) fn is_idle(&self, now: Duration) -> bool {
        now > self.progress.lock().used_at + IDLE_TIME
    }

    pub(super) fn activity(&self, now: Duration, lock_holder: Option<String>) -> Activity {
        Activity { is_consumed: now < self.progress.lock().consumed_until, lock_holder }
    }

    /// Each kind of work has its own box, so that a pull does not allocate and copy the large futures of the others.
    pub(super) async fn work(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        work: &GroupWork,
    ) -> Outcome<Reply> {
        let now = rocketmq.now();
        {
            let mut progress = self.progress.lock();
            progress.used_at = now;
            if let GroupWork::Pop(pop) = work {
                progress.is_ordered = pop.is_ordered;
            }
            match work {
                GroupWork::Pull(_) | GroupWork::Pop(_) => {
                    progress.is_pulling = matches!(work, GroupWork::Pull(_));
                    progress.consumed_until = progress.consumed_until.max(now + 5 * CHECK_INTERVAL)
                }
                GroupWork::Wait { timeout, .. } => progress.consumed_until = now + *timeout + CHECK_INTERVAL,
                _ => {}
            }
        }
        match work {
            GroupWork::Pull(pull) => Box::pin(self.pull(rocketmq, partition, pull)).await,
            GroupWork::Wait { offset: Some(offset), timeout } => {
                let wait = Box::pin(self.wait_for_pull(rocketmq, partition, *offset));
                _ = rocketmq.within(*timeout, wait).await;
                Ok(Answer::Done.into())
            }
            other => Box::pin(self.work_without_pull(rocketmq, partition, other, now)).await,
        }
    }

    async fn work_without_pull(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        work: &GroupWork,
        now: Duration,
    ) -> Outcome<Reply> {
        match work {
            GroupWork::Pull(_) | GroupWork::Wait { offset: Some(_), .. } => {
                unreachable!("the caller serves pulls")
            }
            GroupWork::Pop(pop) => return self.pop(rocketmq, partition, pop).await,
            GroupWork::Offset { starts_young } => {
                return Ok(Answer::Offset(self.offset(rocketmq, partition, *starts_young).await?).into());
            }
            GroupWork::Reset { unix_ms } => {
                return Ok(Answer::Offset(self.reset(rocketmq, partition, *unix_ms).await?).into());
            }
            GroupWork::Lock { client } => {
                return Ok(Answer::Flag(
                    partition.locks.lock(&partition.topic, &self.name, client, now).await?,
                )
                .into());
            }
            GroupWork::Unlock { client } => partition.locks.unlock(&self.name, client),
            // A wait without a timeout only gives the group its offset in this queue.
            GroupWork::Wait { offset: None, timeout: Duration::ZERO } => {
                self.offset_or_start(rocketmq, partition, partition.default_start(rocketmq)).await?;
            }
            GroupWork::Wait { offset: None, timeout } => {
                _ = rocketmq.within(*timeout, self.wait_for_pop()).await
            }
            GroupWork::Commit { offset } => {
                // An offset beyond the end belongs to a deleted topic of this name, so the group starts anew or stays.
                if *offset <= partition.bounds.borrow().end || *offset <= partition.log_end().await? {
                    self.progress.lock().commit(*offset);
                } else if partition.topic.subscription_index(&self.name).await?.is_none() {
                    self.progress.lock().commit(0);
                }
                if self.progress.lock().is_dirty {
                    self.store(rocketmq, partition).await?;
                }
            }
            GroupWork::Delete => {
                self.detach();
                match partition.topic.delete_subscription(&self.name, false).await {
                    Ok(()) | Err(TopicError::SubscriptionNotFound(_)) => {
                        *self.progress.lock() = Progress::default()
                    }
                    Err(error) => return Err(error.into()),
                }
            }
            GroupWork::Acknowledge { offset } => self.acknowledge(partition, *offset).await?,
            GroupWork::Hide { offset, attempt, invisible_for } => {
                if self.hide(rocketmq, partition, *offset, *attempt, *invisible_for).await?.is_none() {
                    let reason = "the message was acknowledged, deleted or delivered again since the receipt was issued";
                    return Err(Kind::StaleReceipt.because(reason));
                }
            }
            GroupWork::GiveUp { offset } => self.give_up(rocketmq, partition, *offset).await?,
        }
        Ok(Answer::Done.into())
    }

    pub(super) async fn on_tick(&self, rocketmq: &RocketMqBroker, partition: &Partition) {
        let is_due = {
            let progress = self.progress.lock();
            let now = rocketmq.now();
            progress.is_dirty
                || (now < progress.consumed_until
                    && progress.checked_at.is_none_or(|at| now >= at + CHECK_INTERVAL))
        };
        if is_due && let Err(error) = self.store(rocketmq, partition).await {
            tracing::debug!(topic = %partition.name, group = self.name, %error, "could not store a RocketMQ group's offset; retrying");
        }
        let is_consuming = {
            let progress = self.progress.lock();
            progress.stored.is_some() && rocketmq.now() < progress.consumed_until
        };
        if is_due && is_consuming {
            self.register(partition).await;
        }
        let first = self.progress.lock().stored.unwrap_or(0);
        if let Some(engine) = &*self.engine.lock() {
            engine.trim(first);
        }
    }

    /// Compares the group with its subscription, and stores its offset if that has changed.
    pub(super) async fn store(&self, rocketmq: &RocketMqBroker, partition: &Partition) -> Outcome {
        let _turn = self.storing.lock().await;
        self.store_in_turn(rocketmq, partition).await
    }

    async fn store_in_turn(&self, rocketmq: &RocketMqBroker, partition: &Partition) -> Outcome {
        self.refresh(rocketmq, partition).await?;
        let Some(offset) = self.progress.lock().due() else { return Ok(()) };
        self.move_subscription(rocketmq, partition, offset, true).await?;
        self.progress.lock().confirm(offset);
        if partition.topic.pending_reset(&self.name).await?.is_some() {
            // The reset has overtaken the commit.
            self.refresh(rocketmq, partition).await?;
        }
        Ok(())
    }

    /// Reads the subscription, and wakes the consumers if they must follow it. The caller holds `storing`.
    async fn refresh(&self, rocketmq: &RocketMqBroker, partition: &Partition) -> Outcome {
        // The offset is read second, so it is at least as new as the reset.
        let mut reset = partition.topic.pending_reset(&self.name).await?;
        let current = partition.topic.subscription_index(&self.name).await?;
        let is_pulling = self.progress.lock().is_pulling;
        let is_popping = !is_pulling && self.engine.lock().is_some();
        if let Some(epoch) = reset.take_if(|_| is_popping) {
            partition.topic.clear_pending_reset(&self.name, epoch).await?;
        }
        let mut progress = self.progress.lock();
        progress.checked_at = Some(rocketmq.now());
        if progress.compare(current, reset) {
            self.changed.notify_waiters();
        }
        if is_popping {
            // The group's own acknowledgements move the subscription, and no consumer keeps an offset.
            progress.moved_to = None;
        }
        Ok(())
    }

    /// The caller holds `storing`.
    async fn move_subscription(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        offset: u64,
        is_commit: bool,
    ) -> Outcome {
        // If this call fails or is cancelled, the next one must not take the move for an operator's.
        let existed = self.progress.lock().stored.take().is_some();
        let is_new = !existed && partition.topic.subscription_index(&self.name).await?.is_none();
        if is_new {
            // A retry topic is created by its first message, so no administrator can subscribe its group beforehand.
            let is_own_retries = names::group_of_retries(&partition.name) == Some(self.name.as_str());
            if !is_own_retries && !rocketmq.service.may_create_subscription(&partition.name).await? {
                return Err(Kind::NoGroup.because(format_args!("{} has no subscription {:?}, and its namespace does not allow subscription auto-creation", partition.name, self.name)));
            }
            rocketmq.service.messaging.count_outside_consumers(&partition.name, &partition.topic).await;
        }
        let mut reader = partition.take_reader(u64::MAX).await?;
        if is_commit {
            reader.index.commit_offset(&self.name, offset).await?;
        } else {
            reader.index.advance_subscription(&self.name, offset).await?;
        }
        partition.keep_reader(reader);
        if is_new {
            self.register(partition).await;
        }
        let current = partition.topic.subscription_index(&self.name).await?;
        self.progress.lock().stored = current;
        Ok(())
    }

    /// Lists the group in the topic's record. Until that succeeds, it keeps its messages as any subscription does.
    async fn register(&self, partition: &Partition) {
        let change = ReaderChange::Add(ReaderKind::RocketMqGroup, self.name.clone());
        if let Err(error) = partition.topic.change_readers(change).await {
            tracing::debug!(topic = %partition.name, group = self.name, %error, "could not register a RocketMQ group; retrying");
        }
    }

    /// Returns the group's offset, and creates its subscription at `start` if it has none.
    pub(super) async fn offset_or_start(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        start: impl Future<Output = Outcome<u64>>,
    ) -> Outcome<u64> {
        self.store(rocketmq, partition).await?;
        let _turn = self.storing.lock().await;
        if self.progress.lock().stored.is_none() {
            self.move_subscription(rocketmq, partition, start.await?, false).await?;
        }
        self.progress
            .lock()
            .stored
            .ok_or_else(|| Kind::Unavailable.because("the group's subscription was just deleted"))
    }

    async fn offset(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        starts_young: bool,
    ) -> Outcome<u64> {
        let stored = {
            let _turn = self.storing.lock().await;
            self.store_in_turn(rocketmq, partition).await?;
            self.progress.lock().stored
        };
        match stored {
            Some(offset) => Ok(offset),
            None if starts_young && partition.is_young(rocketmq).await? => Ok(0),
            None => Err(Kind::NotFound
                .because(format_args!("group {:?} has no offset in {}", self.name, partition.name))),
        }
    }

    async fn reset(
        &self,
        rocketmq: &RocketMqBroker,
        partition: &Partition,
        unix_ms: Option<u64>,
    ) -> Outcome<u64> {
        let offset = partition.offset_at(unix_ms.unwrap_or(u64::MAX)).await?;
        let _turn = self.storing.lock().await;
        self.move_subscription(rocketmq, partition, offset, false).await?;
        // A popping group may hold or have acknowledged later messages, although its offset stays.
        self.progress.lock().stored = None;
        self.detach();
        partition.topic.reset_to_index(&self.name, offset).await?;
        self.refresh(rocketmq, partition).await?;
        Ok(offset)
    }

    /// Returns the offset to which the group was moved, and accepts commits again.
    async fn take_move(&self, partition: &Partition) -> Outcome<Option<u64>> {
        let _turn = self.storing.lock().await;
        let reset = self.progress.lock().reset;
        if let Some(epoch) = reset {
            partition.topic.clear_pending_reset(&self.name, epoch).await?;
        }
        let mut progress = self.progress.lock();
        progress.reset = None;
        Ok(progress.moved_to.take())
    }

    async fn pull(&self, rocketmq: &RocketMqBroker, partition: &Partition, pull: &Pull) -> Outcome<Reply> {
        let filter = pull.filter.parse()?;
        let mut bounds = partition.bounds();
        if pull.offset > bounds.end {
            bounds = partition.fresh_bounds().await?;
        }
        // An offset beyond the end was never in this queue. It may be from a deleted topic, so no message is skipped for it.
        if pull.offset > partition.bounds.borrow().end {
            let next = partition.topic.subscription_index(&self.name).await?.unwrap_or(0).max(bounds.start);
            return Ok(Answer::Pulled { status: Pulled::Moved, next, bounds }.into());
        }
        // Only a group with consumers is compared with its subscription at each interval.
        let is_unchecked =
            self.progress.lock().checked_at.is_none_or(|at| rocketmq.now() >= at + CHECK_INTERVAL);
        if is_unchecked && partition.topic.pending_reset(&self.name).await?.is_some() {
            Box::pin(self.store(rocketmq, partition)).await?;
        }
        let has_moved = {
            let mut progress = self.progress.lock();
            if let Some(offset) = pull.commit {
                progress.commit(offset);
            }
            progress.moved_to.is_some()
        };
        let moved_to = if has_moved { Box::pin(self.take_move(partition)).await? } else { None };
        // A consumer may wait at an offset behind an open transaction, which another protocol's tools have given it.
        let next = moved_to
            .unwrap_or(pull.offset)
            .clamp(bounds.start, partition.bounds.borrow().end.max(bounds.start));
        if next != pull.offset {
            return Ok(Answer::Pulled { status: Pulled::Moved, next, bounds }.into());
        }
        let paused = || Ok(Answer::Pulled { status: Pulled::NothingNew, next: pull.offset, bounds }.into());
        let mut selected = Vec::new();
        let was_paused = self.progress.lock().is_paused;
        if was_paused && !self.screen(partition, &mut selected).await? {
            return paused();
        }
        let mut bytes = 0;
        let mut steps = 0;
        let collect = |found: Found| {
            if filter.selects(&found.message.properties, &mut steps) {
                bytes += found.message.body.len();
                if bytes > pull.bytes_max && !selected.is_empty() {
                    return ControlFlow::Break(Some(found));
                }
                selected.push(found);
            }
            if selected.len() < pull.count_max && steps < STEPS_PER_TURN {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(None)
            }
        };
        let next = if next < bounds.end {
            Box::pin(partition.scan(next..bounds.end, Purpose::Delivery, collect)).await?
        } else {
            next
        };
        if steps >= STEPS_PER_TURN {
            partition.account.next_turn().await;
        }
        if !selected.is_empty() && !self.screen(partition, &mut selected).await? {
            return paused();
        }
        let status = match selected.is_empty() {
            false => Pulled::Messages,
            true if next > pull.offset => Pulled::Filtered,
            true => Pulled::NothingNew,
        };
        Ok(Reply {
            answer: Answer::Pulled { status, next, bounds },
            payload: partition.encode(rocketmq, &selected),
        })
    }

    /// Removes the messages that have exceeded the topic's TTL. Returns false if the group is paused.
    async fn screen(&self, partition: &Partition, messages: &mut Vec<Found>) -> Outcome<bool> {
        let entries = messages.iter().map(|found| (found.id.position, found.message.stored_ms)).collect();
        let screening = partition.topic.screen(&self.name, entries).await?;
        self.progress.lock().is_paused = screening.is_paused;
        let mut expired = screening.expired.into_iter();
        messages.retain(|_| expired.next() != Some(true));
        Ok(!screening.is_paused)
    }

    /// Waits until a pull from `offset` may find something.
    async fn wait_for_pull(&self, rocketmq: &RocketMqBroker, partition: &Partition, offset: u64) {
        if self.progress.lock().is_paused {
            return rocketmq.service.clock.sleep(PAUSE_CHECK_INTERVAL).await;
        }
        let throttled_for = partition.readers.throttled_until.lock().saturating_sub(rocketmq.now());
        if !throttled_for.is_zero() {
            rocketmq.service.clock.sleep(throttled_for).await;
        }
        let changed = self.changed.notified();
        if self.progress.lock().moved_to.is_some() {
            return;
        }
        let mut bounds = partition.bounds.clone();
        tokio::select! {
            biased;
            () = bounds.wait_for(|bounds| bounds.stable > offset).map(drop) => {}
            () = changed => {}
            () = partition.topic.closed() => {}
        }
    }
}

impl Partition {
    /// Returns the offset after the last message whose receipt was sent, even if a transaction keeps it from consumers.
    async fn log_end(&self) -> Outcome<u64> {
        Ok(self.topic.index().await?.borrow().end)
    }

    /// Returns the offset of a new group that has not asked for the oldest message.
    pub(super) async fn default_start(&self, rocketmq: &RocketMqBroker) -> Outcome<u64> {
        Ok(if self.is_young(rocketmq).await? { 0 } else { self.bounds().end })
    }

    /// Returns whether the partition still has its first message, and is short or recent.
    async fn is_young(&self, rocketmq: &RocketMqBroker) -> Outcome<bool> {
        if self.bounds().start > 0 {
            return Ok(false);
        }
        if self.bounds().end <= YOUNG_MESSAGES {
            return Ok(true);
        }
        Ok(self
            .find(0)
            .await?
            .is_none_or(|first| rocketmq.service.clock.unix_ms() < first.message.stored_ms + YOUNG_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_does_not_undo_a_move_of_which_the_consumer_has_not_learnt() {
        let mut progress = Progress::default();
        assert!(!progress.compare(Some(10), None));
        progress.commit(12);
        assert!(progress.compare(Some(3), None), "an operator has reset the subscription");
        progress.commit(14);
        assert_eq!((progress.due(), progress.moved_to.take()), (None, Some(3)));
        progress.commit(4);
        assert_eq!(progress.due(), Some(4));
    }

    #[test]
    fn the_last_commit_is_due_until_it_is_durable() {
        let mut progress = Progress::default();
        progress.commit(4);
        progress.commit(5);
        progress.confirm(4);
        assert_eq!(progress.due(), Some(5));
        progress.confirm(5);
        progress.stored = Some(5);
        progress.commit(5);
        assert_eq!(progress.due(), None);
    }
}
