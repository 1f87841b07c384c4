//! Keeps the progress of consumers that read by index in a durable subscription, to which no consumer is connected.
//!
//! Such a subscription has a backlog, keeps its messages from being trimmed, and is part of backups, like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::incarnation_of;
use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::Position;
use tokio::sync::oneshot;

use super::{EntryIndex, IndexReader, Locator, Read};
use crate::actor::Topic;
use crate::compaction::Compacted;
use crate::delivery::after;
use crate::delivery::parse_all;
use crate::dispatch::MessageId;
use crate::operation::Subject;
use crate::request::{Acked, Acks, Name, SeekTarget, StartPosition};
use crate::retention::ReaderKind;
use crate::subscription::{Movement, ResetEpoch, Subscriptions, Way};
use crate::{AckError, AckWaiter, Handle, TopicError};

/// The reasons to keep entries from a consumer that reads by index.
pub struct Screening {
    pub is_paused: bool,
    /// Whether each entry has exceeded the message TTL. The cursor passes such entries only later: after a load, and behind
    /// an open transaction.
    pub expired: Vec<bool>,
}

fn not_indexed() -> TopicError {
    TopicError::Invalid("the topic is not indexed".into())
}

/// Returns the number of the first message in a bit set, which stands for all messages if it is empty.
fn first_of(messages: &[u64]) -> u64 {
    let first_word = (0..).zip(messages).find(|(_, word)| **word != 0);
    first_word.map_or(0, |(number, word)| 64 * number + u64::from(word.trailing_zeros()))
}

impl Handle {
    /// Returns the index of the first message that a subscription has not acknowledged, or `None` if there is no such
    /// subscription. The topic must be indexed. The call counts as a use of the subscription, which postpones its expiry.
    #[magnetar_common::boxed]
    pub async fn subscription_index(&self, subscription: &str) -> Result<Option<u64>, TopicError> {
        let name = Name::from(subscription);
        if let Some(index) = self.index_in_compacted(name.clone()).await? {
            return Ok(Some(index));
        }
        let used = name.clone();
        let look = move |topic: &mut Topic| {
            let Some(first) = topic.subscriptions.use_without_consumer(&used, &topic.state) else {
                return Ok(None);
            };
            let last = topic.state.log.ledgers().previous(first);
            let known = match last {
                None => Some(topic.log_from(0)?),
                // Ledgers between the two entries may have been deleted.
                Some(last) if last.ledger_id != first.ledger_id => {
                    let end = topic.index()?.range().1;
                    let mut later = topic.state.log.ledgers().iter().filter(|(id, _)| *id >= first.ledger_id);
                    Some(later.find_map(|(_, info)| info.indexes).map_or(end, |indexes| indexes.first))
                }
                Some(last) => topic.state.cache.get(last).map(|entry| entry.end_index()),
            };
            let locator = if known.is_none() { Locator::new(topic.state.log.stored()?) } else { None };
            let left = topic.subscriptions.unacknowledged(&used, &[first])?.pop().flatten();
            Ok(Some((known, locator.zip(last), first_of(&left.unwrap_or_default()))))
        };
        let checked = name.clone();
        let look_at_once = look.clone();
        let at_once = self.run_sync(move |topic| {
            (!topic.subscriptions.is_changing(&checked, &topic.state))
                .then(|| look_at_once(topic))
                .transpose()
        });
        let found = match at_once.await? {
            Some(found) => found,
            None => {
                let in_turn = self.operate(Subject::Other, async |operation| {
                    operation.record_use(name).await?;
                    operation.step(look).await
                });
                in_turn.await?
            }
        };
        let Some((known, unknown, within_batch)) = found else { return Ok(None) };
        let of_entry = match unknown {
            Some((locator, last)) => locator.locate(last, None).await?.end_index,
            None => known.ok_or_else(not_indexed)?,
        };
        Ok(Some(of_entry + within_batch))
    }

    /// Returns the index of a share group's next message, if only the compacted ledger has it.
    async fn index_in_compacted(&self, name: Name) -> Result<Option<u64>, TopicError> {
        let look = self.run_sync(move |topic| {
            let is_share_group = topic.state.record.kind_of(&name) == ReaderKind::ShareGroup;
            let from = topic.subscriptions.mark_delete(&name).map(|mark| mark.next_position());
            let list = topic.state.log.ledgers();
            let first_in_log = list.next_after(list.earliest());
            let from = from.filter(|from| is_share_group && *from < first_in_log);
            let Some((from, compacted)) = from.zip(topic.compacted()) else { return Ok(None) };
            if !compacted.has_indexes() {
                return Err(Compacted::lacks_indexes());
            }
            topic.subscriptions.use_without_consumer(&name, &topic.state);
            Ok(Some((compacted, from, first_in_log)))
        });
        let Some((compacted, from, first_in_log)) = look.await? else { return Ok(None) };
        let read =
            compacted.read(from, 1, 1).await.map_err(|error| TopicError::Persistence(error.to_string()))?;
        Ok(parse_all(read).first().filter(|entry| entry.position < first_in_log).map(|entry| entry.index))
    }

