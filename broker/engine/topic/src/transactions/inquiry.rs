//! Asks the coordinators about the transactions that were found at the load, or that have been open for a while.
//!
//! A coordinator sends each outcome by itself. The inquiry also ends a transaction whose coordinator has lost its
//! state, and it makes the cluster assign a coordinator that has no broker.

use std::time::Duration;

use futures::{StreamExt, stream};

use super::{Event, Status, TransactionId};
use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::request::Name;

const INQUIRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of concurrent requests of one inquiry.
const CONCURRENCY: usize = 16;

impl Handle {
    /// Applies the outcomes that the coordinators have decided for the transactions with pending acknowledgements in
    /// a subscription. A client may know of a commit before the topic does, and that commit must not acknowledge
    /// messages after a seek that the client makes to replay them.
    pub(crate) async fn end_decided_transactions(&self, subscription: Name) -> Result<(), TopicError> {
        let ask = move |topic: &mut Topic| {
            let mut requests = Vec::new();
            if let Some(coordinators) = topic.state.env.coordinators.as_deref() {
                for id in topic.subscriptions.pending_transactions(&subscription) {
                    requests.push((id, coordinators.status(id)));
                }
            }
            Ok(requests)
        };
        for (id, request) in self.run_sync(ask).await? {
            let status = request.await.map_err(|error| {
                TopicError::NotReady(format!("the outcome of transaction {id} is unknown: {error}"))
            })?;
            if let Status::Ended(outcome) = status {
                self.run_sync(move |topic| {
                    topic.end_transaction(id, outcome, None);
                    Ok(())
                })
                .await?;
            }
        }
        Ok(())
    }
}

impl Topic {
    pub(super) fn inquire_if_due(&mut self) {
        let now = self.state.now();
        let Some(transactions) = self.state.transactions.as_deref_mut() else { return };
        if transactions.is_inquiring || (transactions.table.is_empty() && transactions.inquire_at.is_none()) {
            return;
        }
        let is_recovered = || transactions.table.open.values().any(|open| open.info.is_none());
        let first_at = || if is_recovered() { now } else { now + INQUIRY_INTERVAL };
        let at = transactions.inquire_at.unwrap_or_else(first_at);
        transactions.inquire_at = (at > now).then_some(at);
        if at > now {
            return;
        }
        transactions.is_inquiring = true;
        let open = transactions.table.open.iter_mut();
        let old = Vec::from_iter(
            open.filter_map(|(id, open)| std::mem::replace(&mut open.is_old, true).then_some(*id)),
        );
        let coordinators = self.state.env.coordinators.clone();
        let events = self.state.events.clone();
        for id in &old {
            self.repeat_ending(*id);
        }
        tokio::spawn(async move {
            let ask = |id| {
                let request = coordinators.as_ref().map(|coordinators| coordinators.status(id));
                // A coordinator that is unavailable is asked again by the next inquiry.
                async move { Some((id, request?.await.ok()?)) }
            };
            let statuses: Vec<_> = stream::iter(old).map(ask).buffer_unordered(CONCURRENCY).collect().await;
            events.send(Event::Inquired(statuses.into_iter().flatten().collect()));
        });
    }

    pub(super) fn on_inquired(&mut self, statuses: Vec<(TransactionId, Status)>) {
        let now = self.state.now();
        for (id, status) in statuses {
            let transactions = self.state.transactions();
            let Some(open) = transactions.table.open.get_mut(&id) else { continue };
            match status {
                Status::Open(info) => open.info = Some(info),
                Status::Ended(outcome) => self.end_transaction(id, outcome, None),
            }
        }
        let transactions = self.state.transactions();
        transactions.is_inquiring = false;
        transactions.inquire_at = (!transactions.table.is_empty()).then_some(now + INQUIRY_INTERVAL);
    }
}
