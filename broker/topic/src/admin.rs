//! What else a topic is asked for, by operators and by consumers: each request is written down once, and runs in the topic's
//! task.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use magnetar_broker_message::{Entry, Form};
use magnetar_proto::ids::Position;

use super::actor::Topic;
use super::compaction::{self, CompactionStatus};
use super::converter::Converter;
use super::delivery::{Backlog, Finder, History, peeked};
use super::error::TopicError;
use super::handle::Handle;
use super::request::Name;
use super::request::{Acked, ConsumerKey, LastMessageId, PeekedEntry, SeekTarget, StartPosition};
use super::stats::{ConsumerStats, InternalStats, TopicStats};
use super::subscription::check_subscription_name;
use super::upkeep::{AtRest, measure};
use super::why::Why;

/// Of a topic as a whole.
impl Handle {
    /// `None` while something is under way or due that the topic does by itself: expiry, retention, quotas, writes of cursors.
    pub async fn at_rest(&self) -> Result<Option<AtRest>, TopicError> {
        self.look(|topic| {
            let (upkeep, rooms) = topic.rooms();
            Ok(upkeep.at_rest(&rooms))
        })
        .await
    }

    /// No entry that waits for compaction was stored before this time, in ms since 1970.
    pub async fn dirty_since_ms(&self) -> Result<Option<u64>, TopicError> {
        self.look(|topic| Ok(topic.dirty_since_ms())).await
    }

    /// From memory alone: the bytes of backlogs are estimates, and their age is left out.
    pub async fn stats(&self) -> Result<TopicStats, TopicError> {
        self.look(|topic| Ok(topic.stats())).await
    }

    /// With exact bytes and the age of every backlog, for which two entries a subscription are read from bookies. The topic goes
    /// on meanwhile.
    #[magnetar_common::boxed]
    pub async fn measured_stats(&self) -> Result<TopicStats, TopicError> {
        let looked = self.look(|topic| {
            let begins = topic.subscriptions.begins(&topic.base).unwrap_or_default();
            let log = topic.base.log.stored().map(|ml| (ml.ledgers().clone(), ml.reader())).ok();
            Ok((topic.stats(), begins, log, topic.base.now_ms()))
        });
        let (mut stats, begins, log, now_ms) = looked.await?;
        if let Some((list, reader)) = log.filter(|_| !begins.is_empty()) {
            measure(&mut stats, &begins, &list, reader, now_ms).await?;
        }
        Ok(stats)
    }

    pub async fn internal_stats(&self) -> Result<InternalStats, TopicError> {
        self.look(|topic| Ok(topic.internal_stats())).await
    }

    /// Returns the position of the last entry that readers may see.
    pub async fn last_position(&self) -> Result<Option<Position>, TopicError> {
        self.look(|topic| Ok(topic.base.readable_up_to().filter(|_| topic.base.log.is_stored()))).await
    }

    /// Why nothing is delivered to a subscription, or (`None`) nothing published.
    pub async fn why(&self, subscription: Option<&str>) -> Result<Why, TopicError> {
        let subscription = subscription.map(str::to_owned);
        self.look(move |topic| {
            topic.base.log.stored()?;
            let breach = topic.upkeep.breach();
            let (subscriptions, cx) = topic.parts();
            match &subscription {
                Some(name) => subscriptions.why(name, &cx, breach),
                None => topic.publishing.why(&topic.base, breach),
            }
        })
        .await
    }

    /// Has a ledger opened for appends, which the first producer would wait for.
    pub async fn prepare(&self) -> Result<(), TopicError> {
        self.run(|topic| topic.base.log.make_writable().boxed()).await
    }

    /// What is stored now, or what of it a subscription has not acknowledged.
    pub async fn history(&self, subscription: Option<&str>) -> Result<History, TopicError> {
        let name = subscription.map(str::to_owned);
        self.look(move |topic| topic.subscriptions.history(name.as_deref(), &topic.base)).await
    }