    /// Returns the index of the first message of a delivered entry, which lacks it if it was stored before the topic was
    /// indexed. `earlier` is the position of the entry before and the index after it, which shortens the search.
    pub async fn first_index_of(
        &self,
        entry: &Entry,
        earlier: Option<(Position, u64)>,
    ) -> Result<u64, TopicError> {
        let size = u64::from(entry.summary.num_messages);
        Ok(match earlier {
            _ if entry.index > 0 => entry.index,
            Some((position, end)) if position == entry.position => end - size,
            Some((position, end)) if after(position) == entry.position => end,
            _ if self.is_compacted_only(entry.position).await? => entry.index,
            _ => self.end_index_of(entry.position, earlier).await? - size,
        })
    }

    /// Returns whether an entry was read from the compacted ledger, in which every entry has its index.
    async fn is_compacted_only(&self, position: Position) -> Result<bool, TopicError> {
        self.run_sync(move |topic| {
            let list = topic.state.log.ledgers();
            match topic.compacted().filter(|_| position < list.next_after(list.earliest())) {
                Some(compacted) if !compacted.has_indexes() => Err(Compacted::lacks_indexes()),
                found => Ok(found.is_some()),
            }
        })
        .await
    }

    #[magnetar_common::boxed]
    async fn end_index_of(
        &self,
        position: Position,
        earlier: Option<(Position, u64)>,
    ) -> Result<u64, TopicError> {
        let locator =
            self.run_sync(|topic| Locator::new(topic.state.log.stored()?).ok_or_else(not_indexed)).await?;
        let earlier = earlier.map(|(position, end_index)| EntryIndex { position, end_index });
        Ok(locator.locate(position, earlier).await?.end_index)
    }

    /// Returns the index of the first message that was stored at or after `unix_ms`, or the end index if there is none.
    /// Unlike a search by timestamp, it ignores the times that producers have given their messages.
    #[magnetar_common::boxed]
    pub async fn index_stored_since(&self, unix_ms: u64) -> Result<u64, TopicError> {
        let snapshot = self.run_sync(|topic| {
            let locator = Locator::new(topic.state.log.stored()?).ok_or_else(not_indexed)?;
            Ok((topic.state.age_search()?, locator, topic.index()?.range()))
        });
        let (search, locator, (start, end)) = snapshot.await?;
        let list = locator.ledgers();
        let oldest = list.next_after(list.earliest());
        let Some((found, _)) = search.first_since(oldest, unix_ms).await? else { return Ok(end) };
        match list.previous(found).filter(|_| found > oldest) {
            Some(previous) => Ok(locator.locate(previous, None).await?.end_index.clamp(start, end)),
            None => Ok(start),
        }
    }

    /// Returns the number that distinguishes the partition from earlier ones of its name, if it has one.
    pub async fn incarnation(&self) -> Result<Option<u64>, TopicError> {
        self.run_sync(|topic| topic.state.log.stored().map(incarnation_of)).await
    }

    /// Returns the first index that the log has, if some messages from `index` on lie before it. They exist
    /// only in the compacted ledger.
    pub async fn compacted_only_until(&self, index: u64) -> Result<Option<u64>, TopicError> {
        self.run_sync(move |topic| {
            let start = topic.index()?.start();
            let first_stored = topic.log_from(0)?;
            Ok((index.max(start) < first_stored).then_some(first_stored))
        })
        .await
    }

    /// Acknowledges the entries of the log that have only messages before the start index.
    #[magnetar_common::boxed]
    pub async fn skip_deleted(&self, subscription: &str) -> Result<(), TopicError> {
        let mut reader = self.index_reader().await?;
        let start = reader.bounds().ok_or_else(TopicError::closed)?.start;
        let first_kept = match reader.peek(start, 1).await? {
            Read::Entries(entries) => entries.first().map(|entry| entry.position),
            Read::Gap(_) | Read::Wait(_) => None,
        };
        let choose = self.run_sync(move |topic| {
            let is_all = topic.index()?.stable_end() <= start;
            Ok(match first_kept {
                Some(first) => topic.state.log.ledgers().previous(first),
                None => topic.state.readable_up_to().filter(|_| is_all),
            })
        });
        let last = choose.await?.map(|position| Acked { position, remaining: Vec::new(), batch_size: None });
        self.acknowledge_for(subscription, Acks { cumulative: true, entries: Vec::from_iter(last) }).await
    }

