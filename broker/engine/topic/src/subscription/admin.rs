//! Implements the admin operations on a subscription: skip, expire and snapshots.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_proto_base::ids::Position;

use super::Subscriptions;
use super::durability::PendingWrite;
use super::state::Subscription;
use crate::delivery::{Backlog, History};
use crate::error::TopicError;
use crate::request::Acked;
use crate::state::TopicState;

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

    pub(crate) fn properties(
        &self,
        name: &str,
        state: &TopicState,
    ) -> Result<BTreeMap<String, String>, TopicError> {
        state.log.stored()?;
        Ok(self.find(name)?.properties.clone())
    }

    /// Returns the position of the n-th entry of the backlog, counting from 1, or of its last entry if the
    /// backlog is shorter.
    pub(crate) fn nth_unacked(
        &self,
        name: &str,
        n: u64,
        state: &TopicState,
    ) -> Result<Option<Position>, TopicError> {
        let subscription = self.find(name)?;
        let list = state.log.ledgers();
        let Some(last) = state.readable_up_to() else { return Ok(None) };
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
        state: &mut TopicState,
    ) -> Result<Skipped, TopicError> {
        let subscription = self.find_mut(name)?;
        let Some(target) = target else { return Ok(Skipped { entries: 0, write: PendingWrite::NONE }) };
        let skipped = subscription.skip_through(target, state.log.ledgers());
        if skipped > 0 && state.log.ledgers().next_index().is_some() {
            super::seek::mark_skip(&mut subscription.cursor, target, state.now_ms());
        }
        state.due.trim = true;
        state.due.release = true;
        Ok(Skipped { entries: skipped, write: subscription.write_now(state.now()) })
    }

    /// Acknowledges individual entries or parts of batches. Changes nothing if one of the entries
    /// does not exist.
    pub(crate) fn skip_ids(
        &mut self,
        name: &str,
        ids: Vec<Acked>,
        state: &mut TopicState,
    ) -> Result<PendingWrite, TopicError> {
        let list = state.log.stored()?.ledgers();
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
            subscription.ack_one(id, &state.context(None)).ok_or_else(refused)?;
        }
        subscription.due = true;
        state.due.trim = true;
        state.due.release = true;
        Ok(subscription.write_now(state.now()))
    }

    /// Returns a search for the last entry that was stored more than `seconds` ago. It runs outside the topic's
    /// task, because it may read from an object store.
    pub(crate) fn find_expired(
        &self,
        name: &str,
        seconds: u64,
        state: &TopicState,
    ) -> Result<BoxFuture<'static, Result<Option<Position>, TopicError>>, TopicError> {
        let before = state.now_ms().saturating_sub(seconds.saturating_mul(1_000));
        let from = state.log.ledgers().next_after(self.find(name)?.cursor.mark_delete());
        let log = state.age_search()?;
        let readable = state.readable_up_to();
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
        state: &mut TopicState,
    ) -> Result<PendingWrite, TopicError> {
        let expired = self.skip_to(name, last, state)?;
        let counters = &mut self.find_mut(name)?.counters;
        counters.expired.add(expired.entries, 0);
        counters.last_expire_ms = state.now_ms();
        Ok(expired.write)
    }

    /// Returns a snapshot of the subscription's backlog, which can be read outside the topic's task.
    pub(crate) fn backlog(&self, name: &str, state: &TopicState) -> Result<Box<Backlog>, TopicError> {
        let subscription = self.find(name)?;
        let ml = state.log.stored()?;
        Ok(Box::new(Backlog::new(
            ml.reader(),
            subscription.cursor.clone(),
            ml.ledgers().clone(),
            state.readable_up_to(),
            state.aborted().cloned(),
            state.converter().clone(),
        )))
    }

    /// Returns a snapshot of each backlog that has entries.
    pub(crate) fn backlog_histories(&self, state: &TopicState) -> Result<Vec<History>, TopicError> {
        let behind =
            self.by_name.values().filter(|subscription| subscription.backlog(state.log.ledgers()) > 0);
        behind.map(|subscription| self.history(Some(&*subscription.name), state)).collect()
    }

    /// Returns a snapshot for browsing the stored entries, with a copy of the named subscription's cursor if
    /// a name is given.
    pub(crate) fn history(&self, name: Option<&str>, state: &TopicState) -> Result<History, TopicError> {
        let ml = state.log.stored()?;
        let cursor = name.map(|name| self.find(name).map(|found| found.cursor.clone())).transpose()?;
        Ok(History::new(
            ml.reader(),
            ml.ledgers().clone(),
            state.readable_up_to(),
            state.aborted().cloned(),
            cursor,
            state.converter().clone(),
            state.counter()?,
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
