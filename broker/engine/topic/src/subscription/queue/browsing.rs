//! Lists the messages of a queue without taking them.

use std::collections::BTreeMap;
use std::sync::Arc;

use magnetar_broker_message::{Entry, Expansion, Form, jms};
use magnetar_proto_base::ids::Position;

use super::{all_parts, has_part};
use crate::actor::Topic;
use crate::delivery::after;
use crate::dispatch::{MessageId, Part};
use crate::error::TopicError;
use crate::handle::Handle;
use crate::request::ConsumerKey;
use crate::subscription::filter::{Filters, Selectors};
use crate::subscription::state::Subscription;
use crate::subscription::{Context, Subscriptions};

/// Reads the due and unacknowledged messages of a queue in the order of the log, including those that consumers hold. It ends
/// where the log ended at its first read.
pub struct QueueBrowser {
    topic: Handle,
    key: ConsumerKey,
    filters: Option<Arc<Filters>>,
    /// The last message that an earlier browser has returned.
    resumes_after: Option<MessageId>,
    next: Option<Position>,
    end: Option<Position>,
}

impl Handle {
    /// Returns a browser for the queue that was attached with `key`. `metadata` has its selectors, as that of a consumer.
    pub fn browse_queue(
        &self,
        key: ConsumerKey,
        metadata: &BTreeMap<String, String>,
        resumes_after: Option<MessageId>,
    ) -> Result<QueueBrowser, TopicError> {
        let selectors = Selectors::parse(metadata)?;
        let wishes = if selectors.is_all() { Vec::new() } else { vec![Arc::new(selectors)] };
        Ok(QueueBrowser {
            topic: self.clone(),
            key,
            filters: Filters::new(&BTreeMap::new(), false, wishes).map(Arc::new),
            resumes_after,
            next: resumes_after.map(|message| message.position),
            end: None,
        })
    }
}

impl QueueBrowser {
    /// Reads about `bytes_max`, and returns the selected messages with their entries in Pulsar's format, or `None` at the end.
    /// A failed call can be repeated.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Option<Vec<(MessageId, Entry)>>, TopicError> {
        let stored = self.read(bytes_max).await?;
        let Some(last) = stored.last().map(|entry| entry.position) else { return Ok(None) };
        let key = self.key;
        let filters = self.filters.clone();
        let waiting = self
            .topic
            .run_sync(move |Topic { subscriptions, state, .. }| {
                let subscription = subscriptions.queue_of(key)?;
                let cx = state.context(None);
                let unacknowledged = |entry: Entry| {
                    let parts = subscription.browsable_parts(&entry, &cx)?;
                    let attempts =
                        filters.as_ref().map(|filters| subscription.attempts_for(filters, entry.position));
                    Some((parts, attempts.unwrap_or_default(), entry))
                };
                Ok(Vec::from_iter(stored.into_iter().filter_map(unacknowledged)))
            })
            .await?;
        let converter = self.topic.converter().await?;
        let mut messages = Vec::new();
        for (parts, attempts, entry) in waiting {
            let entry = converter.convert_for_request(&[entry], Form::Pulsar).await?.remove(0);
            let mut verdict = None;
            if let Some(filters) = self.filters.clone() {
                let judge = move |entry: &Entry, expansion: &mut Expansion| {
                    filters.judge(&entry.bytes, (entry.position, None), &attempts, expansion)
                };
                verdict = Some(converter.run(entry.clone(), judge).await?);
            }
            for message in messages_of(&entry, &parts) {
                let is_selected =
                    verdict.as_ref().is_none_or(|verdict| verdict.is_wanted_by(0, &message.ack_set()));
                if is_selected && Some(message) > self.resumes_after {
                    messages.push((message, entry.clone()));
                }
            }
        }
        self.next = Some(after(last));
        Ok(Some(messages))
    }

    async fn read(&mut self, bytes_max: usize) -> Result<Vec<Entry>, TopicError> {
        let QueueBrowser { key, next, end, .. } = *self;
        let started = self.topic.run_sync(move |Topic { subscriptions, state, .. }| {
            let cx = state.context(None);
            let first = subscriptions.queue_of(key)?.first_position(cx.ledgers());
            let from = next.map_or(first, |next| next.max(first));
            let Some(mut source) = cx.source else { return Ok(None) };
            source.up_to = end.map_or(source.up_to, |end| end.min(source.up_to));
            Ok((from <= source.up_to).then(|| (source.up_to, source.read(from, bytes_max))))
        });
        let Some((end, read)) = started.await? else { return Ok(Vec::new()) };
        self.end = Some(end);
        read.await
    }
}

/// Returns the ids of an entry's messages that are in `parts`.
fn messages_of(entry: &Entry, parts: &[u64]) -> Vec<MessageId> {
    let position = entry.position;
    let size = entry.summary.num_messages;
    if !entry.summary.is_batch || size <= 1 || entry.summary.is_encrypted {
        return vec![position.into()];
    }

    let indexes = (0..size).filter(|index| has_part(parts, *index));
    indexes.map(|index| MessageId { position, part: Some(Part { index, size }) }).collect()
}

impl Subscriptions {
    fn queue_of(&self, key: ConsumerKey) -> Result<&Subscription, TopicError> {
        self.of(key).and_then(|name| self.by_name.get(name)).ok_or_else(TopicError::closed)
    }
}

impl Subscription {
    /// Returns the bit set of an entry's unacknowledged messages, or `None` if a browser skips the entry.
    fn browsable_parts(&self, entry: &Entry, cx: &Context<'_>) -> Option<Vec<u64>> {
        let position = entry.position;
        let is_gone = self.cursor.is_acked(position)
            || entry.summary.marker_type.is_some()
            || cx.topic.is_aborted(position)
            || jms::addressee_of(entry).is_some_and(|name| *name != *self.name)
            || self.queue().leaving.contains_key(&position.into())
            || self.dead_letters.holds(position.into());
        let is_due = entry.summary.deliver_at_time.is_none_or(|at_ms| at_ms <= cx.now_ms.cast_signed());
        (is_due && !is_gone).then(|| {
            self.cursor.ack_set_of(position).unwrap_or_else(|| all_parts(entry.summary.num_messages))
        })
    }
}
