//! Sends the durable outcome of each transaction to its participants, until all have confirmed it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_topic::transactions::{Decision, Participant};
use magnetar_common::backoff::Backoff;
use magnetar_common::crash_points::{self, CrashPoint};

use super::table::Table;
use super::{Transactions, routing};
use crate::coordinator::Coordinator;

/// Maximum number of participants of one transaction that are called at the same time.
const CONCURRENCY: usize = 64;

/// The delay before a participant is called again. It doubles after each failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

static FAILURES: FailureLog = FailureLog::new("send the outcomes of transactions to their topics and groups");

/// A durable decision and its recipients.
#[derive(Debug)]
pub(super) struct Completion {
    pub(super) decision: Decision,
    /// The topics and groups. A topic also stands for its subscriptions.
    pub(super) recipients: BTreeSet<Participant>,
}

impl Completion {
    pub(super) fn new(decision: Decision, participants: &BTreeSet<Participant>) -> Self {
        let recipient = |participant: &Participant| match participant {
            Participant::Subscription { topic, .. } => Participant::Topic(topic.clone()),
            other => other.clone(),
        };
        Completion { decision, recipients: participants.iter().map(recipient).collect() }
    }
}

/// Completes the transactions of one coordinator until it stops.
pub(super) async fn run(transactions: Arc<Transactions>, coordinator: Coordinator<Table>) {
    let Some(mut decided) = coordinator.shared().lock().take() else { return };
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(()) = running.next() => {}
            completion = decided.recv() => match completion {
                Some(completion) => running.push(complete(&transactions, &coordinator, completion)),
                // The coordinator has stopped, and its successor starts the completions again.
                None => return,
            },
        }
    }
}

async fn complete(
    transactions: &Arc<Transactions>,
    coordinator: &Coordinator<Table>,
    completion: Completion,
) {
    let Completion { decision, recipients } = completion;
    let mut left = Vec::from_iter(recipients);
    let mut backoff = BACKOFF;
    crash_points::reached(CrashPoint::TransactionDecided).await;
    loop {
        // Each round calls every recipient once, so that unavailable ones cannot hold up the others for long.
        let calls = stream::iter(left).map(|recipient| Box::pin(failed(transactions, decision, recipient)));
        left = calls.buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect().await;
        if left.is_empty() {
            return coordinator.notify(move |table| table.complete(decision.id.number)).await;
        }
        transactions.node.clock.sleep(backoff.after_failure()).await;
    }
}

/// Sends the decision to one recipient. Returns the recipient if it has not confirmed.
async fn failed(
    transactions: &Arc<Transactions>,
    decision: Decision,
    recipient: Participant,
) -> Option<Participant> {
    let Err(error) = routing::end_at(transactions, &recipient, decision).await else {
        FAILURES.succeeded();
        crash_points::reached(CrashPoint::TransactionEndedInTopic).await;
        return None;
    };
    FAILURES.failed(transactions.node.clock.now(), &format!("transaction {}", decision.id), &error);
    Some(recipient)
}
