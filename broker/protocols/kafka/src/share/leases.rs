//! Acquires the records of one partition for one member, and settles them.
//!
//! A member names a record by its offset, and the engine by its position. The member's deadline for a lease is never later
//! than the engine's, so no other member can hold a record that this one may still acknowledge.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_message::{Entry, Form};
use magnetar_broker_queue::PullQueue;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{
    Acked, Acks, IndexReader, NO_HOLDER, PullTerms, PulledMessage, QueueCommand, Read, Settlement,
};
use magnetar_proto_base::ids::Position;
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::messages::share_fetch_response::AcquiredRecords;
use tokio::sync::oneshot;

use super::membership::subscribing;
use super::queue;
use super::settings::ShareGroup;
use crate::context::{Context, OpenPartition};
use crate::error::{KafkaError, RETRIABLE};

/// Kafka's types of acknowledgement. A gap is an acquired offset that has no record.
const GAP: i8 = 0;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// Maximum number of a partition's records that one member holds.
const HELD_MAX: usize = 10_000;
/// The memory of a member's state for a partition, and of each record that it holds.
const PARTITION_BYTES: usize = 1_024;
const LEASE_BYTES: usize = 128;
/// Timeout for one pull and the read of its entries.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// A range of offsets with one type of acknowledgement for all, or one for each.
pub(super) struct Acknowledgement {
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) types: Vec<i8>,
}

#[derive(Default)]
pub(super) struct Acquired {
    pub(super) batches: Vec<(i64, Bytes)>,
    pub(super) ranges: Vec<AcquiredRecords>,
    pub(super) records: usize,
    pub(super) bytes: usize,
    /// Whether a record is at its last attempt, and so needs a response of its own.
    pub(super) is_last_attempt: bool,
}

struct Lease {
    id: MessageId,
    until: Duration,
}

pub(super) struct Leases {
    opened: OpenPartition,
    queue: Arc<PullQueue>,
    reader: IndexReader,
    group: Arc<ShareGroup>,
    /// The leases by their offsets. An entry that the engine cannot split has the same lease at each of its offsets.
    held: BTreeMap<i64, Lease>,
    last_entry: Option<(Position, u64)>,
    /// The notification that a pull would find a record, after one has found none.
    watch: Option<oneshot::Receiver<()>>,
    charge: Charge,
}

impl Drop for Leases {
    /// Releases the records of a member whose session has ended.
    fn drop(&mut self) {
        self.queue.settle(self.held.values().map(|lease| lease.id).collect(), Settlement::Requeue);
        let charge = self.charge.account().charge(Purpose::Groups, PARTITION_BYTES);
        Arc::clone(&self.queue).remove_member(charge);
    }
}

fn moved() -> KafkaError {
    KafkaError::new(RETRIABLE, "the partition has moved, or its subscription was reset")
}

