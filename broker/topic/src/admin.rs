//! Implements the admin and consumer requests that have no mailbox message of their own. Each runs as a
//! closure in the topic's task.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_message::{Entry, Form};
use magnetar_proto_base::ids::Position;

use super::actor::Topic;
use super::compaction::{self, CompactionStatus};
use super::converter::Converter;
use super::delivery::{Backlog, Finder, History, peeked};
use super::error::TopicError;
use super::handle::Handle;
use super::offloaded_reads::has_released;
use super::request::Name;
use super::request::{Acked, ConsumerKey, LastMessageId, PeekedEntry, SeekTarget, StartPosition};
use super::stats::{ConsumerStats, InternalStats, TopicStats};
use super::subscription::{BacklogTtl, Depth, check_subscription_name};
use super::upkeep::{AtRest, measure};
use super::why::Why;

/// The topic property that marks a terminated topic whose log is kept open for the markers of open transactions.
pub(super) const SEALED_PROPERTY: &str = "magnetar.sealed";

/// Maximum time for which a topic's stats wait for an object store.
const OFFLOADED_MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests that apply to the whole topic.
impl Handle {
    /// Returns the topic's idle state, or `None` while background work (expiry, retention, quota checks,
    /// cursor writes) is in progress or due.
    #[magnetar_common::boxed]
    pub async fn at_rest(&self) -> Result<Option<AtRest>, TopicError> {
        self.run_sync(|topic| {
            let (upkeep, parts) = topic.upkeep_parts();
            Ok(upkeep.at_rest(&parts))
        })
        .await
    }

    /// Returns a lower bound on the storage time of the entries that are not compacted yet, in ms since 1970.
    #[magnetar_common::boxed]
    pub async fn dirty_since_ms(&self) -> Result<Option<u64>, TopicError> {
        self.run_sync(|topic| Ok(topic.dirty_since_ms())).await
    }

    /// Returns the topic's stats without reading from bookies. Backlog sizes are estimates, and backlog ages
    /// are omitted.
    #[magnetar_common::boxed]
    pub async fn stats(&self) -> Result<TopicStats, TopicError> {
        self.run_sync(|topic| Ok(topic.stats())).await
    }

    /// Returns the topic's stats with the exact size and age of every backlog. This reads two entries per
    /// subscription from bookies, without blocking the topic. If an object store fails, the sizes stay estimates.
    #[magnetar_common::boxed]
    pub async fn measured_stats(&self) -> Result<TopicStats, TopicError> {
        let snapshot = self.run_sync(|topic| {
            let backlog_starts = topic.subscriptions.backlog_starts(&topic.base).unwrap_or_default();
            let log = topic.base.log.stored().map(|ml| (ml.ledgers().clone(), ml.reader())).ok();
            Ok((topic.stats(), backlog_starts, log, topic.base.env.environment.clock.clone()))
        });
        let (mut stats, backlog_starts, log, clock) = snapshot.await?;
        let now_ms = clock.unix_ms();
        if let Some((list, reader)) = log.filter(|_| !backlog_starts.is_empty()) {
            let measuring = measure(&mut stats, &backlog_starts, &list, reader, now_ms);
            if has_released(&list) {
                let is_measured = tokio::select! {
                    biased;
                    outcome = measuring => outcome.is_ok(),
                    () = clock.sleep(OFFLOADED_MEASURE_TIMEOUT) => false,
                };
                if !is_measured {
                    return self.stats().await;
                }
            } else {
                measuring.await?;
            }
        }
        Ok(stats)
    }

    #[magnetar_common::boxed]
    pub async fn internal_stats(&self) -> Result<InternalStats, TopicError> {
        self.run_sync(|topic| Ok(topic.internal_stats())).await
    }

    /// Returns the position of the last entry that readers may see. It is never the marker or an aborted entry of a
    /// transaction.
    #[magnetar_common::boxed]
    pub async fn last_position(&self) -> Result<Option<Position>, TopicError> {
        let locate =
            |topic: &Topic| topic.base.readable_up_to().filter(|_| topic.base.transactions.is_some());
        self.run_reading(locate, |topic| {
            Box::pin(async {
                let last = topic.base.readable_up_to().filter(|_| topic.base.log.is_stored());
                if topic.base.transactions.is_none() || last.is_none() {
                    return Ok(last);
                }
                Ok(topic.last_message_after(None).await?.map(|(position, _)| position))
            })
        })
        .await
    }

