//! Appends the Kafka batches that a mirror has copied from another cluster, each at the offset that it has there.
//!
//! Offsets without a record are taken up by gap markers. A mirrored topic has no producers, so nothing else takes an offset.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{AppendErrorKind, AppendRefused};
use magnetar_broker_message::{Format, conversion, marker};
use magnetar_proto_kafka_batch::batch::Header;
use magnetar_proto_pulsar::message::summarize_entry;

use super::Publishing;
use super::appending::{InFlight, store};
use super::encryption::encryption_required;
use super::sizes::{self, MESSAGE_SIZE_FLAG};
use crate::actor::Topic;
use crate::operation::Subject;
use crate::state::TopicState;
use crate::{Handle, TopicError};

/// All records that the source has within a range of offsets.
#[derive(Debug, Default)]
pub struct Copies {
    pub offsets: Range<u64>,
    /// The batches with their first offsets, in ascending order. Each has a record for every offset, and names no producer.
    pub batches: Vec<(u64, Bytes)>,
}

impl Handle {
    /// Appends those of the copies that the topic lacks, as far as its log and its rate limit allow. Returns the offset that
    /// the topic's end reaches when they are durable. A topic that has never had a message starts at the copies' first offset.
    pub async fn append_copies(&self, copies: Arc<Copies>) -> Result<u64, TopicError> {
        let offered = Arc::clone(&copies);
        let at_once = self.run_sync(move |topic| {
            let state = &topic.state;
            let is_ready = !state.lacks_producers() && state.log.is_writable() && next_index(state)? > 0;
            is_ready.then(|| topic.append_copies(&offered)).transpose()
        });
        if let Some(end) = at_once.await? {
            return Ok(end);
        }
        self.operate(Subject::Other, async move |operation| {
            let offsets = copies.offsets.clone();
            let start = operation.record(move |topic| {
                topic.check_mirror()?;
                if next_index(&topic.state)? == 0 && offsets.start > 0 {
                    topic.state.start_index_at(offsets.start)?;
                }
                Ok(offsets.contains(&next_index(&topic.state)?))
            });
            if start.await? {
                operation.recover_producers().await?;
                operation.open_ledger().await?;
            }
            operation.step(move |topic| topic.append_copies(&copies)).await
        })
        .await
    }
}

fn next_index(state: &TopicState) -> Result<u64, TopicError> {
    state.log.ledgers().next_index().filter(|_| state.index.is_some()).ok_or_else(TopicError::closed)
}

impl Topic {
    fn check_mirror(&self) -> Result<(), TopicError> {
        let state = &self.state;
        if !state.policies.is_mirror {
            return Err(TopicError::NotAllowed("the topic is not a mirror".into()));
        }
        let refusals = [
            state.terminated.then_some(TopicError::Terminated),
            state.policies.encryption_required.then(encryption_required),
        ];
        refusals
            .into_iter()
            .flatten()
            .next()
            .or_else(|| self.upkeep.breach())
            .or_else(|| self.state.storage_breach())
            .map_or(Ok(()), Err)
    }

    fn append_copies(&mut self, copies: &Copies) -> Result<u64, TopicError> {
        self.check_mirror()?;
        let state = &mut self.state;
        let next = next_index(state)?;
        if next < copies.offsets.start {
            return Err(TopicError::NotReady(format!("the topic needs the records from offset {next} on")));
        }
        if next < copies.offsets.end {
            self.publishing.append_copies(copies, state)?;
        }
        next_index(state)
    }
}

impl Publishing {
    fn append_copies(&mut self, copies: &Copies, state: &mut TopicState) -> Result<(), TopicError> {
        for (first, batch) in &copies.batches {
            let header = Header::read(batch).map_err(|error| TopicError::Invalid(error.to_string()))?;
            let next = next_index(state)?;
            if first + u64::from(header.count) <= next {
                continue;
            }
            if *first < next {
                return Err(TopicError::NotReady(format!(
                    "the topic has a part of the batch at offset {first} already"
                )));
            }
            let bytes_max = sizes::copy_bytes_max(state);
            if batch.len() > bytes_max {
                sizes::refuse(batch.len(), bytes_max, MESSAGE_SIZE_FLAG, state);
                return Err(TopicError::NotAllowed(format!(
                    "the record at offset {first} is larger than {bytes_max} bytes; see {MESSAGE_SIZE_FLAG}"
                )));
            }
            sizes::check_storable(batch.len(), state)?;
            if !(self.append_gap(*first, state)? && self.append_copy(batch.clone(), Some(&header), state)?) {
                return Ok(());
            }
            assert_eq!(next_index(state)?, first + u64::from(header.count), "a copy must keep its offsets");
        }
        self.append_gap(copies.offsets.end, state).map(drop)
    }

    /// Takes up the offsets before `end`. Returns false if the rest must wait.
    fn append_gap(&mut self, end: u64, state: &mut TopicState) -> Result<bool, TopicError> {
        while let missing @ 1.. = end.saturating_sub(next_index(state)?) {
            let gap = marker::build_gap(missing.min(marker::GAP_OFFSETS_MAX) as u32, state.now_ms());
            if !self.append_copy(gap, None, state)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Appends a batch, or a gap marker if there is no header. Returns false if the entry must wait.
    fn append_copy(
        &mut self,
        bytes: Bytes,
        header: Option<&Header>,
        state: &mut TopicState,
    ) -> Result<bool, TopicError> {
        if self.is_paused || !self.may_publish(state.now()) || state.storage_breach().is_some() {
            return Ok(false);
        }
        let (format, summary) = match header {
            Some(header) => (Format::Kafka, conversion::summary(header, state.now_ms())),
            None => (Format::Pulsar, summarize_entry(&bytes).expect("a marker has valid metadata")),
        };
        let (position, index) = match store(&bytes, &summary, header, None, state) {
            Ok(stored) => stored,
            Err(AppendRefused {
                reason: AppendErrorKind::QueueFull | AppendErrorKind::NotWritable, ..
            }) => return Ok(false),
            Err(refused) => {
                state.fail(&refused.to_string());
                return Err(TopicError::closed());
            }
        };
        if self.throttle.is_limited() {
            self.throttle.spend(
                header.map_or(0, |header| header.count.into()),
                bytes.len() as u64,
                state.now(),
            );
        }
        self.in_flight.push_back(InFlight::copied(position, index, format, bytes, summary));
        Ok(true)
    }
}
