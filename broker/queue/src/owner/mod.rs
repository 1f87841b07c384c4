//! Runs each queue as one task: on the broker that owns its topic, or on the broker in whose memory it is.
//!
//! Clients reach a queue through `links`, with the values in `contract`. The topic's engine decides who gets which message.
//! `task` translates between the two, and ends the queue.

mod browsing;
mod dead_letters;
mod delivering;
mod emptiness;
mod log;
mod paging;
mod publishing;
mod requests;
mod resends;
mod stream;
mod subscribing;
mod task;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_cluster::node::Node;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

pub(crate) use self::log::{lend_retention, registration};
use crate::QueueLayer;
use crate::contract::*;
use crate::definition::Queue;
use crate::subscribers::UNDECLARED;

/// Interval between checks for queues that have timed work to do and are not loaded.
const WAKE_INTERVAL: Duration = Duration::from_secs(10);

/// The id of a link at the queue's broker.
type ClientId = u64;

enum Input {
    Join(ClientId, Sink, Resumption),
    Command(ClientId, Command),
    Leave(ClientId),
    /// The queue's record no longer exists.
    RecordDeleted,
    PoliciesChanged,
    /// Asks for the counts. Unlike a client's request, it does not keep an idle queue loaded.
    Report(oneshot::Sender<Counts>),
}

/// The queues that run on this broker.
#[derive(Default)]
pub(crate) struct Registry {
    /// The windows and the credit of the clients bound each inbox.
    inboxes: Mutex<BTreeMap<(NamespaceName, u64), mpsc::UnboundedSender<Input>>>,
    next_client: AtomicU64,
}

/// A client's end of a link to a queue of this broker. Dropping it returns its unacknowledged messages.
pub(crate) struct LocalLink {
    inbox: mpsc::UnboundedSender<Input>,
    client: ClientId,
}

impl LocalLink {
    pub(crate) fn send(&self, command: Command) {
        // A queue that has ended has sent `Event::Closed`.
        let _ = self.inbox.send(Input::Command(self.client, command));
    }
}

impl Drop for LocalLink {
    fn drop(&mut self) {
        let _ = self.inbox.send(Input::Leave(self.client));
    }
}

impl Registry {
    pub(crate) fn on_deleted(&self, namespace: &NamespaceName, id: u64) {
        self.notify(namespace, id, Input::RecordDeleted);
    }

    pub(crate) fn on_policies_changed(&self, namespace: &NamespaceName, id: u64) {
        self.notify(namespace, id, Input::PoliciesChanged);
    }

    pub(crate) fn on_policies_of_subscribers_changed(&self, namespace: &NamespaceName) {
        let without_record = (namespace.clone(), UNDECLARED)..=(namespace.clone(), u64::MAX);
        for (_, inbox) in self.inboxes.lock().range(without_record) {
            let _ = inbox.send(Input::PoliciesChanged);
        }
    }

    fn notify(&self, namespace: &NamespaceName, id: u64, input: Input) {
        if let Some(inbox) = self.inboxes.lock().get(&(namespace.clone(), id)) {
            let _ = inbox.send(input);
        }
    }

    /// Removes a queue whose task ends. No input is sent to its inbox by a later client.
    fn remove(&self, queue: &Queue) {
        self.inboxes.lock().remove(&(queue.namespace().clone(), queue.id()));
    }
}

impl QueueLayer {
    /// Returns the counts of a queue, or `None` if it does not run on this broker.
    pub async fn report(&self, queue: &Queue) -> Option<Counts> {
        let (reply, counts) = oneshot::channel();
        self.state.queues.notify(queue.namespace(), queue.id(), Input::Report(reply));
        counts.await.ok()
    }

    /// Returns whether the task of a queue runs on this broker.
    pub fn is_running(&self, queue: &Queue) -> bool {
        self.state.queues.inboxes.lock().contains_key(&(queue.namespace().clone(), queue.id()))
    }

    /// Attaches a client to a queue of this broker, and starts the queue if necessary. `sink` reports a failure to start.
    pub(crate) fn attach_here(&self, queue: &Arc<Queue>, sink: Sink, resumption: Resumption) -> LocalLink {
        let registry = &self.state.queues;
        let client = registry.next_client.fetch_add(1, Ordering::Relaxed);
        let mut inboxes = registry.inboxes.lock();
        let inbox = inboxes.entry((queue.namespace().clone(), queue.id())).or_insert_with(|| {
            let (sender, inbox) = mpsc::unbounded_channel();
            self.spawn(task::run(self.clone(), Arc::clone(queue), resumption.place, inbox));
            sender
        });
        let _ = inbox.send(Input::Join(client, sink, resumption));
        LocalLink { inbox: inbox.clone(), client }
    }
}

/// Starts the queues of this broker that expire, limit or dead-letter messages, so that they do so without a client.
pub(crate) struct WakeQueues(pub(crate) QueueLayer);

impl Job for WakeQueues {
    const KIND: JobKind =
        JobKind::new("queue-waking", "start the queues that have timed work", WAKE_INTERVAL)
            .at_most(Duration::from_secs(30));

    fn interval(&mut self, _: &Node) -> Duration {
        WAKE_INTERVAL
    }

    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        let is_asleep = |queue: &Queue| {
            queue.is_stored() && queue.settings.needs_attention() && !self.0.is_running(queue)
        };
        // One lookup settles all queues of another broker's bundle.
        let mut foreign_bundles = HashSet::new();
        for queue in self.0.queues_where(is_asleep) {
            // A restore writes a queue's record before its topic, which must not be created in between.
            let is_here = async {
                if let Some(cluster) = &node.cluster {
                    let bundle = cluster.bundle_key(&queue.topic).await?;
                    if foreign_bundles.contains(&bundle) || node.calls.owner_of(&queue.topic).await?.is_some()
                    {
                        foreign_bundles.insert(bundle);
                        return Ok(false);
                    }
                }
                Ok::<_, JobError>(node.store.topic_exists(&queue.topic).await?)
            };
            let subject = format!("queue {}", queue.topic);
            if node.failing_jobs.attempt(Self::KIND, &subject, is_here).await == Some(true) {
                self.0.attach_here(&queue, Sink::new(drop), Resumption::default());
            }
        }
        Ok(())
    }
}
