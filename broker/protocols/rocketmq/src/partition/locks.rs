//! Keeps the locks with which ordered consumers make sure that only one member of a group reads a queue.
//!
//! The holder of each lock is a property of the topic, which is written only when it changes. The partition's next owner
//! therefore does not let a second consumer in while the first still trusts its lock.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_topic::Handle;
use parking_lot::Mutex;

use crate::failure::{Kind, Outcome};

/// The prefix of the properties, which a group's name follows. It is part of the stored format.
const PROPERTY: &str = "rocketmq.lock.";
/// Time for which a lock lasts unless it is renewed. A client trusts it for 30 s.
const LOCK_TIME: Duration = Duration::from_secs(60);
/// Time for which a lock of an earlier owner lasts unless it is renewed.
const INHERITED_TIME: Duration = Duration::from_secs(35);
const LOCKS_MAX: usize = 100;

pub(super) struct Locks {
    /// The client that holds each group's lock, and the time at which the lock ends.
    held: Mutex<BTreeMap<String, (String, Duration)>>,
    /// Serializes the changes of holders.
    changing: tokio::sync::Mutex<()>,
}

impl Locks {
    pub(super) async fn inherit(topic: &Handle, now: Duration) -> Outcome<Locks> {
        let properties = topic.properties().await?.into_iter();
        let held = properties.filter_map(|(name, client)| {
            Some((name.strip_prefix(PROPERTY)?.to_owned(), (client, now + INHERITED_TIME)))
        });
        Ok(Locks { held: Mutex::new(held.collect()), changing: tokio::sync::Mutex::default() })
    }

    pub(super) fn holder(&self, group: &str, now: Duration) -> Option<String> {
        self.held.lock().get(group).filter(|(_, until)| now < *until).map(|(client, _)| client.clone())
    }

    /// Extends the lock if the client holds it. Returns whether it does, or `None` if the lock is free.
    fn renew(&self, group: &str, client: &str, now: Duration) -> Option<bool> {
        let mut held = self.held.lock();
        let (holder, until) = held.get_mut(group).filter(|(_, until)| now < *until)?;
        let is_holder = holder.as_str() == client;
        if is_holder {
            *until = (*until).max(now + LOCK_TIME);
        }
        Some(is_holder)
    }

    /// Returns whether the client holds the lock now.
    pub(super) async fn lock(
        &self,
        topic: &Handle,
        group: &str,
        client: &str,
        now: Duration,
    ) -> Outcome<bool> {
        // A renewal must not wait for another group's change, which needs the metadata store.
        if let Some(is_holder) = self.renew(group, client, now) {
            return Ok(is_holder);
        }
        let _turn = self.changing.lock().await;
        if let Some(is_holder) = self.renew(group, client, now) {
            return Ok(is_holder);
        }
        if self.held.lock().len() >= LOCKS_MAX {
            return Err(
                Kind::Full.because(format_args!("{LOCKS_MAX} groups hold a lock on the queue already"))
            );
        }
        topic.change_properties(vec![(format!("{PROPERTY}{group}"), Some(client.to_owned()))]).await?;
        self.held.lock().insert(group.to_owned(), (client.to_owned(), now + LOCK_TIME));
        Ok(true)
    }

    /// The property is removed a moment later, unless the group's next consumer takes the lock first.
    pub(super) fn unlock(&self, group: &str, client: &str) {
        if let Some((_, until)) = self.held.lock().get_mut(group).filter(|(holder, _)| holder == client) {
            *until = Duration::ZERO;
        }
    }

    /// Removes the locks that have ended. Returns whether any lock is left.
    pub(super) async fn expire(&self, topic: &Handle, now: Duration) -> bool {
        let _turn = self.changing.lock().await;
        let mut ended = Vec::new();
        for (group, (_, until)) in self.held.lock().iter_mut() {
            if *until <= now {
                // A renewal that read the clock earlier must not revive a lock whose property is being removed.
                *until = Duration::ZERO;
                ended.push((format!("{PROPERTY}{group}"), None));
            }
        }
        // After a failure, the next call tries again.
        let is_removed = !ended.is_empty() && topic.change_properties(ended).await.is_ok();
        let mut held = self.held.lock();
        held.retain(|_, (_, until)| !is_removed || now < *until);
        !held.is_empty()
    }
}