    /// Explains why a subscription receives no messages or, if `subscription` is `None`, why nothing is
    /// published.
    #[magnetar_common::boxed]
    pub async fn why(&self, subscription: Option<&str>) -> Result<Why, TopicError> {
        let subscription = subscription.map(str::to_owned);
        self.run_sync(move |topic| {
            topic.base.log.stored()?;
            let breach = topic.upkeep.breach();
            let (subscriptions, cx) = topic.parts();
            let why = match &subscription {
                Some(name) => cx.topic.explain_link(name, subscriptions.why(name, &cx, breach)?),
                None => topic.publishing.why(&topic.base, breach)?,
            };
            Ok(topic.base.explain_unread(why))
        })
        .await
    }

    /// Opens a ledger for writing in advance, so that the first producer does not have to wait for one.
    #[magnetar_common::boxed]
    pub async fn prepare(&self) -> Result<(), TopicError> {
        self.run(|topic| topic.base.log.make_writable().boxed()).await
    }

    /// Returns a snapshot for browsing the stored entries, or only the backlog of `subscription` if one is
    /// given.
    pub async fn history(&self, subscription: Option<&str>) -> Result<History, TopicError> {
        let name = subscription.map(str::to_owned);
        self.run_sync(move |topic| topic.subscriptions.history(name.as_deref(), &topic.base)).await
    }

    /// Returns the converter for this topic's entries.
    pub async fn converter(&self) -> Result<Converter, TopicError> {
        self.run_sync(|topic| Ok(topic.base.converter().clone())).await
    }

    /// Returns the entry at `position`, or `None` if there is no readable entry there.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.read_as(position, Form::Pulsar).await?.map(peeked))
    }

    /// Returns the entry at `position` like [`Self::read`], converted to the given form.
    #[magnetar_common::boxed]
    pub async fn read_as(&self, position: Position, form: Form) -> Result<Option<Entry>, TopicError> {
        let found = self.run_reading(
            move |_| Some(position),
            move |topic| {
                async move {
                    let found = Finder::of(&topic.base)?.read_at_or_after(position).await?;
                    Ok(found.filter(|entry| entry.position == position && topic.base.is_readable(position)))
                }
                .boxed()
            },
        );
        self.converted(found.await?, form).await
    }

    async fn converted(&self, entry: Option<Entry>, form: Form) -> Result<Option<Entry>, TopicError> {
        match entry {
            Some(entry) if !form.fits(&entry) => {
                Ok(self.converter().await?.convert_for_request(&[entry], form).await?.pop())
            }
            entry => Ok(entry),
        }
    }

    /// Returns the position of the first entry published at or after `unix_ms`, or `None` if there is none.
    #[magnetar_common::boxed]
    pub async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        if let Some((list, reader)) = self.run_sync(|topic| Ok(topic.offloaded_log())).await? {
            let finder = Finder::from_snapshot(&list, reader);
            return finder.find_by_time(unix_ms).await;
        }
        self.run(move |topic| async move { Finder::of(&topic.base)?.find_by_time(unix_ms).await }.boxed())
            .await
    }

    /// Terminates the topic, so that it accepts no more messages, and returns the position of its last entry.
    /// The change is durable on return.
    #[magnetar_common::boxed]
    pub async fn terminate(&self) -> Result<Option<Position>, TopicError> {
        self.run(|topic| {
            async move {
                let last = topic.terminate().await?;
                topic.publishing.end();
                Ok(last)
            }
            .boxed()
        })
        .await
    }

    /// Durably acknowledges all entries for every subscription, and deletes all stored entries regardless of
    /// retention. No reader finds them after the return. Disk space is freed when the bookies have run garbage collection.
    #[magnetar_common::boxed]
    pub async fn truncate(&self) -> Result<(), TopicError> {
        self.run(|topic| topic.truncate().boxed()).await
    }

    /// Triggers the deletion of unneeded ledgers now, instead of at the next scheduled trim.
    #[magnetar_common::boxed]
    pub async fn trim(&self) -> Result<(), TopicError> {
        self.run_sync(|topic| {
            topic.base.due.trim = true;
            topic.base.log.stored().map(drop)
        })
        .await
    }

    /// Starts a compaction of all durable entries and returns without waiting; see
    /// [`Self::compaction_status`]. Returns `Exists` if a compaction is in progress.
    #[magnetar_common::boxed]
    pub async fn compact(&self) -> Result<(), TopicError> {
        // Kafka's compaction needs the index, and the topic's task does not count offloaded ledgers.
        let needs_index = self.run_sync(|topic| {
            Ok(topic.base.policies.cleanup.compaction.is_some() && topic.offloaded_log().is_some())
        });
        if needs_index.await? {
            self.index().await?;
        }
        self.run(|topic| topic.compact().boxed()).await
    }

    /// Returns the status of the latest compaction since the topic was loaded.
    #[magnetar_common::boxed]
    pub async fn compaction_status(&self) -> Result<CompactionStatus, TopicError> {
        self.run_sync(|topic| topic.base.log.stored().map(|_| topic.compaction_status())).await
    }

    /// Returns the topic's user-defined properties. The broker's internal properties are omitted.
    #[magnetar_common::boxed]
    pub async fn properties(&self) -> Result<BTreeMap<String, String>, TopicError> {
        self.run_sync(|topic| {
            let Ok(ml) = topic.base.log.stored() else { return Ok(BTreeMap::new()) };
            let shown = ml.properties().iter().filter(|(key, _)| !is_reserved_property(key));
            Ok(shown.map(|(key, value)| (key.clone(), value.clone())).collect())
        })
        .await
    }

    /// Sets topic properties, and removes those whose value is `None`. The change is durable on return.
    #[magnetar_common::boxed]
    pub async fn change_properties(&self, changes: Vec<(String, Option<String>)>) -> Result<(), TopicError> {
        if let Some((key, _)) = changes.iter().find(|(key, _)| is_reserved_property(key)) {
            return Err(TopicError::Invalid(format!(
                "property {key} is reserved for the broker; choose a name that does not start with \
                 'pulsar.' or 'magnetar.'"
            )));
        }
        self.check_metadata_store(|_| true).await?;
        self.run(move |topic| {
            async move {
                let changed = topic.base.log.stored_mut()?.change_properties(changes).await;
                changed.map_err(|error| TopicError::Metadata(error.to_string()))
            }
            .boxed()
        })
        .await
    }
}

