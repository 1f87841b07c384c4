//! Lists and cancels the messages of a schedule log.

use std::time::Duration;

use super::held::{Held, Target};
use super::releasing::{Log, acks_of, unavailable};
use super::{SUBSCRIPTION, ScheduleAction, ScheduleOrder, Waiting};
use crate::error::{ErrorCode, QueueError};

/// Interval at which an order checks whether the transactions before it have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Log {
    /// Carries the orders out in one pass over the log.
    pub(super) async fn answer(&self, waiting: Vec<Waiting>) {
        let (orders, replies): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        let mut refusals = vec![None; orders.len()];
        let passed = self.pass(&orders, &mut refusals).await;
        if passed.is_err() && self.topic.is_closed() {
            // The links repeat their requests at the next owner.
            return;
        }
        for (reply, refusal) in replies.into_iter().zip(refusals) {
            let _ = reply.send(refusal.map_or_else(|| passed.clone(), Err));
        }
    }

    async fn pass(
        &self,
        orders: &[ScheduleOrder],
        refusals: &mut [Option<QueueError>],
    ) -> Result<(), QueueError> {
        // The releases go on during the first wait, which may be long.
        self.await_open_transactions().await?;
        let _turn = self.turn.write().await;
        self.await_open_transactions().await?;
        let listing = self.layer.service.random.next_u64() as u32;
        let mut backlog = self.topic.backlog(SUBSCRIPTION).await.map_err(unavailable)?;
        loop {
            let entries = backlog.next().await.map_err(unavailable)?;
            if backlog.was_left() {
                return Err(ErrorCode::Refused.because("the schedule log is too long to be searched"));
            }
            if entries.is_empty() {
                return Ok(());
            }
            let mut messages = Vec::from_iter(
                entries.iter().filter_map(|entry| Held::parse(entry.position, &entry.headers_and_payload)),
            );
            let mut cancelled = Vec::new();
            for (order, refusal) in
                orders.iter().zip(refusals.iter_mut()).filter(|(_, refusal)| refusal.is_none())
            {
                if let ScheduleAction::List(targets) = &order.action {
                    let covered = Vec::from_iter(messages.iter().filter(|held| order.covers(&held.schedule)));
                    *refusal = self.list(&covered, targets, listing).await.err();
                } else {
                    cancelled.extend(messages.extract_if(.., |held| order.covers(&held.schedule)));
                }
            }
            if !cancelled.is_empty() {
                let acks = acks_of(cancelled.iter().map(|held| held.position));
                self.topic.acknowledge_for(SUBSCRIPTION, acks).await.map_err(unavailable)?;
                for held in &cancelled {
                    self.postponed.lock().remove(held);
                }
            }
        }
    }

    async fn list(&self, messages: &[&Held], targets: &[Target], listing: u32) -> Result<(), QueueError> {
        let now_ms = self.layer.service.clock.unix_ms();
        for target in targets.iter().filter(|_| !messages.is_empty()) {
            let queue = self
                .find(target)
                .await?
                .ok_or_else(|| ErrorCode::NotFound.because("the reply queue does not exist"))?;
            self.publish(&queue, messages.iter().map(|held| held.listed(listing, now_ms)).collect(), None)
                .await?;
        }
        Ok(())
    }

    /// An open transaction hides all later entries, and one of an earlier runner may still add a successor.
    pub(super) async fn await_open_transactions(&self) -> Result<(), QueueError> {
        let mut earlier: Option<Vec<_>> = None;
        loop {
            let open = self.topic.transaction_stats().await.map_err(unavailable)?.open;
            let earlier = earlier.get_or_insert_with(|| open.iter().map(|open| open.id).collect());
            if !open.iter().any(|open| earlier.contains(&open.id)) {
                return Ok(());
            }
            self.layer.service.clock.sleep(POLL_INTERVAL).await;
        }
    }
}
