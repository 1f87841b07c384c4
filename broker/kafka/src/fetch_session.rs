//! Remembers the partitions that a consumer fetches (KIP-227), so that requests and responses name only what has changed.
//!
//! A session belongs to one connection. A client that reconnects is told that its session is unknown, and starts a new one.
//! A partition without new records is parked, and costs nothing until its bounds change.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use magnetar_broker_topic::Bounds;
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::messages::fetch_request::FetchRequestData;
use tokio::sync::watch;

use super::REQUEST_ITEMS_MAX;
use super::produce::{Key, owned};

/// Maximum size of the topic names of all partitions in a session.
const NAMES_BYTES_MAX: usize = 4 << 20;

/// A partition that a request reads.
pub(super) struct Wanted {
    pub(super) key: Key,
    pub(super) offset: i64,
    pub(super) bytes_max: i32,
}

struct Member {
    offset: i64,
    bytes_max: i32,
    /// The bounds in the last response.
    reported: Option<Bounds>,
    /// The means to end the wait of a parked partition. Any other partition is due or is being read.
    parked: Option<AbortHandle>,
}

pub(super) struct FetchSession {
    pub(super) id: i32,
    /// The epoch of the next request.
    epoch: i32,
    members: HashMap<Key, Member>,
    names_bytes: usize,
    /// The partitions that the next request reads. The list may have repetitions and former members.
    due: Vec<Key>,
    parked: FuturesUnordered<Abortable<BoxFuture<'static, Key>>>,
    /// The count of policy changes and the isolation level with which the partitions were parked.
    conditions: (u64, i8),
    pub(super) used_at: Duration,
}

pub(super) fn requested(request: &FetchRequestData) -> impl Iterator<Item = Wanted> {
    request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| Wanted {
            key: (topic.topic.clone(), partition.partition),
            offset: partition.fetch_offset,
            bytes_max: partition.partition_max_bytes,
        })
    })
}

impl FetchSession {
    pub(super) fn new(id: i32, now: Duration) -> Self {
        FetchSession {
            id,
            epoch: 0,
            members: HashMap::new(),
            names_bytes: 0,
            due: Vec::new(),
            parked: FuturesUnordered::new(),
            conditions: (0, 0),
            used_at: now,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        self.members.contains_key(key)
    }

    /// Applies a request, and returns the partitions to read. After an error, the caller drops the session.
    pub(super) fn update(
        &mut self,
        request: &FetchRequestData,
        policy_changes: u64,
    ) -> Result<Vec<Wanted>, Code> {
        if request.session_epoch != self.epoch {
            return Err(Code::InvalidFetchSessionEpoch);
        }
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
        for Wanted { key, offset, bytes_max } in requested(request) {
            let reported = self.remove(&key).and_then(|member| member.reported);
            self.names_bytes += key.0.as_bytes().len();
            self.members.insert(owned(&key), Member { offset, bytes_max, reported, parked: None });
            self.due.push(key);
        }
        for topic in &request.forgotten_topics_data {
            for number in &topic.partitions {
                self.remove(&(topic.topic.clone(), *number));
            }
        }
        if self.members.len() > REQUEST_ITEMS_MAX || self.names_bytes > NAMES_BYTES_MAX {
            return Err(Code::FetchSessionIdNotFound);
        }
        let conditions = (policy_changes, request.isolation_level);
        if std::mem::replace(&mut self.conditions, conditions) != conditions {
            self.parked.clear();
            for (key, member) in &mut self.members {
                member.parked = None;
                self.due.push(key.clone());
            }
        }
        let mut due = std::mem::take(&mut self.due);
        due.sort_unstable_by(|one, other| (one.0.as_str(), one.1).cmp(&(other.0.as_str(), other.1)));
        due.dedup();
        let mut wanted = Vec::from_iter(due.into_iter().filter_map(|key| self.unpark(key)));
        wanted.extend(self.take_changed());
        Ok(wanted)
    }

    fn remove(&mut self, key: &Key) -> Option<Member> {
        let member = self.members.remove(key)?;
        self.names_bytes -= key.0.as_bytes().len();
        if let Some(wait) = &member.parked {
            wait.abort();
        }
        Some(member)
    }

    fn unpark(&mut self, key: Key) -> Option<Wanted> {
        let member = self.members.get_mut(&key)?;
        member.parked = None;
        Some(Wanted { offset: member.offset, bytes_max: member.bytes_max, key })
    }

    /// Returns the parked partitions whose bounds have changed, without waiting.
    pub(super) fn take_changed(&mut self) -> Vec<Wanted> {
        let mut changed = Vec::new();
        while let Some(wanted) = self.changed().now_or_never() {
            changed.push(wanted);
        }
        changed
    }

    /// Waits until the bounds of a parked partition change, or its topic closes. Cancel-safe.
    pub(super) async fn changed(&mut self) -> Wanted {
        while let Some(ended) = self.parked.next().await {
            if let Some(wanted) = ended.ok().and_then(|key| self.unpark(key)) {
                return wanted;
            }
        }
        std::future::pending().await
    }

    /// Takes back a partition that a request has read, and returns whether the client does not know its `bounds` yet. With
    /// `idle`, which follows the topic's bounds, the partition is parked. Otherwise the next request reads it too.
    pub(super) fn put_back(
        &mut self,
        key: &Key,
        bounds: Option<Bounds>,
        idle: Option<watch::Receiver<Bounds>>,
    ) -> bool {
        let Some(member) = self.members.get_mut(key) else { return true };
        let key = owned(key);
        match idle.zip(bounds) {
            Some((mut current, seen)) => {
                let changed = async move {
                    _ = current.wait_for(|bounds| *bounds != seen).await;
                    key
                };
                let (wait, handle) = abortable(changed.boxed());
                self.parked.push(wait);
                member.parked = Some(handle);
            }
            None => self.due.push(key),
        }
        std::mem::replace(&mut member.reported, bounds) != bounds
    }
}