impl Leases {
    pub(super) async fn open(
        context: &Context,
        opened: OpenPartition,
        name: &str,
    ) -> Result<Leases, KafkaError> {
        context.check_subscribing(&opened.topic, name).await?;
        let account = context.service.accounts.of_tenant(opened.topic.namespace().tenant());
        let charge = account
            .try_charge(Purpose::Groups, PARTITION_BYTES)
            .map_err(|refused| KafkaError::new(RETRIABLE, refused))?;
        let queue = context.handler.kafka.state.share_queues.get(context, &opened, name).await?;
        let reader = opened.handle.index_reader().await?;
        // The first refresh configures the queue, which may be older than the group's settings.
        let group = Arc::default();
        let opened = OpenPartition { checked: u64::MAX, ..opened };
        queue.add_member();
        Ok(Leases {
            opened,
            queue,
            reader,
            group,
            held: BTreeMap::new(),
            last_entry: None,
            watch: None,
            charge,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.queue.has_ended()
    }

    pub(super) fn forget_expired(&mut self, now: Duration) {
        self.held.retain(|_, lease| now < lease.until);
        self.charge.set(PARTITION_BYTES + LEASE_BYTES * self.held.len());
    }

    /// Checks the permission again, and applies changed settings and policies.
    pub(super) async fn refresh(
        &mut self,
        context: &Context,
        group: &Arc<ShareGroup>,
    ) -> Result<(), KafkaError> {
        if self.has_ended() {
            return Err(moved());
        }
        let OpenPartition { topic, checked, .. } = &mut self.opened;
        let name = &self.queue.subscription;
        let rechecked = context.session.recheck(checked, || subscribing(topic, name)).await;
        if rechecked.map_err(|denied| KafkaError::new(Code::TopicAuthorizationFailed, denied))?
            || self.group != *group
        {
            let options = queue::options(context, topic, name, group).await?;
            self.queue.send(vec![QueueCommand::Configure(Box::new(options))]);
            self.group = Arc::clone(group);
        }
        Ok(())
    }

    /// Returns the notification to wait for while the partition has no record.
    pub(super) fn watch(&mut self) -> Option<impl Future<Output = ()> + Unpin> {
        let watch = &mut self.watch;
        watch.is_some().then(|| {
            std::future::poll_fn(move |cx| {
                let is_pending = watch.as_mut().is_some_and(|woken| woken.poll_unpin(cx).is_pending());
                if is_pending {
                    return std::task::Poll::Pending;
                }
                *watch = None;
                std::task::Poll::Ready(())
            })
        })
    }

    /// Acquires the next records, if there are any.
    pub(super) async fn acquire(
        &mut self,
        context: &Context,
        count_max: usize,
        bytes_max: usize,
        has_others: bool,
    ) -> Result<Acquired, KafkaError> {
        let is_waiting = self.watch().is_some_and(|woken| woken.now_or_never().is_none());
        let count_max = count_max.min(HELD_MAX.saturating_sub(self.held.len()));
        if is_waiting || count_max == 0 {
            return Ok(Acquired::default());
        }
        let clock = &context.service.clock;
        let lock_time = self.group.lock_time();
        let until = clock.now() + lock_time;
        let mut timeout = clock.sleep(ACQUIRE_TIMEOUT);
        let late = || KafkaError::new(RETRIABLE, "the partition's records could not be read in time");
        let terms = PullTerms {
            holder: NO_HOLDER,
            count_max,
            bytes_max,
            invisible_for: Some(lock_time),
            is_ordered: false,
            has_others,
        };
        let (reply, pulled) = oneshot::channel();
        self.queue.send(vec![QueueCommand::Pull { terms, reply }]);
        let mut pulled = tokio::select! {
            biased;
            pulled = pulled => pulled.map_err(|_| moved())?.messages,
            () = &mut timeout => return Err(late()),
        };
        if pulled.is_empty() {
            let (reply, woken) = oneshot::channel();
            self.queue.send(vec![QueueCommand::Watch { is_ordered: false, reply }]);
            self.watch = Some(woken);
            return Ok(Acquired::default());
        }
        pulled.sort_unstable_by_key(|message| message.id);
        let read = tokio::select! {
            biased;
            read = self.read(&pulled, bytes_max) => read,
            () = &mut timeout => Err(late()),
        };
        match read {
            Ok(stored) => {
                let acquired = self.hold(&pulled, &stored, until);
                if acquired.records == 0 {
                    self.skip_deleted().await?;
                }
                Ok(acquired)
            }
            Err(error) => {
                self.queue.settle(pulled.iter().map(|message| message.id).collect(), Settlement::Release);
                Err(error)
            }
        }
    }

    /// Moves the group past all records that DeleteRecords has removed, in one step.
    async fn skip_deleted(&mut self) -> Result<(), KafkaError> {
        let start = self.reader.bounds().ok_or_else(moved)?.start;
        if self.last_entry.is_some_and(|(_, end)| end < start) {
            self.queue.topic.skip_deleted(&self.queue.subscription).await?;
        }
        Ok(())
    }

    /// Reads the entries of pulled messages as Kafka's batches, because the engine delivers them in Pulsar's format. An entry
    /// is missing if DeleteRecords or compaction has removed it for Kafka's consumers.
    async fn read(
        &mut self,
        pulled: &[PulledMessage],
        bytes_max: usize,
    ) -> Result<BTreeMap<Position, Entry>, KafkaError> {
        let mut stored = BTreeMap::new();
        let mut ahead = VecDeque::<Entry>::new();
        for of_entry in pulled.chunk_by(|one, next| one.id.position == next.id.position) {
            let entry = &of_entry[0].entry;
            let first = self.queue.topic.first_index_of(entry, self.last_entry).await?;
            let end = first + u64::from(entry.summary.num_messages);
            self.last_entry = Some((entry.position, end));
            while ahead.pop_front_if(|read| read.end_index() <= first).is_some() {}
            let start = self.reader.bounds().ok_or_else(moved)?.start;
            if ahead.is_empty() && start < end {
                match self
                    .reader
                    .peek(first.max(start), bytes_max.min(pulled.len() * entry.bytes.len()))
                    .await?
                {
                    Read::Entries(entries) if !entries.is_empty() => ahead = entries.into(),
                    Read::Gap(gap_end) if gap_end >= end => {}
                    _ => return Err(KafkaError::new(RETRIABLE, "the record is not readable yet")),
                }
            }
            if let Some(found) = ahead.pop_front_if(|read| read.index < end) {
                let mut converted = vec![found];
                if !Form::Kafka.fits(&converted[0]) {
                    converted =
                        self.reader.converter().await?.convert_for_request(&converted, Form::Kafka).await?;
                }
                stored.extend(converted.pop().map(|converted| (entry.position, converted)));
            }
        }
        Ok(stored)
    }

    fn hold(
        &mut self,
        pulled: &[PulledMessage],
        stored: &BTreeMap<Position, Entry>,
        until: Duration,
    ) -> Acquired {
        let start = self.reader.bounds().map_or(0, |bounds| bounds.start);
        let is_last_attempt = pulled.iter().any(|message| message.is_last_attempt);
        let mut acquired = Acquired { is_last_attempt, ..Acquired::default() };
        let mut removed = Vec::new();
        for PulledMessage { id, delivery, .. } in pulled {
            let offsets = stored.get(&id.position).map(|entry| match id.part {
                Some(part) => {
                    (entry, entry.index + u64::from(part.index), entry.index + u64::from(part.index) + 1)
                }
                None => (entry, entry.index, entry.end_index()),
            });
            let Some((entry, first, end)) = offsets.filter(|(.., end)| start < *end) else {
                removed.push(*id);
                continue;
            };
            let first_offset = first.cast_signed();
            let last_offset = end.cast_signed() - 1;
            if acquired.batches.last().is_none_or(|(base, _)| *base != entry.index.cast_signed()) {
                acquired.batches.push((entry.index.cast_signed(), entry.bytes.clone()));
                acquired.bytes += entry.bytes.len();
            }
            let delivery_count =
                i16::try_from(delivery.redelivery_count.saturating_add(1)).unwrap_or(i16::MAX);
            match acquired.ranges.last_mut() {
                Some(range)
                    if range.last_offset + 1 == first_offset && range.delivery_count == delivery_count =>
                {
                    range.last_offset = last_offset;
                }
                _ => acquired.ranges.push(AcquiredRecords {
                    first_offset,
                    last_offset,
                    delivery_count,
                    ..Default::default()
                }),
            }
            acquired.records += 1;
            self.held.extend((first_offset..=last_offset).map(|offset| (offset, Lease { id: *id, until })));
        }
        self.queue.settle(removed, Settlement::Acknowledge);
        self.charge.set(PARTITION_BYTES + LEASE_BYTES * self.held.len());
        acquired
    }

    /// Returns the type of acknowledgement for each held offset. Fails unless the member holds every record that it names.
    fn check(&self, acknowledgements: &[Acknowledgement]) -> Result<Vec<(i64, i8)>, KafkaError> {
        let mut outcomes = Vec::new();
        let mut previous = -1;
        for Acknowledgement { first, last, types } in acknowledgements {
            let count = last.saturating_sub(*first).saturating_add(1);
            if *first <= previous
                || count < 1
                || (types.len() != 1 && types.len() as i64 != count)
                || types.iter().any(|kind| !(GAP..=RENEW).contains(kind))
            {
                return Err(KafkaError::new(
                    Code::InvalidRequest,
                    "acknowledgements must ascend, and have valid types",
                ));
            }
            previous = *last;
            let records = if types.len() == 1 {
                count * i64::from(types[0] != GAP)
            } else {
                types.iter().filter(|kind| **kind != GAP).count() as i64
            };
            let mut held = 0;
            for (offset, _) in self.held.range(first..=last) {
                let kind = types[if types.len() == 1 { 0 } else { (offset - first) as usize }];
                held += i64::from(kind != GAP);
                outcomes.push((*offset, kind));
            }
            if held < records {
                let reason = "the member does not hold the record; its lock may have expired";
                return Err(KafkaError::new(Code::InvalidRecordState, reason));
            }
        }
        Ok(outcomes)
    }

    /// Applies acknowledgements, and returns when the accepted records are durably acknowledged.
    pub(super) async fn acknowledge(
        &mut self,
        context: &Context,
        acknowledgements: &[Acknowledgement],
    ) -> Result<(), KafkaError> {
        let now = context.service.clock.now();
        self.forget_expired(now);
        let lock_time = self.group.lock_time();
        let mut accepted = Vec::<Acked>::new();
        let mut released = Vec::new();
        let mut rejected = Vec::new();
        let mut renewals = Vec::new();
        for (offset, kind) in self.check(acknowledgements)? {
            let Some(id) = self.held.get(&offset).map(|lease| lease.id) else { continue };
            if kind == RENEW {
                let (reply, is_extended) = oneshot::channel();
                self.queue.send(vec![QueueCommand::Extend {
                    message: id,
                    attempt: None,
                    invisible_for: lock_time,
                    reply,
                }]);
                renewals.push((offset, is_extended));
                continue;
            }
            self.held.remove(&offset);
            // A whole entry is given back for any of its records, and otherwise settled with the last of them.
            if id.part.is_none() {
                let neighbours = [self.held.range(..offset).next_back(), self.held.range(offset..).next()];
                let has_more = neighbours.into_iter().flatten().any(|(_, lease)| lease.id == id);
                if has_more && kind != RELEASE {
                    continue;
                }
                if has_more {
                    self.held.retain(|_, lease| lease.id != id);
                }
            }
            match (kind, accepted.last_mut()) {
                (RELEASE, _) => released.push(id),
                (REJECT, _) => rejected.push(id),
                (_, Some(last)) if last.position == id.position => {
                    let index = id.part.map_or(0, |part| part.index as usize);
                    if let Some(word) = last.remaining.get_mut(index / 64) {
                        *word &= !(1 << (index % 64));
                    }
                }
                _ => accepted.push(id.into()),
            }
        }
        for acked in accepted.iter_mut().filter(|acked| acked.remaining.iter().all(|word| *word == 0)) {
            acked.remaining.clear();
        }
        self.queue.settle(released, Settlement::Requeue);
        self.queue.settle(rejected, Settlement::Reject);
        let acks = Acks { cumulative: false, entries: accepted };
        let mut outcome =
            self.queue.topic.acknowledge_for(&self.queue.subscription, acks).await.map_err(KafkaError::from);
        for (offset, is_extended) in renewals {
            match (is_extended.await, self.held.get_mut(&offset)) {
                (Ok(true), Some(lease)) => lease.until = now + lock_time,
                _ => outcome = outcome.and(Err(Code::InvalidRecordState.into())),
            }
        }
        outcome
    }
}
