//! Replays dead letters to their original topics, where every subscription receives them as new messages.
//!
//! A dead letter is acknowledged only after its copy is durable. A request may be retried after an error,
//! which can duplicate a message. Pulsar does not have this path.

use std::sync::{Arc, Weak};

use axum::http::StatusCode;
use axum::{Extension, Json};
use bytes::Bytes;
use magnetar_broker_cluster::calls::routes;
use magnetar_broker_core::client::{BatchWriter, EntrySchema, ProducerOptions};
use magnetar_broker_maintenance::readers;
use magnetar_broker_message::{Expansion, jms};
use magnetar_broker_metadata::access::{Denied, Permission, Scope};
use magnetar_broker_topic::{Acked, Handle, History, LetterSource, Returned, returned_within};
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Routes;
use crate::browse::Change;
use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{OptionalBody, Subscription, Topic};
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::post;
use crate::http::targets;
use crate::messages::{Browser, missing, partition_of};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route(
            "/{tenant}/{namespace}/{topic}/subscription/{subscription}/replayDeadLetters",
            post(TenantAdmin, replay),
        )
        .wrapped(|router| router.layer(Extension(ActiveReplays::default())))
}

/// The subscriptions with a replay in progress. Without this guard, a caller that times out and retries would
/// replay the same dead letters twice.
#[derive(Clone, Default)]
struct ActiveReplays(Arc<Mutex<Vec<Weak<Claim>>>>);

type Claim = (TopicName, String);

impl ActiveReplays {
    fn claim(&self, topic: &TopicName, subscription: &str) -> AdminResult<Arc<Claim>> {
        let claim = Arc::new((topic.clone(), subscription.to_owned()));
        let mut all = self.0.lock();
        all.retain(|other| other.strong_count() > 0);
        if all.iter().filter_map(Weak::upgrade).any(|other| other == claim) {
            return Err(AdminError::conflict(format!(
                "dead letters of {topic} are already being replayed; wait until its backlog stops shrinking"
            )));
        }
        all.push(Arc::downgrade(&claim));
        Ok(claim)
    }
}

/// The body of a replay request. Without `messages`, the subscription's whole current backlog is replayed.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReplayRequest {
    messages: Option<Vec<Change>>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
struct ReplayResult {
    /// Number of entries, or selected messages, that were replayed to their original topics.
    entries: u64,
    /// Number of entries that stay in the backlog, because they cannot be returned to their readers.
    left: u64,
    /// The reason why the first of those stays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

async fn replay(
    browser: Browser,
    Extension(active): Extension<ActiveReplays>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: OptionalBody<ReplayRequest>,
) -> AdminResult<Json<ReplayResult>> {
    let mut work = Vec::new();
    match body.json()?.unwrap_or_default().messages {
        None => {
            work.extend(targets::used(&browser.service, &topic).await?.into_iter().map(|topic| (topic, None)))
        }
        Some(chosen) => {
            for change in chosen {
                work.push((partition_of(&browser.service, &topic, change.id).await?, Some(change)));
            }
        }
    }
    let mut all = ReplayResult::default();
    let mut subscribed = work.len();
    for (topic, change) in work {
        let request = ReplayRequest { messages: change.clone().map(|change| vec![change]) };
        let call = routes::replay_dead_letters(&topic, &name, &request).for_caller(&browser.caller);
        let is_all = change.is_none();
        let here = || async {
            let _claim = active.claim(&topic, &name)?;
            Replay::begin(&browser, &topic, &name).await?.run(change.clone()).await
        };
        let done = match browser.service.calls.call_owner(&topic, &call, here).await.required() {
            Ok(done) => done,
            // A partition has the subscription only after it has received a dead letter.
            Err(error) if error.is_not_found() && is_all && subscribed > 1 => {
                subscribed -= 1;
                continue;
            }
            Err(error) if all.entries > 0 => {
                return Err(
                    error.with_hint(format!("{} entries were replayed before this error", all.entries))
                );
            }
            Err(error) => return Err(error),
        };
        all.entries += done.entries;
        all.left += done.left;
        all.reason = all.reason.or(done.reason);
    }
    Ok(Json(all))
}

struct Replay<'a> {
    browser: &'a Browser,
    topic: &'a TopicName,
    subscription: &'a str,
    handle: Handle,
    history: History,
    writer: BatchWriter,
    done: ReplayResult,
}

