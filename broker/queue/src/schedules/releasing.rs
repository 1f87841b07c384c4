//! Releases messages to one target, and replaces their entries in the schedule log, in one transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_metadata::access::{LostAccess, Permission, Scope};
use magnetar_broker_metadata::records::topic_routing_key;
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::transactions::Claim;
use magnetar_broker_topic::{Acks, ConsumerKey, Handle};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};

use super::held::{Held, Target};
use super::lanes::PAUSE_MS_MAX;
use super::postponed::Postponed;
use super::{SUBSCRIPTION, log_of};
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
    pub(super) name: TopicName,
    pub(super) topic: Handle,
    /// Releases share this lock while they replace entries. An order has it alone, and so sees each message once.
    pub(super) turn: RwLock<()>,
    /// Only a holder of `turn` adds to these, so a cancelled message is not added again.
    pub(super) postponed: Mutex<Postponed>,
    /// The runner's consumer while it has one. An acknowledgement in a transaction needs it.
    pub(super) consumer: watch::Sender<Option<ConsumerKey>>,
}

/// The reason why a target has not taken its messages.
pub(super) struct Refused(pub(super) QueueError);

pub(super) fn unavailable(reason: impl std::fmt::Display) -> QueueError {
    ErrorCode::Unavailable.because(reason)
}

pub(super) fn acks_of(positions: impl IntoIterator<Item = Position>) -> Acks {
    let entries = positions.into_iter().map(|position| MessageId::from(position).into()).collect();
    Acks { cumulative: false, entries }
}

impl Log {
    /// Releases the messages that are due, unless they are postponed, and writes the others again. A message that is too large
    /// for its target is kept until it fits, and one whose sender has lost its access is parked. Later ones wait for neither.
    pub(super) async fn release(
        &self,
        key: ConsumerKey,
        target: &Target,
        messages: &[Held],
        postponed_to: Option<u64>,
    ) -> Result<Result<(), Refused>, QueueError> {
        let service = &self.layer.service;
        let mut messages = self.still_held(messages.iter().collect()).await?;
        while !messages.is_empty() {
            let now_ms = service.clock.unix_ms();
            let is_due = |held: &Held| postponed_to.is_none() && held.schedule.next.due_ms <= now_ms;
            let mut due = Vec::from_iter(messages.iter().copied().filter(|held| is_due(held)));
            let mut queue = None;
            if !due.is_empty() {
                queue = match self.find(target).await {
                    Ok(found) => found,
                    Err(error) => return Ok(Err(Refused(error))),
                };
            }
            let mut parked = BTreeMap::new();
            for held in due.iter().filter(|_| queue.is_some()) {
                match self.lost_access(held).await {
                    Ok(lost) => parked.extend(lost.map(|lost| (held.position, lost.to_string()))),
                    Err(unknown) => return Ok(Err(Refused(unknown))),
                }
            }
            due.retain(|held| !parked.contains_key(&held.position));
            let (mut copies, oversized) = self.copies_for(queue.as_deref(), &due, now_ms).await;
            let commit = Commit::begin(Arc::clone(service), None, service.random.next_u64())
                .await
                .map_err(unavailable)?;
            // The log joins the transaction only afterwards, because that hides its later entries.
            if let Some(queue) = queue.as_ref().filter(|queue| queue.is_stored())
                && let Err(error) =
                    self.publish(queue, std::mem::take(&mut copies), Some(commit.claim())).await
            {
                return Ok(Err(Refused(error)));
            }
            let turn = self.turn.read().await;
            let count = messages.len();
            messages = self.still_held(messages).await?;
            if messages.len() < count {
                // The abort takes the copies of the cancelled messages back.
                continue;
            }
            let mut successors = Vec::new();
            for held in &messages {
                let schedule = &held.schedule;
                if let Some(reason) = parked.get(&held.position) {
                    successors.push(held.parked(reason.clone(), now_ms));
                    continue;
                }
                if oversized.contains(&held.position) {
                    successors.push(held.successor(schedule.next, now_ms + PAUSE_MS_MAX, now_ms));
                    continue;
                }
                let next = if is_due(held) {
                    // A message ends with its queue.
                    queue.as_ref().and_then(|_| schedule.timing.after(schedule.next, now_ms))
                } else {
                    Some(schedule.next)
                };
                successors.extend(next.map(|next| held.successor(next, postponed_to.unwrap_or(0), now_ms)));
            }
            self.publish(&log_of(self.name.namespace()), successors, Some(commit.claim())).await?;
            let acks = acks_of(messages.iter().map(|held| held.position));
            self.topic.ack_in(key, acks, commit.claim()).await.map_err(unavailable)?;
            commit.end(true).await.map_err(unavailable)?;
            for held in &messages {
                match postponed_to {
                    Some(returns_ms) => self.postponed.lock().add(held, returns_ms),
                    None => self.postponed.lock().remove(held),
                }
            }
            drop(turn);
            if let Some(reason) = parked.values().next() {
                tracing::warn!(topic = %self.name, ?target, count = parked.len(), reason, "parked scheduled messages; an administrator can resume or remove them");
            }
            // A queue in memory cannot join a transaction, and may lose its messages anyway.
            if let Some(queue) = &queue
                && let Err(error) = self.publish(queue, copies, None).await
            {
                tracing::info!(topic = %self.name, %error, "a queue in memory did not take its scheduled messages; dropping them");
            }
            break;
        }
        Ok(Ok(()))
    }

