//! Releases messages to one target, and replaces their entries in the schedule log, in one transaction.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_core::scheduler::{Checked, Due, OpenLog, Sender, Source, Verdict, Verdicts, acks_of};
use magnetar_broker_metadata::access::LostAccess;
use magnetar_broker_metadata::records::topic_routing_key;
use magnetar_broker_topic::transactions::Claim;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use tokio::sync::RwLock;

use super::held::{Held, Target};
use super::log_of;
use crate::QueueLayer;
use crate::commits::Commit;
use crate::contract::Outcome;
use crate::definition::Queue;
use crate::error::{ErrorCode, QueueError};
use crate::links::{LinkEvent, Links};
use crate::subscribers::Role;

/// Time in which a queue must confirm some messages.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// A schedule log at its owner.
pub(super) struct Log {
    pub(super) layer: QueueLayer,
    pub(super) open: OpenLog,
    /// Releases share this lock while they replace entries. An order has it alone, and so sees each message once.
    pub(super) turn: RwLock<()>,
}

/// New entries, each with the position of the held one from which it is made.
pub(super) type Entries = Vec<(Position, Bytes)>;

pub(super) fn unavailable(reason: impl std::fmt::Display) -> QueueError {
    ErrorCode::Unavailable.because(reason)
}

impl Source for Log {
    type Target = Target;
    type Message = Held;
    type Error = QueueError;

    const SORTS_BACKLOG: bool = true;

    fn parse(&self, position: Position, stored: Bytes) -> Option<Due<Target, Held>> {
        let held = Held::parse(self.open.name.namespace(), position, &stored)?;
        Some(Due { target: held.schedule.target.clone(), rank: held.rank(), message: held })
    }

    fn sender_of(&self, held: &Held) -> Option<Sender> {
        Some(held.sender())
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(self.await_open_transactions())
    }

    fn release<'a>(
        &'a self,
        target: &'a Target,
        messages: Vec<Checked<Held>>,
        verdicts: &'a mut Verdicts,
    ) -> BoxFuture<'a, Result<(), QueueError>> {
        Box::pin(self.release_all_or_none(target, messages, verdicts))
    }
}

impl Log {
    /// Releases or parks the messages that are due, and writes the others again. A failure aborts the transaction. If its
    /// outcome is unknown, a retry does no harm, because only one transaction can acknowledge an entry.
    async fn release_all_or_none(
        &self,
        target: &Target,
        messages: Vec<Checked<Held>>,
        verdicts: &mut Verdicts,
    ) -> Result<(), QueueError> {
        let now_ms = self.layer.service.clock.unix_ms();
        let has_due = messages.iter().any(|checked| checked.message.is_due(now_ms));
        let queue = if has_due { self.find(target).await? } else { None };
        let Plan { positions, mut copies, successors, parking_reasons } =
            Plan::of(messages, queue.is_some(), now_ms);
        let commit = self.begin().await?;
        // The log joins the transaction only afterwards, because that hides its later entries.
        if let Some(queue) = queue.as_ref().filter(|queue| queue.is_stored()) {
            self.publish(queue, std::mem::take(&mut copies), Some(commit.claim()), verdicts).await?;
        }
        let turn = self.turn.read().await;
        let are_held = self.open.are_held(positions.clone()).await.map_err(unavailable)?;
        if are_held.contains(&false) {
            // The abort takes the copies of the cancelled messages back, and the others are retried at once.
            for (position, is_held) in positions.into_iter().zip(are_held) {
                if !is_held {
                    verdicts.insert(position, Verdict::Ended);
                }
            }
            return Ok(());
        }
        self.replace(commit, positions, successors, verdicts).await?;
        drop(turn);
        if let Some(reason) = parking_reasons.first() {
            tracing::warn!(topic = %self.open.name, ?target, count = parking_reasons.len(), reason, "parked scheduled messages; an administrator can resume or remove them");
        }
        // A queue in memory cannot join a transaction, and may lose its messages anyway.
        if let Some(queue) = &queue
            && let Err(error) = self.publish(queue, copies, None, &mut Verdicts::new()).await
        {
            tracing::info!(topic = %self.open.name, %error, "a queue in memory did not take its scheduled messages; dropping them");
        }
        Ok(())
    }

    pub(super) async fn begin(&self) -> Result<Commit, QueueError> {
        let service = &self.layer.service;
        Commit::begin(Arc::clone(service), None, service.random.next_u64()).await.map_err(unavailable)
    }

