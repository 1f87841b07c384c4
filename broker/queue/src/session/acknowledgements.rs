//! Groups the acknowledgements of a commit by queue, and decides whether the commit needs a transaction of the broker. No IO.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use magnetar_broker_topic::transactions::Claim;

use crate::contract::{LinkId, Request};
use crate::definition::Queue;
use crate::links::Links;

/// The acknowledgements of a commit at the queues that store them. The client settles all others after the commit.
#[derive(Default)]
pub struct Acknowledgements {
    by_queue: BTreeMap<u64, QueueAcknowledgements>,
}

/// The acknowledgements of a commit at one queue.
pub struct QueueAcknowledgements {
    pub queue: Arc<Queue>,
    deliveries: Vec<(LinkId, u64)>,
}

impl Acknowledgements {
    /// Adds a message if its queue stores acknowledgements. Returns false if the queue has ended or has taken the message back.
    pub fn add<T>(&mut self, links: &Links<T>, link: LinkId, message: u64) -> bool {
        let Some(queue) = links.queue_holding(link, message) else { return false };
        if queue.has_stored_cursor() {
            let new = || QueueAcknowledgements { queue: Arc::clone(queue), deliveries: Vec::new() };
            self.by_queue.entry(link.queue).or_insert_with(new).deliveries.push((link, message));
        }
        true
    }

    pub fn is_empty(&self) -> bool {
        self.by_queue.is_empty()
    }

    pub fn message_count(&self) -> usize {
        self.queues().map(|at_queue| at_queue.deliveries.len()).sum()
    }

    /// Returns whether the broker's transaction acknowledges the messages that came over this link.
    pub fn covers(&self, link: LinkId) -> bool {
        self.by_queue.contains_key(&link.queue)
    }

    /// Returns whether a commit with one copy for each of these queues needs a [`Commit`](crate::Commit). A single append is
    /// atomic by itself.
    pub fn need_transaction<'a>(&self, copies: impl Iterator<Item = &'a Arc<Queue>>) -> bool {
        !self.is_empty() || copies.filter(|queue| queue.is_stored()).count() > 1
    }

    pub fn queues(&self) -> btree_map::Values<'_, u64, QueueAcknowledgements> {
        self.by_queue.values()
    }
}

impl QueueAcknowledgements {
    /// Returns whether the client still holds all the messages.
    pub fn are_held<T>(&self, links: &Links<T>) -> bool {
        self.deliveries.iter().all(|(link, message)| links.queue_holding(*link, *message).is_some())
    }

    /// Returns the request that makes the acknowledgements part of a transaction.
    pub fn request(&self, claim: &Claim) -> Request {
        let messages = self.deliveries.iter().map(|(_, message)| *message).collect();
        Request::AcknowledgeIn { messages, claim: Box::new(claim.clone()) }
    }
}