    /// Moves a subscription to the message at `index`, and forgets all its leases and its later acknowledgements.
    #[magnetar_common::boxed]
    pub async fn reset_to_index(&self, subscription: &str, index: u64) -> Result<(), TopicError> {
        let (start, _) = self.index_reader().await?.start_at(index).await?;
        self.reset_cursor(subscription, SeekTarget::Id(start)).await
    }

    /// Returns the subscription's last reset, also one by an earlier owner, unless a consumer has followed it.
    pub async fn pending_reset(&self, subscription: &str) -> Result<Option<ResetEpoch>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| Ok(topic.subscriptions.pending_reset(&name))).await
    }

    /// Returns whether a skip or a truncation has passed this position since the last [`Self::clear_pending_reset`].
    pub async fn has_skipped(&self, subscription: &str, position: Position) -> Result<bool, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| Ok(topic.subscriptions.has_skipped(&name, position))).await
    }

    /// Records that a consumer has followed the subscription's reset, unless a later one is pending. The cursor's next write
    /// makes that durable.
    pub async fn clear_pending_reset(&self, subscription: &str, epoch: ResetEpoch) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| {
            topic.subscriptions.clear_pending_reset(&name, epoch, &topic.state.context(None));
            Ok(())
        })
        .await
    }

    /// Checks whether the entries with these positions and timestamps may be delivered for the subscription.
    pub async fn screen(
        &self,
        subscription: &str,
        entries: Vec<(Position, u64)>,
    ) -> Result<Screening, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| {
            Ok(Screening {
                is_paused: topic.subscriptions.is_paused(&name),
                expired: topic.subscriptions.expired(&name, &entries, &topic.state.context(None)),
            })
        })
        .await
    }

    /// Returns, for each entry, `None` if the subscription has acknowledged it, and otherwise the bit set of its
    /// unacknowledged messages. An empty set stands for all of them.
    pub async fn unacknowledged(
        &self,
        subscription: &str,
        positions: Vec<Position>,
    ) -> Result<Vec<Option<Vec<u64>>>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| topic.subscriptions.unacknowledged(&name, &positions)).await
    }

    /// Acknowledges entries, and returns when that is durable. Unlike a skip, it shares the cursor's write with others.
    pub async fn acknowledge_for(&self, subscription: &str, acks: Acks) -> Result<(), TopicError> {
        self.acknowledge_with(subscription, |_, _| acks).await
    }

    /// Works like [`Self::acknowledge_for`], and saves a protocol's own state in the same write. The topic's task calls
    /// `state`, so an older state never replaces a newer one.
    pub async fn acknowledge_and_save(
        &self,
        subscription: &str,
        acks: Acks,
        state: impl FnOnce() -> Bytes + Send + 'static,
    ) -> Result<(), TopicError> {
        let choose = move |subscriptions: &mut Subscriptions, name: &str| {
            subscriptions.set_protocol_state(name, state());
            acks
        };
        self.acknowledge_with(subscription, choose).await
    }

    /// Returns the last state of [`Self::acknowledge_and_save`], which is empty if there is none.
    pub async fn protocol_state(&self, subscription: &str) -> Result<Bytes, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| Ok(topic.subscriptions.protocol_state(&name))).await
    }

    /// Works like [`Self::acknowledge_for`], but ignores a message that the subscription has not delivered since it was
    /// created or reset. Its receipt is then from before the reset, or from a deleted topic of the same name.
    pub async fn acknowledge_delivered(
        &self,
        subscription: &str,
        message: MessageId,
    ) -> Result<(), TopicError> {
        let choose = move |subscriptions: &mut Subscriptions, name: &str| {
            let entries =
                Vec::from_iter(subscriptions.may_have_delivered(name, message).then(|| message.into()));
            Acks { cumulative: false, entries }
        };
        self.acknowledge_with(subscription, choose).await
    }

    async fn acknowledge_with(
        &self,
        subscription: &str,
        choose: impl FnOnce(&mut Subscriptions, &str) -> Acks + Send + 'static,
    ) -> Result<(), TopicError> {
        let name = subscription.to_owned();
        let (sender, outcome) = oneshot::channel();
        let waiter = AckWaiter::with_callback(move |outcome| drop(sender.send(outcome)));
        self.run_sync(move |topic| {
            let acks = choose(&mut topic.subscriptions, &name);
            topic.subscriptions.acknowledge_without_consumer(&name, acks, waiter, &topic.state.context(None))
        })
        .await?;
        Ok(outcome.await.unwrap_or(Err(AckError::Gone))?)
    }
}