    /// Appends entries to the log, acknowledges the old ones, and commits. The caller holds `turn`.
    pub(super) async fn replace(
        &self,
        commit: Commit,
        old: Vec<Position>,
        successors: Entries,
        verdicts: &mut Verdicts,
    ) -> Result<(), QueueError> {
        let mut keys = self.open.consumer_keys();
        let attached = async { keys.wait_for(Option::is_some).await.ok().and_then(|key| *key) };
        let key = self.layer.within(PUBLISH_TIMEOUT, attached).await.flatten();
        let key = key.ok_or_else(|| unavailable("the scheduler has not started yet"))?;
        self.publish(&log_of(self.open.name.namespace()), successors, Some(commit.claim()), verdicts).await?;
        self.open.topic.ack_in(key, acks_of(old.clone()), commit.claim()).await.map_err(unavailable)?;
        commit.end(true).await.map_err(unavailable)?;
        for position in old {
            verdicts.insert(position, Verdict::Ended);
        }
        Ok(())
    }

    /// Returns the reason why a message's sender must not send it now, if there is one.
    pub(super) async fn lost_access(&self, held: &Held) -> Result<Option<LostAccess>, QueueError> {
        held.sender().lost_access(&self.layer.service).await.map_err(unavailable)
    }

    fn topic_of(&self, target: &Target) -> Result<TopicName, QueueError> {
        target.topic(self.open.name.namespace()).ok_or_else(|| unavailable("the name is not valid"))
    }

    /// Returns a target's queue, or `None` if the metadata store confirms that it was deleted.
    pub(super) async fn find(&self, target: &Target) -> Result<Option<Arc<Queue>>, QueueError> {
        let namespace = self.open.name.namespace();
        let Target::Queue(name) = target else {
            return Ok(Some(Queue::of_topic(self.topic_of(target)?, Role::Publisher)));
        };
        if let Some(queue) = self.layer.find(namespace, name) {
            return Ok(Some(queue));
        }
        let key = topic_routing_key(&self.topic_of(target)?);
        if self.layer.service.metadata.get(&key).await.map_err(unavailable)?.is_none() {
            return Ok(None);
        }
        self.layer.service.records.refresh(&key).await.map_err(unavailable)?;
        let found = self.layer.find(namespace, name);
        found
            .map(Some)
            .ok_or_else(|| unavailable(format_args!("the record of the queue {name} cannot be read")))
    }

    /// Fails unless a queue stores all entries. A message that it refuses for its own sake gets a verdict.
    pub(super) async fn publish(
        &self,
        queue: &Arc<Queue>,
        entries: Entries,
        claim: Option<Claim>,
        verdicts: &mut Verdicts,
    ) -> Result<(), QueueError> {
        let mut links = Links::new(&self.layer);
        let mut unconfirmed = entries.len();
        for (position, entry) in entries {
            links.publish(queue, entry, claim.clone().map(Box::new), position);
        }
        let confirm = async {
            let mut result = Ok(());
            while unconfirmed > 0 {
                let LinkEvent::Published(position, outcome) = links.next().await else { continue };
                unconfirmed -= 1;
                match outcome {
                    Outcome::Stored => {}
                    Outcome::Failed(error) if error.code == ErrorCode::TooLarge => {
                        verdicts.insert(position, Verdict::Refused);
                        result = Err(error);
                    }
                    Outcome::Failed(error) => return Err(error),
                    Outcome::Dropped | Outcome::QueueEnded => {
                        return Err(ErrorCode::Refused
                            .because(format_args!("{} is full or was deleted", queue.describe())));
                    }
                }
            }
            result
        };
        self.layer.within(PUBLISH_TIMEOUT, confirm).await.unwrap_or_else(|| Err(queue.timed_out()))
    }
}

/// The effects of one release.
#[derive(Default)]
struct Plan {
    positions: Vec<Position>,
    /// The entries for the target, and those for the log.
    copies: Entries,
    successors: Entries,
    parking_reasons: Vec<String>,
}

impl Plan {
    fn of(messages: Vec<Checked<Held>>, has_queue: bool, now_ms: u64) -> Plan {
        let mut plan = Plan::default();
        for Checked { message: held, lost_access } in messages {
            let schedule = &held.schedule;
            let successor = if !held.is_due(now_ms) {
                Some(held.successor(schedule.next, now_ms))
            } else if !has_queue {
                // A message ends with its queue.
                None
            } else if let Some(lost) = lost_access {
                plan.parking_reasons.push(lost.to_string());
                Some(held.parked(lost.to_string(), now_ms))
            } else {
                plan.copies.push((held.position, held.released(now_ms)));
                schedule.timing.after(schedule.next, now_ms).map(|next| held.successor(next, now_ms))
            };
            plan.positions.push(held.position);
            if let Some(entry) = successor {
                plan.successors.push((held.position, entry));
            }
        }
        plan
    }
}
