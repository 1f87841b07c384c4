//! Commits a branch: reads its sends, writes them in a short transaction, and has the coordinator commit both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_core::transactions::{Branch, BranchState, Request, Response, Step};
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_broker_topic::accounts::Purpose;
use magnetar_broker_topic::transactions::{Claim, Outcome, TransactionId};
use magnetar_common::topic_name::{Domain, TopicName};

use super::sends::{Decoder, StoredSend};
use super::{XaBranch, XaError, refusal, unavailable, unexpected};
use crate::commits::Commit;
use crate::contract::Outcome as Published;
use crate::definition::Queue;
use crate::links::{LinkEvent, Links};
use crate::subscribers::Role;
use crate::topology::queue_key;

/// Time in which the queues must confirm the sends. The attempt's transaction times out after as long.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of the sends without an outcome from which no further one is sent, and the size that each counts besides its entry.
const WINDOW_BYTES: usize = 4 << 20;
const SEND_BYTES: usize = 512;

/// Number of attempts of one call, and the delay between them. They cover the move of a queue.
const ATTEMPTS_MAX: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Copies = Vec<(Bytes, Arc<Queue>)>;

impl XaBranch {
    /// Commits a prepared branch. After [`XaError::Unavailable`] it may still be prepared.
    pub async fn commit(&self) -> Result<(), XaError> {
        match self.attempt_commit(false, false).await? {
            BranchState::Ended { outcome: Outcome::Committed, is_heuristic: false } => Ok(()),
            state => Err(refusal(state)),
        }
    }