/// Requests that apply to one subscription.
impl Handle {
    /// Returns the names of all subscriptions, sorted.
    #[magnetar_common::boxed]
    pub async fn subscriptions(&self) -> Result<Vec<String>, TopicError> {
        self.run_sync(|topic| Ok(topic.subscriptions.names().iter().map(|name| name.to_string()).collect()))
            .await
    }

    /// Creates a durable subscription, or returns `Exists` if there is one with this name. The subscription
    /// is durable on return.
    #[magnetar_common::boxed]
    pub async fn create_subscription(
        &self,
        name: &str,
        start: StartPosition,
        properties: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        let name: Name = Arc::from(name);
        let created = Arc::clone(&name);
        self.check_metadata_store(move |topic| !topic.subscriptions.contains(&created)).await?;
        self.run(move |topic| {
            async move {
                if !topic.subscriptions.contains(&name) {
                    check_subscription_name(&name)?;
                    topic.subscriptions.check_total_subscriptions(&topic.base)?;
                }
                topic.subscriptions.create(&name, &start, properties, &mut topic.base).await
            }
            .boxed()
        })
        .await
    }

    /// Creates a subscription that already exists on another partition or segment of the same topic. The name
    /// is not validated.
    #[magnetar_common::boxed]
    pub async fn copy_subscription(
        &self,
        name: &str,
        start: StartPosition,
        properties: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        let name = Arc::from(name);
        self.run(move |topic| {
            async move { topic.subscriptions.create(&name, &start, properties, &mut topic.base).await }
                .boxed()
        })
        .await
    }

