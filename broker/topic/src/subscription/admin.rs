//! Implements the admin operations on a subscription: skip, expire, peek and property changes.

use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::Position;

use super::Subscriptions;
use super::filter::Wish;
use super::selecting::KnownFilters;
use super::state::Subscription;
use crate::base::Base;
use crate::delivery::{Backlog, Finder, History};
use crate::error::TopicError;
use crate::request::Acked;

impl Subscriptions {
    pub(super) fn find(&self, name: &str) -> Result<&Subscription, TopicError> {
        self.by_name.get(name).ok_or_else(|| not_found(name))
    }

    pub(super) fn find_mut(&mut self, name: &str) -> Result<&mut Subscription, TopicError> {
        self.by_name.get_mut(name).ok_or_else(|| not_found(name))
    }

    /// Returns the subscription's properties, after replacing them with `new` if that is given. A change is
    /// durable on return.
    pub(crate) async fn properties(
        &mut self,
        name: &str,
        new: Option<BTreeMap<String, String>>,
        base: &mut Base,
    ) -> Result<BTreeMap<String, String>, TopicError> {
        base.log.stored()?;
        let subscription = self.find_mut(name)?;
        if let Some(new) = new {
            Wish::parse(&new)?;
            if let Some(durability) = &mut subscription.durability {
                durability.change_properties(new.clone(), &subscription.cursor).await?;
            }
            subscription.properties = new;
            subscription.known_filters = KnownFilters::default();
            // The change may have ended a pause.
            subscription.due = true;
        }
        Ok(subscription.properties.clone())
    }

    /// Returns the position of the n-th entry of the backlog, counting from 1, or of its last entry if the
    /// backlog is shorter.
    pub(crate) fn nth_unacked(
        &self,
        name: &str,
        n: u64,
        base: &Base,
    ) -> Result<Option<Position>, TopicError> {
        let subscription = self.find(name)?;
        let list = base.log.ledgers();
        let Some(last) = base.readable_up_to() else { return Ok(None) };
        let mut left = n;
        let mut position = list.next_after(subscription.cursor.mark_delete());
        let mut found = None;
        while position <= last && left > 0 {
            if !subscription.cursor.is_acked(position) {
                left -= 1;
                found = Some(position);
            }
            position = list.next_valid(position);
        }
        Ok(found)
    }

    /// Durably acknowledges all entries up to `target`. Returns the number of newly acknowledged entries.
    pub(crate) async fn skip_to(
        &mut self,
        name: &str,
        target: Option<Position>,
        base: &mut Base,
    ) -> Result<u64, TopicError> {
        let subscription = self.find_mut(name)?;
        let Some(target) = target else { return Ok(0) };
        let skipped = subscription.skip_through(target, base.log.ledgers());
        if skipped > 0 && base.log.ledgers().next_index().is_some() {
            super::seek::mark_skip(&mut subscription.cursor, target);
        }
        if let Some(durability) = &mut subscription.durability {
            durability.persist_now(&subscription.cursor).await?;
        }
        base.due.trim = true;
        base.due.release = true;
        Ok(skipped)
    }

    /// Durably acknowledges individual entries or parts of batches. Changes nothing if one of the entries
    /// does not exist.
    pub(crate) async fn skip_ids(
        &mut self,
        name: &str,
        ids: Vec<Acked>,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let list = base.log.stored()?.ledgers();
        if let Some(missing) = ids.iter().map(|id| id.position).find(|position| !list.holds(*position)) {
            return Err(TopicError::Invalid(format!(
                "there is no message {missing}, so no messages were skipped"
            )));
        }
        let subscription = self.find_mut(name)?;
        for id in ids {
            let refused = || {
                TopicError::Invalid(
                    "the subscription has too many partly acknowledged batches; fully acknowledge some of \
                     them first"
                        .into(),
                )
            };
            subscription.ack_one(id, &base.context(None)).ok_or_else(refused)?;
        }
        subscription.due = true;
        if let Some(durability) = &mut subscription.durability {
            durability.persist_now(&subscription.cursor).await?;
        }
        base.due.trim = true;
        base.due.release = true;
        Ok(())
    }

    /// Returns a search for the last entry that was published more than `seconds` ago. It runs outside the topic's
    /// task, because it may read from an object store.
    pub(crate) fn find_expired(
        &self,
        name: &str,
        seconds: u64,
        base: &Base,
    ) -> Result<BoxFuture<'static, Result<Option<Position>, TopicError>>, TopicError> {
        let before = base.now_ms().saturating_sub(seconds.saturating_mul(1_000));
        let from = base.log.ledgers().next_after(self.find(name)?.cursor.mark_delete());
        let log = base.age_search()?;
        let readable = base.readable_up_to();
        let search = async move {
            let young = log.first_since(from, before).await;
            young.map(|young| young.map_or(readable, |(first, _)| log.list.previous(first).min(readable)))
        };
        Ok(search.boxed())
    }

    pub(crate) async fn expire_to(
        &mut self,
        name: &str,
        last: Option<Position>,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let expired = self.skip_to(name, last, base).await?;
        let counters = &mut self.find_mut(name)?.counters;
        counters.expired.add(expired, 0);
        counters.last_expire_ms = base.now_ms();
        Ok(())
    }

    /// Returns a snapshot of the subscription's backlog, which can be read outside the topic's task.
    pub(crate) fn backlog(&self, name: &str, base: &Base) -> Result<Box<Backlog>, TopicError> {
        let subscription = self.find(name)?;
        let ml = base.log.stored()?;
        Ok(Box::new(Backlog::new(
            ml.reader(),
            subscription.cursor.clone(),
            ml.ledgers().clone(),
            base.readable_up_to(),
            base.aborted().cloned(),
            base.converter().clone(),
        )))
    }

    /// Returns a snapshot for browsing the stored entries, with a copy of the named subscription's cursor if
    /// a name is given.
    pub(crate) fn history(&self, name: Option<&str>, base: &Base) -> Result<History, TopicError> {
        let ml = base.log.stored()?;
        let cursor = name.map(|name| self.find(name).map(|found| found.cursor.clone())).transpose()?;
        Ok(History::new(
            ml.reader(),
            ml.ledgers().clone(),
            base.readable_up_to(),
            base.aborted().cloned(),
            cursor,
            base.converter().clone(),
        ))
    }

    pub(crate) async fn peek(
        &self,
        name: &str,
        n: u64,
        base: &mut Base,
    ) -> Result<Option<Entry>, TopicError> {
        let Some(position) = self.nth_unacked(name, n.max(1), base)? else { return Ok(None) };
        let fewer = n > 1 && self.nth_unacked(name, n - 1, base)? == Some(position);
        if fewer {
            return Ok(None);
        }
        Finder::of(base)?.read_at_or_after(position).await
    }
}

fn not_found(name: &str) -> TopicError {
    TopicError::SubscriptionNotFound(name.to_owned())
}