    /// Commits a branch for which [`Self::seal`] has returned true, or else rolls it back.
    pub async fn commit_in_one_phase(&self) -> Result<(), XaError> {
        let state = match self.attempt_commit(true, false).await {
            Err(XaError::Unavailable(reason)) => match self.abandon().await? {
                BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false } => {
                    return Err(XaError::RolledBack(reason));
                }
                BranchState::Prepared => return Err(XaError::Unavailable(reason)),
                state => state,
            },
            attempted => attempted?,
        };
        match state {
            BranchState::Ended { outcome: Outcome::Committed, is_heuristic: false } => Ok(()),
            state => Err(refusal(state)),
        }
    }

    /// Returns the state after the commit, or the state that does not allow it.
    pub(super) async fn attempt_commit(
        &self,
        is_one_phase: bool,
        is_heuristic: bool,
    ) -> Result<BranchState, XaError> {
        let mut attempts = 0;
        loop {
            let (coordinator, branch) = self.located_after(Step::Attempt { is_one_phase }).await?;
            let is_ready = branch.state == BranchState::Prepared || (is_one_phase && branch.is_complete());
            if !is_ready {
                return Ok(branch.state);
            }
            attempts += 1;
            match Box::pin(self.write_and_commit(coordinator, branch, is_heuristic)).await {
                Err(XaError::Unavailable(_)) if attempts < ATTEMPTS_MAX => {
                    self.layer.service.clock.sleep(RETRY_DELAY).await
                }
                committed => return committed,
            }
        }
    }

    async fn write_and_commit(
        &self,
        coordinator: u64,
        branch: Branch,
        is_heuristic: bool,
    ) -> Result<BranchState, XaError> {
        let attempt = branch.attempt;
        // A failure drops the transaction, so that it stops holding up readers. That cannot undo a commit.
        let open = attempt.map(|number| {
            Commit::adopt(
                Arc::clone(&self.layer.service),
                TransactionId { coordinator, number },
                branch.role.clone(),
            )
        });
        let _charge =
            self.layer.account_of(&self.namespace).charge(Purpose::Queues, branch.size.bytes as usize);
        let (stored, in_memory): (Copies, Copies) =
            self.read_sends(branch.parts).await?.into_iter().partition(|(_, queue)| queue.is_stored());
        // The whole namespace shares the schedule log, so that joins only after the queues that may hold the transaction up.
        let (scheduled, others): (Copies, Copies) =
            stored.into_iter().partition(|(_, queue)| is_internal(&queue.topic));
        for copies in [others, scheduled] {
            self.publish(copies, open.as_ref().map(Commit::claim)).await?;
        }
        let ended = self.known_after(Step::Commit { attempt, is_heuristic }).await?;
        let BranchState::Ended { outcome, .. } = ended.state else {
            return Err(unavailable("the commit has taken too long, or another one has overtaken it"));
        };
        if let Some(open) = open {
            open.release();
        }
        if outcome == Outcome::Committed && ended.attempt == attempt {
            self.publish_to_memory(in_memory).await;
        }
        Ok(ended.state)
    }

    async fn read_sends(&self, parts: usize) -> Result<Copies, XaError> {
        let mut decoder = Decoder::default();
        for index in 0..parts {
            let request = Request::ReadBranch(self.name.clone(), self.actor.clone(), index);
            let (_, Response::Sends(part)) = self.call(request).await? else { return Err(unexpected()) };
            decoder.add(&part).map_err(unavailable)?;
        }
        let mut queues = BTreeMap::<(String, bool), Option<Arc<Queue>>>::new();
        let mut copies = Copies::new();
        for StoredSend { target, is_queue, entry } in decoder.finish().map_err(unavailable)? {
            let key = (target, is_queue);
            let queue = match queues.get(&key).cloned() {
                Some(known) => known,
                None => self.find(&key.0, is_queue).await?,
            };
            queues.insert(key, queue.clone());
            copies.extend(queue.map(|queue| (entry, queue)));
        }
        Ok(copies)
    }

    /// Returns a target's queue, or `None` if the metadata store confirms that it was deleted.
    async fn find(&self, target: &str, is_queue: bool) -> Result<Option<Arc<Queue>>, XaError> {
        if !is_queue {
            let topic =
                TopicName::new(Domain::Persistent, self.namespace.clone(), target).map_err(unavailable)?;
            return Ok(Some(Queue::of_topic(topic, Role::Publisher)));
        }
        if let Some(queue) = self.layer.find(&self.namespace, target) {
            return Ok(Some(queue));
        }
        let service = &self.layer.service;
        let unreadable = || unavailable(format!("the record of the queue {target} cannot be read"));
        let key = queue_key(&self.namespace, target).ok_or_else(unreadable)?;
        if service.metadata.get(&key).await.map_err(unavailable)?.is_none() {
            tracing::info!(namespace = %self.namespace, queue = target, xid = self.name.xid, "a queue was deleted; dropping an XA branch's messages for it");
            return Ok(None);
        }
        service.records.refresh(&key).await.map_err(unavailable)?;
        self.layer.find(&self.namespace, target).map(Some).ok_or_else(unreadable)
    }

    /// Sends the copies for queues in memory, which cannot join a transaction. One that refuses does not affect the others.
    async fn publish_to_memory(&self, copies: Copies) {
        let mut by_queue = BTreeMap::<u64, Copies>::new();
        for (entry, queue) in copies {
            by_queue.entry(queue.id()).or_default().push((entry, queue));
        }
        for copies in by_queue.into_values() {
            if let Err(error) = self.publish(copies, None).await {
                tracing::info!(namespace = %self.namespace, %error, "a queue in memory did not take an XA branch's messages; dropping them");
            }
        }
    }

    /// Returns when the queues have stored all copies, or one has refused its copy.
    async fn publish(&self, copies: Copies, claim: Option<Claim>) -> Result<(), XaError> {
        if copies.is_empty() {
            return Ok(());
        }
        let mut links = Links::<(usize, Arc<Queue>)>::new(&self.layer);
        let mut unsent = copies.into_iter();
        let publish = async move {
            let mut window_bytes = 0;
            loop {
                while window_bytes < WINDOW_BYTES
                    && let Some((entry, queue)) = unsent.next()
                {
                    let cost = SEND_BYTES + entry.len();
                    window_bytes += cost;
                    links.publish(&queue, entry, claim.clone().map(Box::new), (cost, Arc::clone(&queue)));
                }
                if window_bytes == 0 {
                    return Ok(());
                }
                let LinkEvent::Published((cost, queue), outcome) = links.next().await else { continue };
                match outcome {
                    Published::Stored => window_bytes -= cost,
                    Published::Failed(error) => return Err(unavailable(error)),
                    Published::Dropped | Published::QueueEnded => {
                        return Err(unavailable(format!("{} is full or was deleted", queue.describe())));
                    }
                }
            }
        };
        let published = self.layer.within(PUBLISH_TIMEOUT, publish).await;
        published.unwrap_or_else(|| Err(unavailable("the queues did not confirm the messages in time")))
    }
}