    /// Deletes a subscription. Returns `InUse` if consumers are connected and `force` is false.
    #[magnetar_common::boxed]
    pub async fn delete_subscription(&self, name: &str, force: bool) -> Result<(), TopicError> {
        let deleted = name.to_owned();
        self.check_metadata_store(move |topic| topic.subscriptions.has_stored_cursor(&deleted)).await?;
        let name = name.to_owned();
        self.run(move |topic| topic.delete_subscription(name, force).boxed()).await
    }

    /// Deletes the consumer's subscription. Returns `ConsumerBusy` if other consumers are connected and
    /// `force` is false.
    #[magnetar_common::boxed]
    pub async fn unsubscribe(&self, key: ConsumerKey, force: bool) -> Result<(), TopicError> {
        let is_durable = move |topic: &Topic| {
            topic.subscriptions.of(key).is_some_and(|name| topic.subscriptions.has_stored_cursor(name))
        };
        self.check_metadata_store(is_durable).await?;
        self.run(move |topic| topic.subscriptions.unsubscribe(key, force, &mut topic.base).boxed()).await
    }

    /// Returns the size of the backlog, after all acknowledgements that were sent before. It reads no entry.
    pub async fn depth(&self, subscription: &'static str) -> Result<Depth, TopicError> {
        self.run_sync(move |topic| topic.subscriptions.depth(subscription, &topic.base)).await
    }