impl<'a> Replay<'a> {
    /// Prepares a replay of one topic or partition. Returns 412 if the subscription has consumers, which
    /// would receive the same messages.
    async fn begin(browser: &'a Browser, topic: &'a TopicName, subscription: &'a str) -> AdminResult<Self> {
        let handle = targets::load(&browser.service, topic).await?;
        if handle
            .stats()
            .await?
            .subscriptions
            .get(subscription)
            .is_some_and(|found| !found.consumers.is_empty())
        {
            return Err(AdminError::precondition(format!(
                "subscription {subscription} has consumers; close them first"
            )));
        }
        let history = handle.history(Some(subscription)).await?;
        let options = ProducerOptions { schema: EntrySchema::Accepted, ..ProducerOptions::default() };
        let writer = BatchWriter::new(&browser.service.messaging, options);
        Ok(Replay { browser, topic, subscription, handle, history, writer, done: ReplayResult::default() })
    }

    async fn run(mut self, change: Option<Change>) -> AdminResult<ReplayResult> {
        let replayed = match change {
            Some(change) => self.one(change).await,
            None => self.all().await,
        };
        self.writer.close().await;
        match (replayed, self.done.entries) {
            (Ok(()), _) => Ok(self.done),
            (Err(error), 0) => Err(error),
            (Err(error), entries) => {
                Err(error.with_hint(format!("{entries} entries of {} were replayed before that", self.topic)))
            }
        }
    }