    /// Returns the converter of this topic's entries.
    pub async fn converter(&self) -> Result<Converter, TopicError> {
        self.look(|topic| Ok(topic.base.converter().clone())).await
    }

    /// The entry at a position; `None` if there is none.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.read_as(position, Form::Pulsar).await?.map(peeked))
    }

    /// Like [`Self::read`], in the given form.
    pub async fn read_as(&self, position: Position, form: Form) -> Result<Option<Entry>, TopicError> {
        let found = self.run(move |topic| {
            async move {
                let found = Finder::of(&topic.base)?.read_at_or_after(position).await?;
                Ok(found.filter(|entry| entry.position == position && topic.base.is_readable(position)))
            }
            .boxed()
        });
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

    /// The first entry published at or after `unix_ms`; `None` if there is none.
    #[magnetar_common::boxed]
    pub async fn find_by_time(&self, unix_ms: u64) -> Result<Option<Position>, TopicError> {
        self.run(move |topic| async move { Finder::of(&topic.base)?.find_by_time(unix_ms).await }.boxed())
            .await
    }

    /// No more entries; answers the last one. Durable before it returns.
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

    /// Acknowledges everything for every subscription, durably, and lets go of all that is stored, whatever retention
    /// says. Space comes back as soon as the bookies have collected it.
    #[magnetar_common::boxed]
    pub async fn truncate(&self) -> Result<(), TopicError> {
        self.run(|topic| topic.truncate().boxed()).await
    }

    /// Lets go of the ledgers that are not needed, now instead of in its time.
    pub async fn trim(&self) -> Result<(), TopicError> {
        self.look(|topic| {
            topic.base.due.trim = true;
            topic.base.log.stored().map(drop)
        })
        .await
    }

    /// Begins a compaction of everything that is durable by now, and returns; see [`Self::compaction_status`]. `Exists`
    /// while one is under way.
    #[magnetar_common::boxed]
    pub async fn compact(&self) -> Result<(), TopicError> {
        self.run(|topic| topic.compact().boxed()).await
    }

    /// What became of the last compaction since the topic was loaded.
    pub async fn compaction_status(&self) -> Result<CompactionStatus, TopicError> {
        self.look(|topic| topic.base.log.stored().map(|_| topic.compaction_status())).await
    }

    /// The topic's properties as operators set them. What the broker keeps for itself beside them is not shown.
    pub async fn properties(&self) -> Result<BTreeMap<String, String>, TopicError> {
        self.look(|topic| {
            let Ok(ml) = topic.base.log.stored() else { return Ok(BTreeMap::new()) };
            let shown = ml.properties().iter().filter(|(key, _)| !is_reserved(key));
            Ok(shown.map(|(key, value)| (key.clone(), value.clone())).collect())
        })
        .await
    }

    /// Sets properties, or removes those that are given as `None`. Durable before it returns.
    pub async fn change_properties(&self, changes: Vec<(String, Option<String>)>) -> Result<(), TopicError> {
        if let Some((key, _)) = changes.iter().find(|(key, _)| is_reserved(key)) {
            return Err(TopicError::Invalid(format!(
                "property {key} belongs to the broker; choose another name"
            )));
        }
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

/// Of one subscription.
impl Handle {
    /// Names of all subscriptions, sorted.
    pub async fn subscriptions(&self) -> Result<Vec<String>, TopicError> {
        self.look(|topic| Ok(topic.subscriptions.names().iter().map(|name| name.to_string()).collect())).await
    }

    /// Creates a durable subscription; `Exists` if it is there. Durable before it returns.
    #[magnetar_common::boxed]
    pub async fn create_subscription(
        &self,
        name: &str,
        start: StartPosition,
        properties: BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        let name: Name = Arc::from(name);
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

    /// Creates a subscription that another partition or segment of the same topic has. Its name is not checked.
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

    /// Deletes a subscription; `InUse` with consumers connected unless forced.
    #[magnetar_common::boxed]
    pub async fn delete_subscription(&self, name: &str, force: bool) -> Result<(), TopicError> {
        let name = name.to_owned();
        self.run(move |topic| topic.delete_subscription(name, force).boxed()).await
    }

    /// Deletes the consumer's subscription. With other consumers connected: `ConsumerBusy` unless forced.
    pub async fn unsubscribe(&self, key: ConsumerKey, force: bool) -> Result<(), TopicError> {
        self.run(move |topic| topic.subscriptions.unsubscribe(key, force, &mut topic.base).boxed()).await
    }

    /// Acknowledges the whole backlog.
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
    pub async fn skip(&self, subscription: &str, entries: u64) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move {
                topic.base.log.stored()?;
                let last = topic.subscriptions.nth_unacked(&name, entries.max(1), &topic.base)?;
                topic.subscriptions.skip_to(&name, last, &mut topic.base).await.map(drop)
            }
            .boxed()
        })
        .await
    }

    /// Acknowledges these entries, wherever they are: delayed, at a consumer, or still to be read. Durable before it
    /// returns; an entry that is acknowledged already is fine. `Invalid`, and nothing is changed, if one does not exist.
    #[magnetar_common::boxed]
    pub async fn skip_ids(&self, subscription: &str, ids: Vec<Position>) -> Result<(), TopicError> {
        let whole = |position| Acked { position, remaining: Vec::new(), batch_size: None };
        self.skip_messages(subscription, ids.into_iter().map(whole).collect()).await
    }

    /// The same, also for parts of batches.
    #[magnetar_common::boxed]
    pub async fn skip_messages(&self, subscription: &str, ids: Vec<Acked>) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move { topic.subscriptions.skip_ids(&name, ids, &mut topic.base).await }.boxed()
        })
        .await
    }

    /// Moves the consumer's subscription. Every consumer of it is sent away before this returns, and the new position is
    /// durable.
    #[magnetar_common::boxed]
    pub async fn seek(&self, key: ConsumerKey, target: SeekTarget) -> Result<(), TopicError> {
        self.run(move |topic| {
            async move {
                let name = topic.subscriptions.of(key).cloned();
                let name = name.ok_or_else(|| TopicError::Invalid("Consumer not found".into()))?;
                topic.reset_cursor(&name, target).await
            }
            .boxed()
        })
        .await
    }

    /// The same, for a subscription by its name.
    #[magnetar_common::boxed]
    pub async fn reset_cursor(&self, subscription: &str, target: SeekTarget) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| async move { topic.reset_cursor(&name, target).await }.boxed()).await
    }

    /// Acknowledges entries published more than `age_seconds` ago.
    #[magnetar_common::boxed]
    pub async fn expire(&self, subscription: &str, age_seconds: u64) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move { topic.subscriptions.expire(&name, age_seconds, &mut topic.base).await }.boxed()
        })
        .await
    }

    /// Acknowledges entries up to this one, and it too if `included`.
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

    /// The n-th entry (from 1) of the backlog; `None` beyond its end.
    #[magnetar_common::boxed]
    pub async fn peek(&self, subscription: &str, n: u64) -> Result<Option<PeekedEntry>, TopicError> {
        Ok(self.peek_as(subscription, n, Form::Pulsar).await?.map(peeked))
    }

    /// Like [`Self::peek`], in the given form.
    pub async fn peek_as(&self, subscription: &str, n: u64, form: Form) -> Result<Option<Entry>, TopicError> {
        let name = subscription.to_owned();
        let found = self.run(move |topic| {
            async move { topic.subscriptions.peek(&name, n, &mut topic.base).await }.boxed()
        });
        self.converted(found.await?, form).await
    }

    /// The backlog as it is now, to be read beside the topic.
    pub async fn backlog(&self, subscription: &str) -> Result<Box<Backlog>, TopicError> {
        let name = subscription.to_owned();
        self.look(move |topic| topic.subscriptions.backlog(&name, &topic.base)).await
    }

    /// The properties of a subscription, after they were replaced by those given. Durable before it returns.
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

    /// The last message that the consumer can read.
    #[magnetar_common::boxed]
    pub async fn last_message_id(&self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        self.run(move |topic| topic.last_message_id(key).boxed()).await
    }

    /// Those of one consumer.
    pub async fn consumer_stats(&self, key: ConsumerKey) -> Result<ConsumerStats, TopicError> {
        self.look(move |topic| topic.subscriptions.consumer_stats(key, &topic.base)).await
    }
}