    /// Returns the reason why a message's sender must not send it now, if there is one.
    pub(super) async fn lost_access(&self, held: &Held) -> Result<Option<LostAccess>, QueueError> {
        let permission = Permission::Produce(Scope::Topic(self.topic_of(&held.schedule.target)?.whole()));
        self.layer.service.access.lost_access(&held.schedule.login(), &permission).await.map_err(unavailable)
    }

    /// Waits until the runner has a consumer, and returns its key.
    pub(super) async fn consumer_key(&self) -> Result<ConsumerKey, QueueError> {
        let mut keys = self.consumer.subscribe();
        let attached = async { keys.wait_for(Option::is_some).await.ok().and_then(|key| *key) };
        let key = self.layer.within(PUBLISH_TIMEOUT, attached).await.flatten();
        key.ok_or_else(|| unavailable("the scheduler has not started yet"))
    }

    fn topic_of(&self, target: &Target) -> Result<TopicName, QueueError> {
        target.topic(self.name.namespace()).ok_or_else(|| unavailable("the name is not valid"))
    }

    /// Returns the copies that a queue gets, and the positions of the messages that are too large for it.
    async fn copies_for(
        &self,
        queue: Option<&Queue>,
        due: &[&Held],
        now_ms: u64,
    ) -> (Vec<Bytes>, BTreeSet<Position>) {
        let mut copies = Vec::new();
        let mut oversized = BTreeSet::new();
        let Some(queue) = queue else { return (copies, oversized) };
        // Only a retry reads the policies. Without them, the queue itself refuses the message.
        let mut bytes_max = None;
        if queue.is_stored() && due.iter().any(|held| held.is_postponed()) {
            let policies = self.layer.service.policies.of(&queue.topic).await;
            bytes_max = policies.ok().and_then(|policies| policies.message_bytes_max);
        }
        for held in due {
            let copy = held.released(now_ms);
            if bytes_max.is_some_and(|bytes_max| copy.len() > bytes_max) {
                oversized.insert(held.position);
            } else {
                copies.push(copy);
            }
        }
        if !oversized.is_empty() {
            tracing::warn!(topic = %queue.topic, count = oversized.len(), "keeping scheduled messages that are too large; cancel them, or raise the topic's maxMessageSize policy");
        }
        (copies, oversized)
    }

    /// Leaves out the messages that were cancelled.
    async fn still_held<'a>(&self, messages: Vec<&'a Held>) -> Result<Vec<&'a Held>, QueueError> {
        let positions = messages.iter().map(|held| held.position).collect();
        let states = self.topic.unacknowledged(SUBSCRIPTION, positions).await.map_err(unavailable)?;
        Ok(messages
            .into_iter()
            .zip(states)
            .filter(|(_, state)| state.is_some())
            .map(|(held, _)| held)
            .collect())
    }

    /// Returns a target's queue, or `None` if the metadata store confirms that it was deleted.
    pub(super) async fn find(&self, target: &Target) -> Result<Option<Arc<Queue>>, QueueError> {
        let namespace = self.name.namespace();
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

    /// Returns when a queue has stored all entries, or has refused one.
    pub(super) async fn publish(
        &self,
        queue: &Arc<Queue>,
        entries: Vec<Bytes>,
        claim: Option<Claim>,
    ) -> Result<(), QueueError> {
        let mut links = Links::new(&self.layer);
        let mut unconfirmed = entries.len();
        for entry in entries {
            links.publish(queue, entry, claim.clone().map(Box::new), ());
        }
        let confirm = async {
            while unconfirmed > 0 {
                match links.next().await {
                    LinkEvent::Published((), Outcome::Stored) => unconfirmed -= 1,
                    LinkEvent::Published((), Outcome::Failed(error)) => return Err(error),
                    LinkEvent::Published((), Outcome::Dropped | Outcome::QueueEnded) => {
                        return Err(ErrorCode::Refused
                            .because(format_args!("{} is full or was deleted", queue.describe())));
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        self.layer.within(PUBLISH_TIMEOUT, confirm).await.unwrap_or_else(|| Err(queue.timed_out()))
    }
}