    async fn all(&mut self) -> AdminResult<()> {
        let mut backlog = self.handle.backlog(self.subscription).await?;
        while let entries @ [_, ..] = &backlog.next().await?[..] {
            for entry in entries {
                // The acknowledgement state is reloaded, because the entry may have been skipped in the
                // meantime.
                self.history = self.handle.history(Some(self.subscription)).await?;
                let letters = self
                    .letters(&entry.headers_and_payload)
                    .await?
                    .map(|all| self.unacked(entry.position, all, None));
                self.send(
                    letters,
                    Acked { position: entry.position, remaining: Vec::new(), batch_size: None },
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn one(&mut self, change: Change) -> AdminResult<()> {
        let id = change.id;
        if self.history.is_aborted(id.position) {
            return Err(AdminError::precondition(format!("{id} belongs to an aborted transaction")));
        }
        let stored =
            self.history.converted_entry(id.position).await?.ok_or_else(|| missing(self.topic, id))?;
        let no_letter =
            || AdminError::precondition(format!("{id} is not a dead letter: it names no original topic"));
        let all = self.letters(&stored).await?.ok_or_else(no_letter)?;
        let count = all.len() as u32;
        let letters = self.unacked(id.position, all, id.index);
        if letters.is_empty() {
            let reason = format!(
                "{id} is not in the backlog of {}: it was already replayed or skipped; remove it from the \
                 request",
                self.subscription
            );
            return Err(AdminError::conflict(reason));
        }
        let letters = if change.is_none() {
            Some(letters)
        } else {
            self.letters(&self.browser.changed(self.topic, stored, change).await?).await?
        };
        let remaining = id.index.filter(|_| count > 1).map(|index| all_but(index, count)).unwrap_or_default();
        self.send(letters, Acked { position: id.position, remaining, batch_size: Some(count) }).await
    }

    async fn letters(&self, stored: &Bytes) -> AdminResult<Option<Returned>> {
        let now_ms = self.browser.service.clock.unix_ms();
        let restore = move |stored: &Bytes, expansion: &mut Expansion| {
            returned_within(stored, now_ms, expansion).ok()?
        };
        Ok(self.handle.converter().await?.run(stored.clone(), restore).await?)
    }

    fn unacked(&self, position: Position, letters: Returned, only: Option<u32>) -> Returned {
        // A batch that cannot be unpacked counts as one dead letter, and is replayed whole unless it is fully
        // acknowledged.
        let is_acked = self.history.acknowledged(position);
        let is_whole = letters.len() == 1 && !self.history.is_acked(position);
        let is_wanted = |index| (is_whole || !is_acked(index)) && only.is_none_or(|only| only == index);
        (0..).zip(letters).filter(|(index, _)| is_wanted(*index)).map(|(_, letter)| letter).collect()
    }

    async fn send(&mut self, letters: Option<Returned>, acked: Acked) -> AdminResult<()> {
        let Some(letters) = letters else {
            self.leave(format!("entry {} names no original topic", acked.position));
            return Ok(());
        };
        for (source, _) in &letters {
            if let Some(reason) = self.obstacle(source).await? {
                self.leave(reason);
                return Ok(());
            }
        }
        let letters = self.send_to_queues(letters).await?;
        let topics: Vec<_> = letters.iter().map(|(topic, _)| topic.clone()).collect();
        for (topic, outcome) in topics.iter().zip(self.writer.write_to_any_partition(letters).await) {
            outcome.map_err(|error| {
                let reason = format!("entry {} could not be stored in {topic}: {error}", acked.position);
                AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason)
            })?;
        }
        self.handle.skip_messages(self.subscription, vec![acked]).await?;
        self.done.entries += 1;
        Ok(())
    }

    fn leave(&mut self, reason: String) {
        self.done.left += 1;
        self.done.reason.get_or_insert(reason);
    }

    /// Returns the reason if a letter may not be sent to its source, or if the reader that gave it up would not get it.
    async fn obstacle(&self, source: &LetterSource) -> AdminResult<Option<String>> {
        let Browser { service, caller, .. } = self.browser;
        let LetterSource { topic, subscription } = source;
        // Any producer can forge a dead letter that names any topic.
        match service.access.check(caller, &Permission::Produce(Scope::Topic(topic.clone()))).await {
            Err(Denied::Forbidden { .. }) => return Ok(Some(format!("you may not produce to {topic}"))),
            checked => checked?,
        }
        // A superuser may produce anywhere, so only a topic's own policy shows that it uses another tenant's topic.
        if topic.namespace().tenant() != self.topic.namespace().tenant()
            && !service.policies.of(topic).await?.dead_letters.names(self.topic)
        {
            return Ok(Some(format!(
                "{topic} belongs to another tenant, and its dead-letter policy does not name this topic"
            )));
        }
        if topic.domain() != Domain::Persistent {
            return Ok(None);
        }
        let store = &service.store;
        let partitions = store.partitions(&topic.without_partition()).await?;
        if partitions.is_none() && !store.topic_exists(topic).await? {
            return Ok(Some(format!("{topic} was deleted; create it and its reader again")));
        }
        let Some(name) = subscription else { return Ok(None) };
        let is_read = store.has_subscription(topic, name).await?
            || readers::has_subscription_in_any_partition(service, topic, name).await?;
        Ok((!is_read)
            .then(|| format!("the queue or subscription '{name}' of {topic} was deleted; create it again")))
    }

    /// Publishes the letters whose topics belong to queues, and returns the others.
    async fn send_to_queues(&self, letters: Returned) -> AdminResult<Vec<(TopicName, Bytes)>> {
        let service = &self.browser.service;
        let mut others = Vec::new();
        for (LetterSource { topic, subscription }, entry) in letters {
            // The other queues of a virtual topic have had their copies. Release 0.3.0 ignores the addressee.
            if let Some(queue) = subscription.filter(|name| jms::virtual_topic_of(name).is_some()) {
                others.push((topic, jms::addressed_to(&entry, &queue).unwrap_or(entry)));
                continue;
            }
            let mut is_sent = false;
            for protocol in &service.protocols {
                if let Some(inspection) = protocol.inspection().filter(|_| !is_sent) {
                    is_sent = inspection.return_to_queue(service, &topic, entry.clone()).await?;
                }
            }
            if !is_sent {
                others.push((topic, entry));
            }
        }
        Ok(others)
    }
}

/// Returns an ack set in which every message of a batch except `index` is marked as unacknowledged.
pub(crate) fn all_but(index: u32, count: u32) -> Vec<u64> {
    let mut set = vec![0; count.div_ceil(64) as usize];
    for other in (0..count).filter(|other| *other != index) {
        set[other as usize / 64] |= 1 << (other % 64);
    }
    set
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_replay_of_a_subscription_is_refused_until_the_first_has_ended() {
        let active = ActiveReplays::default();
        let topic = "t".parse().unwrap();
        let first = active.claim(&topic, "a");
        assert!(active.claim(&topic, "a").is_err() && active.claim(&topic, "b").is_ok());
        drop(first);
        assert!(active.claim(&topic, "a").is_ok());
    }
}