impl Topic {
    async fn delete_subscription(&mut self, name: String, force: bool) -> Result<(), TopicError> {
        if !self.subscriptions.contains(&name) {
            return match name == compaction::CURSOR {
                true => self.end_compaction().await,
                false => Err(TopicError::SubscriptionNotFound(name)),
            };
        }
        if !force && self.subscriptions.has_consumers(&name) {
            return Err(TopicError::InUse(format!(
                "subscription '{name}' has consumers connected; close them, or use --force"
            )));
        }
        self.subscriptions.delete(&name, &mut self.base).await
    }

    async fn truncate(&mut self) -> Result<(), TopicError> {
        let Some(last) = self.base.log.stored()?.last_confirmed() else { return Ok(()) };
        for name in self.subscriptions.names() {
            self.subscriptions.skip_to(&name, Some(last), &mut self.base).await?;
        }
        self.forget_compacted().await?;
        self.upkeep.truncate(last);
        self.base.due.trim = true;
        Ok(())
    }

    /// Its producers are not told.
    pub(super) async fn terminate(&mut self) -> Result<Option<Position>, TopicError> {
        self.base.log.stored()?;
        self.finish_appends().await;
        let ml = self.base.log.stored_mut()?;
        ml.terminate().await.map_err(|error| TopicError::Persistence(error.to_string()))?;
        let last = ml.last_confirmed();
        if !std::mem::replace(&mut self.base.terminated, true) {
            self.base.find_cut_off().await;
        }
        self.meter.set_terminated(true);
        self.subscriptions.wake();
        Ok(last)
    }

