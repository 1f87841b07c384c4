//! Captures a topic for a backup, and ends the transactions that a restored topic was captured with.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::Capture;

use crate::actor::Topic;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::publishing::DEDUPLICATION_CURSOR;
use crate::transactions::{self, Outcome, Status, TransactionId};

/// The property of a restored topic that lists the transactions that had not ended in its log, as words of the form
/// `coordinator:number:outcome`. Their coordinators are not restored, so the backup has decided them.
const OUTCOMES_PROPERTY: &str = "magnetar.restored-outcomes";

/// Maximum time for which a capture keeps the topic from serving, while it waits for the entries in flight.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle {
    /// Captures the topic's log and all its durable cursors at one moment. Every message that was acknowledged before the
    /// call is included. A transaction that was not committed before the call may be captured as aborted.
    #[magnetar_common::boxed]
    pub async fn capture(&self) -> Result<Capture, TopicError> {
        // A commit is confirmed to its client before the topic learns of it.
        let open =
            self.run_sync(|topic| Ok((topic.base.env.coordinators.clone(), topic.base.open_transactions())));
        let (coordinators, open) = open.await?;
        let mut ended = Vec::new();
        for (id, _) in open.into_iter().filter(|(_, outcome)| outcome.is_none()) {
            let Some(coordinators) = &coordinators else { break };
            let unknown = |error| {
                TopicError::NotReady(format!("could not ask for the outcome of transaction {id}: {error}"))
            };
            if let Status::Ended(outcome) = coordinators.status(id).await.map_err(unknown)? {
                ended.push((id, outcome));
            }
        }
        self.run(|topic| {
            ended.into_iter().for_each(|(id, outcome)| topic.end_transaction(id, outcome, None));
            Box::pin(topic.capture())
        })
        .await
    }
}

impl Topic {
    async fn capture(&mut self) -> Result<Capture, TopicError> {
        // A former owner would miss the messages that the new one has acknowledged.
        let timeout = self.base.env.environment.clock.sleep(CAPTURE_TIMEOUT);
        let captured = async {
            self.base.check_owner().await?;
            self.base
                .log
                .stored_mut()?
                .capture()
                .await
                .map_err(|error| TopicError::NotReady(error.to_string()))
        };
        let mut capture = tokio::select! {
            captured = captured => captured?,
            () = timeout => return Err(TopicError::NotReady("the topic's writes did not finish in time".into())),
        };
        self.subscriptions.capture(&mut capture);
        self.compaction.iter().for_each(|compaction| compaction.capture(&mut capture));
        // These cursors hold snapshots, from which the restored topic replays its log as it does after a crash.
        let deduplication =
            self.publishing.deduplication().map(|known| (DEDUPLICATION_CURSOR, known.cursor()));
        let table =
            self.base.transactions.as_ref().and_then(|known| Some((transactions::CURSOR, known.cursor()?)));
        for (name, cursor) in deduplication.into_iter().chain(table) {
            capture.add_cursor(name, &cursor.snapshot(), Default::default(), None);
        }
        let word = |(id, outcome): (TransactionId, Option<Outcome>)| {
            format!("{}:{}:{}", id.coordinator, id.number, outcome.unwrap_or(Outcome::Aborted))
        };
        let outcomes = Vec::from_iter(self.base.open_transactions().into_iter().map(word)).join(" ");
        capture.set_property(OUTCOMES_PROPERTY, Some(outcomes).filter(|outcomes| !outcomes.is_empty()));
        Ok(capture)
    }

    /// Applies the outcomes that the topic's backup has decided. It runs at each load until all are durable.
    pub(crate) fn end_restored_transactions(&mut self) {
        let Some(words) = self.base.log.stored().ok().and_then(|ml| ml.property(OUTCOMES_PROPERTY)) else {
            return;
        };
        let parse = |word: &str| {
            let mut parts = word.split(':');
            let id = TransactionId {
                coordinator: parts.next()?.parse().ok()?,
                number: parts.next()?.parse().ok()?,
            };
            let outcome = parts.next()?;
            Some((
                id,
                [Outcome::Committed, Outcome::Aborted]
                    .into_iter()
                    .find(|known| known.to_string() == outcome)?,
            ))
        };
        let open = self.base.open_transactions();
        let mut outcomes = Vec::from_iter(words.split(' ').filter_map(parse));
        outcomes.retain(|(id, _)| open.binary_search_by_key(id, |(open, _)| *open).is_ok());
        if let (true, Ok(ml)) = (outcomes.is_empty(), self.base.log.stored_mut()) {
            ml.set_property_in_background(OUTCOMES_PROPERTY, None);
        }
        outcomes.into_iter().for_each(|(id, outcome)| self.end_transaction(id, outcome, None));
    }
}