impl IndexReader {
    /// Durably moves a subscription forward to the message at `index`, and creates it there if it does not exist.
    pub async fn advance_subscription(&mut self, subscription: &str, index: u64) -> Result<(), TopicError> {
        self.move_subscription(subscription, index, false).await
    }

    /// Durably stores a consumer's offset as the place of its subscription, which is created if it does not exist. While
    /// a reset is pending, the commit has no effect. Each step checks that itself, so no reset is ever undone.
    pub async fn commit_offset(&mut self, subscription: &str, index: u64) -> Result<(), TopicError> {
        self.move_subscription(subscription, index, true).await
    }

    #[magnetar_common::boxed]
    async fn move_subscription(
        &mut self,
        subscription: &str,
        index: u64,
        is_commit: bool,
    ) -> Result<(), TopicError> {
        let (start, batch_size) = self.start_at(index).await?;
        let topic = self.topic();
        let name = Arc::<str>::from(subscription);
        let target = start.clone();
        let way = topic.run_sync(move |topic| Ok(topic.subscriptions.way_to(&name, &target, &topic.state)));
        let way = way.await?;
        let acknowledge = |cumulative, mut entries: Vec<Acked>| {
            topic.acknowledge_with(subscription, move |subscriptions, name| {
                if is_commit && subscriptions.pending_reset(name).is_some() {
                    entries.clear();
                }
                Acks { cumulative, entries }
            })
        };
        let is_in_place = matches!(way, Some(Way::Nowhere));
        let goes_back = match way {
            None => {
                topic.create_subscription(subscription, start.clone(), BTreeMap::new()).await?;
                false
            }
            Some(Way::Forward(position)) => {
                let entries = vec![Acked { position, remaining: Vec::new(), batch_size: None }];
                acknowledge(true, entries).await?;
                false
            }
            Some(Way::Back) => true,
            // The subscription is in the same entry, and may be further in its batch.
            Some(Way::Nowhere) => match &start {
                StartPosition::At { position, ack_set } => {
                    let left = topic.unacknowledged(subscription, vec![*position]).await?.pop().flatten();
                    first_of(&left.unwrap_or_default()) > first_of(ack_set)
                }
                _ => {
                    topic.subscription_index(subscription).await?
                        > Some(index.max(self.bounds.borrow().start))
                }
            },
        };
        match start {
            _ if goes_back && is_commit => {
                topic.move_cursor(subscription, None, SeekTarget::Id(start), Movement::Commit).await
            }
            StartPosition::At { position, ack_set } if !goes_back && !ack_set.is_empty() => {
                let entries = vec![Acked { position, remaining: ack_set, batch_size }];
                acknowledge(false, entries).await
            }
            // An earlier call may have moved the cursor in memory, and then failed or been cancelled.
            _ if is_in_place => acknowledge(false, Vec::new()).await,
            _ => Ok(()),
        }
    }

    /// Returns the place of a message, and the size of its batch if it is not the batch's first.
    async fn start_at(&mut self, index: u64) -> Result<(StartPosition, Option<u32>), TopicError> {
        let bounds = self.bounds().ok_or_else(TopicError::closed)?;
        let index = index.min(bounds.stable);
        if index <= bounds.start {
            return Ok((StartPosition::Earliest, None));
        }
        let Read::Entries(entries) = self.peek(index - 1, 1).await? else {
            // Compaction has removed all readable messages from this one on.
            return Ok((StartPosition::Latest, None));
        };
        let last = entries.first().ok_or_else(|| {
            TopicError::NotReady(format!("the message at offset {index} is not readable yet"))
        })?;
        if last.end_index() <= index {
            return Ok((StartPosition::At { position: after(last.position), ack_set: Vec::new() }, None));
        }
        let size = last.summary.num_messages;
        let mut ack_set = Vec::new();
        // An encrypted batch is delivered only as a whole.
        if last.index < index && !last.summary.is_encrypted {
            ack_set = vec![0; size.div_ceil(64) as usize];
            for left in (index - last.index) as usize..size as usize {
                ack_set[left / 64] |= 1 << (left % 64);
            }
        }
        Ok((StartPosition::At { position: last.position, ack_set }, Some(size)))
    }
}