    /// Markers and messages that were cut off are passed over, and what compaction has taken out for those who read what it
    /// has left: a reader that waited for one would wait for ever.
    async fn last_message_id(&mut self, key: ConsumerKey) -> Result<LastMessageId, TopicError> {
        let finder = Finder::of(&self.base)?;
        let name = self.subscriptions.of(key).ok_or(TopicError::ConsumerNotFound)?;
        let mark = self.subscriptions.mark_delete(name).ok_or(TopicError::ConsumerNotFound)?;
        let compacted = self.compacted().filter(|_| self.subscriptions.reads_compacted(name));
        let list = self.base.log.ledgers();
        let mut at =
            self.base.readable_up_to().filter(|last| list.first_position().is_some_and(|p| p <= *last));
        let mut batch_index = -1;
        while let Some(position) = at {
            if compacted.as_ref().is_some_and(|compacted| position <= compacted.horizon()) {
                at = None;
                break;
            }
            let Some(entry) = finder.read_at_or_after(position).await? else {
                at = None;
                break;
            };
            if entry.summary.marker_type.is_none() && self.base.cut_off.is_none_or(|first| position < first) {
                if entry.summary.is_batch {
                    batch_index = entry.summary.num_messages as i32 - 1;
                }
                break;
            }
            at = list.previous(position);
        }
        if at.is_none()
            && let Some(compacted) = &compacted
            && let Some(last) = compacted.last().await?
        {
            (at, batch_index) = (Some(last.position), last.batch_index);
        }
        Ok(LastMessageId {
            position: at,
            batch_index,
            partition: self.base.partition.unwrap_or(-1),
            mark_delete: (mark.ledger_id, mark.entry),
        })
    }
}

fn is_reserved(property: &str) -> bool {
    property.starts_with("pulsar.") || property.starts_with("magnetar.")
}
