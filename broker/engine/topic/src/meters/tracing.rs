//! Queues the publishes and deliveries of entries for a trace exporter. The exporter unpacks the entries, so a topic's
//! task does no more than this.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_broker_message::Entry;
use magnetar_common::budget::{ByteBudget, Ticket};
use tokio::sync::mpsc;

/// Maximum memory of the entries that wait for the exporter.
const QUEUED_BYTES_MAX: usize = 32 << 20;

/// One step of an entry through the broker.
pub struct Traced {
    pub topic: Arc<str>,
    pub entry: Entry,
    pub step: Step,
    /// The time at which the step ended, on the broker's clock.
    pub ended: Duration,
    _ticket: Ticket,
}

pub enum Step {
    /// The entry became durable. It reached the topic and the log at these times on the broker's clock.
    Published { arrived: Duration, appended: Duration },
    /// The entry was sent to a consumer of this subscription, or to a reader by index if there is none.
    Delivered { subscription: Option<Arc<str>> },
}

/// The sending end of the exporter's queue.
pub(super) struct Queue {
    sender: mpsc::UnboundedSender<Traced>,
    budget: ByteBudget,
}

impl Queue {
    pub(super) fn new() -> (Queue, mpsc::UnboundedReceiver<Traced>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Queue { sender, budget: ByteBudget::new(QUEUED_BYTES_MAX) }, receiver)
    }

    /// Queues a step, or counts it in `dropped` if the exporter is too far behind.
    pub(super) fn push(
        &self,
        topic: &Arc<str>,
        entry: &Entry,
        step: Step,
        ended: Duration,
        dropped: &AtomicU64,
    ) {
        let traced =
            |_ticket| Traced { topic: Arc::clone(topic), entry: entry.clone(), step, ended, _ticket };
        let ticket = self.budget.try_acquire(entry.bytes.len() + size_of::<Traced>());
        if ticket.is_none_or(|ticket| self.sender.send(traced(ticket)).is_err()) {
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