    /// Acknowledges the whole backlog.
    #[magnetar_common::boxed]
    pub async fn skip_all(&self, subscription: &str) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move {
                topic.base.log.stored()?;
                let last = topic.base.readable_up_to();
                topic.subscriptions.skip_to(&name, last, &mut topic.base).await.map(drop)
            }
            .boxed()
        })
        .await
    }

    /// Acknowledges the next `entries` entries of the backlog.
    #[magnetar_common::boxed]
    pub async fn skip(&self, subscription: &str, entries: u64) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move {
                topic.base.log.stored()?;
                let last = topic.subscriptions.nth_unacked(&name, entries, &topic.base)?;
                topic.subscriptions.skip_to(&name, last, &mut topic.base).await.map(drop)
            }
            .boxed()
        })
        .await
    }

    /// Acknowledges the given entries, whether they are delayed, pending at a consumer or not read yet. The
    /// change is durable on return. Entries that are already acknowledged are ignored. If an entry does not
    /// exist, returns `Invalid` and changes nothing.
    #[magnetar_common::boxed]
    pub async fn skip_ids(&self, subscription: &str, ids: Vec<Position>) -> Result<(), TopicError> {
        let whole = |position| Acked { position, remaining: Vec::new(), batch_size: None };
        self.skip_messages(subscription, ids.into_iter().map(whole).collect()).await
    }

    /// Acknowledges the given messages like [`Self::skip_ids`], and also accepts single messages of a batch.
    #[magnetar_common::boxed]
    pub async fn skip_messages(&self, subscription: &str, ids: Vec<Acked>) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move { topic.subscriptions.skip_ids(&name, ids, &mut topic.base).await }.boxed()
        })
        .await
    }

    /// Moves the cursor of the consumer's subscription. On return, all consumers of the subscription are
    /// disconnected and the new position is durable.
    #[magnetar_common::boxed]
    pub async fn seek(&self, key: ConsumerKey, target: SeekTarget) -> Result<(), TopicError> {
        let target = match self.run_sync(move |topic| Ok(topic.subscriptions.of(key).cloned())).await? {
            Some(name) => self.prepare_seek(name, target).await?,
            None => target,
        };
        self.run(move |topic| {
            async move {
                let name = topic.subscriptions.of(key).cloned();
                let name = name.ok_or_else(|| TopicError::Invalid("Consumer not found".into()))?;
                topic.reset_cursor(&name, target, BacklogTtl::Renewed).await
            }
            .boxed()
        })
        .await
    }

    /// Moves the cursor of the named subscription, like [`Self::seek`].
    #[magnetar_common::boxed]
    pub async fn reset_cursor(&self, subscription: &str, target: SeekTarget) -> Result<(), TopicError> {
        self.move_cursor(subscription, target, BacklogTtl::Renewed).await
    }

    pub(crate) async fn move_cursor(
        &self,
        subscription: &str,
        target: SeekTarget,
        ttl: BacklogTtl,
    ) -> Result<(), TopicError> {
        let target = self.prepare_seek(subscription.into(), target).await?;
        let name = subscription.to_owned();
        self.run(move |topic| async move { topic.reset_cursor(&name, target, ttl).await }.boxed()).await
    }

    /// Does the parts of a seek that must not hold up the topic's task.
    async fn prepare_seek(&self, subscription: Name, target: SeekTarget) -> Result<SeekTarget, TopicError> {
        let name = Arc::clone(&subscription);
        self.check_metadata_store(move |topic| topic.subscriptions.needs_cursor_ledger(&name)).await?;
        self.end_decided_transactions(Arc::clone(&subscription)).await?;
        self.resolve_seek(subscription, target).await
    }

    /// Acknowledges entries published more than `age_seconds` ago.
    #[magnetar_common::boxed]
    pub async fn expire(&self, subscription: &str, age_seconds: u64) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        let search = self
            .run_sync(move |topic| topic.subscriptions.find_expired(&name, age_seconds, &topic.base))
            .await?;
        let last = search.await?;
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move { topic.subscriptions.expire_to(&name, last, &mut topic.base).await }.boxed()
        })
        .await
    }

    /// Acknowledges all entries before `last`, and `last` itself if `included` is true.
    #[magnetar_common::boxed]
    pub async fn expire_up_to(
        &self,
        subscription: &str,
        last: Position,
        included: bool,
    ) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move {
                let list = topic.base.log.stored()?.ledgers();
                let last = if included { Some(last) } else { list.previous(last) };
                let last = last.and_then(|last| Some(topic.base.readable_up_to()?.min(last)));
                topic.subscriptions.expire_to(&name, last, &mut topic.base).await
            }
            .boxed()
        })
        .await
    }

    /// Returns the n-th entry of the backlog, counting from 1, or `None` if the backlog is shorter.
    #[magnetar_common::boxed]
    pub async fn peek(&self, subscription: &str, n: u64) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.peek_as(subscription, n, Form::Pulsar).await?.map(peeked))
    }

    /// Returns the n-th entry of the backlog like [`Self::peek`], converted to the given form.
    #[magnetar_common::boxed]
    pub async fn peek_as(&self, subscription: &str, n: u64, form: Form) -> Result<Option<Entry>, TopicError> {
        let name = subscription.to_owned();
        let located = name.clone();
        let locate = move |topic: &Topic| {
            topic.subscriptions.nth_unacked(&located, n.max(1), &topic.base).ok().flatten()
        };
        let found = self.run_reading(locate, move |topic| {
            async move { topic.subscriptions.peek(&name, n, &mut topic.base).await }.boxed()
        });
        self.converted(found.await?, form).await
    }

    /// Returns a snapshot of the subscription's backlog, which can be read outside the topic's task.
    #[magnetar_common::boxed]
    pub async fn backlog(&self, subscription: &str) -> Result<Box<Backlog>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| topic.subscriptions.backlog(&name, &topic.base)).await
    }

    /// Returns the subscription's properties, after replacing them with `new` if that is given. A change is
    /// durable on return.
    #[magnetar_common::boxed]
    pub async fn subscription_properties(
        &self,
        subscription: &str,
        new: Option<BTreeMap<String, String>>,
    ) -> Result<BTreeMap<String, String>, TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move { topic.subscriptions.properties(&name, new, &mut topic.base).await }.boxed()
        })
        .await
    }

    /// Returns the id of the last message that the consumer can read.
    #[magnetar_common::boxed]
    pub async fn last_message_id(&self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        let locate = move |topic: &Topic| {
            let name = topic.subscriptions.of(key)?;
            let compacted = topic.compacted().filter(|_| topic.subscriptions.reads_compacted(name));
            let horizon = compacted.map(|compacted| compacted.horizon());
            topic.base.readable_up_to().filter(|last| Some(*last) > horizon)
        };
        self.run_reading(locate, move |topic| topic.last_message_id(key).boxed()).await
    }

    /// Returns the stats of one consumer.
    #[magnetar_common::boxed]
    pub async fn consumer_stats(&self, key: ConsumerKey) -> Result<ConsumerStats, TopicError> {
        self.run_sync(move |topic| topic.subscriptions.consumer_stats(key, &topic.base)).await
    }
}

