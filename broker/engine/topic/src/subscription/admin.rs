//! Implements the admin operations on a subscription: skip, expire and snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_proto_base::ids::Position;

use super::Subscriptions;
use super::durability::PendingWrite;
use super::state::Subscription;
use crate::base::Base;
use crate::delivery::{Backlog, History};
use crate::error::TopicError;
use crate::request::Acked;

pub(crate) struct Skipped {
    entries: u64,
    pub(crate) write: PendingWrite,
}

impl Subscriptions {
    pub(super) fn find(&self, name: &str) -> Result<&Subscription, TopicError> {
        self.by_name.get(name).ok_or_else(|| not_found(name))
    }

    pub(super) fn find_mut(&mut self, name: &str) -> Result<&mut Subscription, TopicError> {
        self.by_name.get_mut(name).ok_or_else(|| not_found(name))
    }

    pub(crate) fn properties(&self, name: &str, base: &Base) -> Result<BTreeMap<String, String>, TopicError> {
        base.log.stored()?;
        Ok(self.find(name)?.properties.clone())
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

    /// Acknowledges all entries up to `target`.
    pub(crate) fn skip_to(
        &mut self,
        name: &str,
        target: Option<Position>,
        base: &mut Base,
    ) -> Result<Skipped, TopicError> {
        let subscription = self.find_mut(name)?;
        let Some(target) = target else { return Ok(Skipped { entries: 0, write: PendingWrite::NONE }) };
        let skipped = subscription.skip_through(target, base.log.ledgers());
        if skipped > 0 && base.log.ledgers().next_index().is_some() {
            super::seek::mark_skip(&mut subscription.cursor, target, base.now_ms());
        }
        base.due.trim = true;
        base.due.release = true;
        Ok(Skipped { entries: skipped, write: subscription.write_now(base.now()) })
    }

    /// Acknowledges individual entries or parts of batches. Changes nothing if one of the entries
    /// does not exist.
    pub(crate) fn skip_ids(
        &mut self,
        name: &str,
        ids: Vec<Acked>,
        base: &mut Base,
    ) -> Result<PendingWrite, TopicError> {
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
        base.due.trim = true;
        base.due.release = true;
        Ok(subscription.write_now(base.now()))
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

    pub(crate) fn expire_to(
        &mut self,
        name: &str,
        last: Option<Position>,
        base: &mut Base,
    ) -> Result<PendingWrite, TopicError> {
        let expired = self.skip_to(name, last, base)?;
        let counters = &mut self.find_mut(name)?.counters;
        counters.expired.add(expired.entries, 0);
        counters.last_expire_ms = base.now_ms();
        Ok(expired.write)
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
            base.counter()?,
        ))
    }
}

impl Subscription {
    pub(super) fn write_now(&mut self, now: Duration) -> PendingWrite {
        self.durability.as_mut().map_or(PendingWrite::NONE, |durability| durability.write_now(now))
    }
}

fn not_found(name: &str) -> TopicError {
    TopicError::SubscriptionNotFound(name.to_owned())
}
