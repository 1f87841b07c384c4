//! Stores released messages at their target's owner, and leaves out those that the target has already.
//!
//! The owner remembers the ids of its latest releases. If a release may have been tried before that, for example by a broker
//! that has crashed, the owner looks for the ids among the entries that were stored since the messages became due.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_message::Expansion;
use magnetar_broker_message::Format;
use magnetar_broker_message::contents::open_within;
use magnetar_broker_topic::accounts::{Account, Charge, Purpose};
use magnetar_broker_topic::{Handle, Read, TopicError};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::held::id_in;
use crate::client::ClientError;

/// Maximum number of remembered releases.
const RECENT_MAX: usize = 4_096;
/// Maximum number of messages that are searched. They are the newest from before the first remembered release.
const SEARCHED_MAX: u64 = 200_000;
const READ_BYTES: usize = 256 << 10;
/// The memory of a remembered id.
const ID_BYTES: usize = 32;
/// Time without a release after which the ids are forgotten.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// The messages that a scheduler appends to one target.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Release {
    #[serde(skip)]
    pub entries: Vec<Bytes>,
    /// The id of each entry.
    pub ids: Vec<Option<u64>>,
    /// The time before which the target cannot have stored any of them, in ms since 1970.
    pub since_ms: u64,
    /// Whether an earlier attempt may have stored some of them.
    pub may_be_repeated: bool,
}

/// The releases into one topic.
#[derive(Default)]
pub struct Arrivals(Mutex<Option<Known>>);

struct Known {
    ids: BTreeSet<u64>,
    /// The ids that were stored through this value, oldest first.
    recent: VecDeque<u64>,
    /// The end of the topic before the first of them.
    began_at: u64,
    /// The index, and the time in ms since 1970, from which the earlier entries have been searched.
    searched_from: u64,
    searched_since_ms: u64,
    used_at: Duration,
    charge: Charge,
}

impl Arrivals {
    /// Stores the entries that the topic does not have yet, and returns how many of the first entries it then has. That is at
    /// least one, and an error is about the first entry. `append` sends an entry, and returns the future of its receipt. It must
    /// store none behind one that has failed, unless that alone was refused. The call must not be cancelled.
    pub async fn store<E, Sending, Receipt>(
        &self,
        topic: &Handle,
        account: &Account,
        now: Duration,
        release: Release,
        append: impl Fn(Bytes) -> Sending,
    ) -> Result<usize, E>
    where
        E: From<ClientError>,
        Sending: Future<Output = Result<Receipt, E>>,
        Receipt: Future<Output = Result<(), E>>,
    {
        let mut known = self.0.lock().await;
        let known = match &mut *known {
            Some(known) => known,
            none => none.insert(Known::new(topic, account).await.map_err(ClientError::from)?),
        };
        known.used_at = now;
        if release.may_be_repeated && release.since_ms < known.searched_since_ms {
            known.search(topic, release.since_ms).await.map_err(ClientError::from)?;
        }
        // Each entry has no receipt if the topic has it already.
        let mut receipts = Vec::new();
        let mut refusal = None;
        // A commit that was repeated while the target refused it has left two held entries with one id.
        let mut in_this_release = BTreeSet::new();
        for (entry, id) in release.entries.into_iter().zip(release.ids) {
            if id.is_some_and(|id| known.ids.contains(&id) || !in_this_release.insert(id)) {
                receipts.push((id, None));
                continue;
            }
            match append(entry).await {
                Ok(receipt) => receipts.push((id, Some(receipt))),
                Err(error) => {
                    refusal = Some(error);
                    break;
                }
            }
        }
        let mut count = 0;
        let mut failure = None;
        for (id, receipt) in receipts {
            if let Some(receipt) = receipt {
                match receipt.await {
                    Ok(()) => known.remember(id),
                    Err(error) => _ = failure.get_or_insert(error),
                }
            }
            count += usize::from(failure.is_none());
        }
        known.charge.set(ID_BYTES * known.ids.len());
        match failure.or(refusal) {
            Some(error) if count == 0 => Err(error),
            _ => Ok(count),
        }
    }

    /// Frees the memory of the ids if nothing has been released for a while.
    pub fn forget_if_idle(&self, now: Duration) {
        if let Ok(mut known) = self.0.try_lock() {
            known.take_if(|known| now > known.used_at + IDLE_TIME);
        }
    }
}

impl Known {
    async fn new(topic: &Handle, account: &Account) -> Result<Known, TopicError> {
        let end = topic.index().await?.borrow().end;
        Ok(Known {
            ids: BTreeSet::new(),
            recent: VecDeque::new(),
            began_at: end,
            searched_from: end,
            searched_since_ms: u64::MAX,
            used_at: Duration::ZERO,
            charge: account.charge(Purpose::Queues, 0),
        })
    }

    fn remember(&mut self, id: Option<u64>) {
        let Some(id) = id else { return };
        self.ids.insert(id);
        self.recent.push_back(id);
        if self.recent.len() > RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    /// Adds the ids of the entries from `since_ms` on that have not been searched yet.
    #[magnetar_common::boxed]
    async fn search(&mut self, topic: &Handle, since_ms: u64) -> Result<(), TopicError> {
        let mut reader = topic.index_reader().await?;
        let first = topic.index_stored_since(since_ms).await?;
        let start = first.max(self.began_at.saturating_sub(SEARCHED_MAX));
        let mut next = start;
        while next < self.searched_from {
            let before = next;
            match reader.peek(next, READ_BYTES).await? {
                Read::Entries(entries) => {
                    for entry in entries {
                        if entry.format == Format::Pulsar && !entry.summary.is_batch {
                            let opened = open_within(&entry.bytes, &mut Expansion::new(READ_BYTES));
                            self.ids.extend(opened.ok().and_then(|(metadata, _)| id_in(&metadata)));
                        }
                        next = next.max(entry.end_index());
                    }
                }
                Read::Gap(end) => next = next.max(end),
                Read::Wait(_) => {}
            }
            if next == before {
                return Err(TopicError::NotReady(
                    "an open transaction hides messages that may have been released".into(),
                ));
            }
        }
        self.searched_from = self.searched_from.min(start);
        self.searched_since_ms = since_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures::future::ok;
    use magnetar_broker_topic::testing::World;

    use super::*;

    #[tokio::test]
    async fn an_id_is_stored_once_within_a_release_and_across_releases() {
        let world = World::start().await;
        let topic = world.topic().await;
        let account = world.env.accounts.of_tenant("public");
        let arrivals = Arrivals::default();
        let stored = RefCell::new(Vec::new());
        let append = |entry: Bytes| {
            stored.borrow_mut().push(entry);
            ok::<_, ClientError>(ok(()))
        };
        for ids in [[1, 2, 1], [2, 3, 3]] {
            let release = Release {
                entries: Vec::from_iter(ids.map(|id: u64| Bytes::from(id.to_string()))),
                ids: Vec::from_iter(ids.map(Some)),
                since_ms: 0,
                may_be_repeated: false,
            };
            let count = arrivals.store(&topic, &account, Duration::ZERO, release, &append).await.unwrap();
            assert_eq!(count, ids.len());
        }
        assert_eq!(*stored.borrow(), ["1", "2", "3"]);
    }
}