impl Topic {
    async fn delete_subscription(&mut self, name: String, force: bool) -> Result<(), TopicError> {
        if !self.subscriptions.contains(&name) {
            return if name == compaction::CURSOR {
                self.end_compaction().await
            } else {
                Err(TopicError::SubscriptionNotFound(name))
            };
        }
        if !force && self.subscriptions.has_consumers(&name) {
            return Err(TopicError::InUse(format!(
                "subscription '{name}' has consumers connected; close them, or use --force"
            )));
        }
        self.subscriptions.delete(&name, &mut self.base).await
    }

    /// Terminates the topic without notifying its producers, and returns the position of its last entry.
    pub(super) async fn terminate(&mut self) -> Result<Option<Position>, TopicError> {
        self.base.log.stored()?;
        self.finish_appends().await;
        let ml = self.base.log.stored_mut()?;
        let is_sealing = self.base.unstable_from.is_some();
        let stored = if is_sealing {
            ml.set_property(SEALED_PROPERTY, "true").await
        } else {
            ml.terminate().await.map(drop)
        };
        stored.map_err(|error| TopicError::Persistence(error.to_string()))?;
        let last = ml.last_confirmed();
        let was_sealing = std::mem::replace(&mut self.base.is_sealing, is_sealing);
        if !std::mem::replace(&mut self.base.terminated, true) || was_sealing {
            self.base.find_cut_off().await;
        }
        self.meter.set_terminated(true);
        self.subscriptions.wake();
        Ok(last)
    }

    /// Returns the last entry after `horizon` that readers receive. The number is the index of its last message, or -1
    /// if it is not a batch.
    async fn last_message_after(
        &mut self,
        horizon: Option<Position>,
    ) -> Result<Option<(Position, i32)>, TopicError> {
        let finder = Finder::of(&self.base)?;
        let list = self.base.log.ledgers();
        let mut at =
            self.base.readable_up_to().filter(|last| list.first_position().is_some_and(|p| p <= *last));
        while let Some(position) = at.filter(|position| Some(*position) > horizon) {
            if list.get(position.ledger_id).is_none() {
                at = list.previous(position);
                continue;
            }
            if let Some(first) = self.base.aborted().and_then(|aborted| aborted.run_start(position)) {
                at = list.previous(first);
                continue;
            }
            let Some(Entry { summary, .. }) = finder.read_at_or_after(position).await? else { break };
            if summary.marker_type.is_none() && self.base.cut_off.is_none_or(|first| position < first) {
                return Ok(Some((
                    position,
                    if summary.is_batch { summary.num_messages as i32 - 1 } else { -1 },
                )));
            }
            at = list.previous(position);
        }
        Ok(None)
    }

    /// Returns the id of the last message that the consumer can receive. Skips markers, aborted entries,
    /// incomplete chunked messages at the end of a terminated topic and, with `read_compacted`, messages that
    /// compaction has removed. A reader that waited for one of these would wait forever.
    async fn last_message_id(&mut self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        self.base.log.stored()?;
        let name = self.subscriptions.of(key).ok_or(TopicError::ConsumerNotFound)?;
        let mark = self.subscriptions.mark_delete(name).ok_or(TopicError::ConsumerNotFound)?;
        let compacted = self.compacted().filter(|_| self.subscriptions.reads_compacted(name));
        let last = self.last_message_after(compacted.as_ref().map(|compacted| compacted.horizon())).await?;
        let (mut at, mut batch_index) =
            last.map_or((None, -1), |(position, batch_index)| (Some(position), batch_index));
        if at.is_none()
            && let Some(compacted) = &compacted
            && let Some(last) = compacted.last().await?
        {
            at = Some(last.position);
            batch_index = last.batch_index;
        }
        // A reader that starts at the last message compares the two positions, and must not take a marker for a message.
        let mark = at.filter(|_| self.base.transactions.is_some()).map_or(mark, |last| mark.min(last.into()));
        Ok(LastMessageId {
            position: at,
            batch_index,
            partition: self.base.partition.unwrap_or(-1),
            mark_delete: (mark.ledger_id, mark.entry),
        })
    }
}

pub fn is_reserved_property(property: &str) -> bool {
    property.starts_with("pulsar.") || property.starts_with("magnetar.")
}
