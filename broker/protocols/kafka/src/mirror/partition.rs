//! Stores the responses for one mirrored partition, after checking that the source still has the log that was copied so far.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_topic::{Converter, Copies, IndexReader, Read, TopicError};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::batch::Header;
use magnetar_proto_kafka::client::PartitionData;
use magnetar_proto_kafka::{Code, fetched};

use super::records::{self, Placed};
use super::source::{EARLIEST, Key, Source, check};
use super::{Stall, stall};
use crate::state::Kafka;

/// Size of the batches from which the rest of a response is left for the next Fetch. Unpacked batches can be much larger.
const COPIED_BYTES_MAX: usize = 4 << 20;
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay of the next Fetch after the topic has accepted nothing, as it does while it is throttled.
pub(super) const THROTTLE_DELAY: Duration = Duration::from_millis(100);

/// An open partition. After any error it is dropped, so that the source is checked again.
pub(super) struct Partition {
    reader: IndexReader,
    converter: Converter,
    /// The offset after the last durable record.
    pub(super) end: u64,
    /// Number of offsets that the source has deleted before they were copied, and that are not reported yet.
    pub(super) skipped: u64,
    /// The last copied record, until it has been compared with the source's.
    unverified: Option<Placed>,
}

pub(super) fn key_of(partition: &TopicName) -> Key {
    (
        super::topics::source_name(&partition.without_partition()),
        partition.partition().unwrap_or(0).cast_signed(),
    )
}

fn diverged(what: std::fmt::Arguments<'_>) -> Stall {
    stall(format_args!("{what}; delete this topic to copy it again, or use `magnetar migrate failover`"))
}

impl Partition {
    #[magnetar_common::boxed]
    pub(super) async fn open(kafka: &Kafka, name: &TopicName) -> Result<Partition, Stall> {
        let topic = kafka.service.topics.get_or_load_for(name, false, Purpose::Publish).await?;
        let mut reader = topic.index_reader().await?;
        let converter = topic.converter().await?;
        let bounds = reader.bounds().ok_or_else(TopicError::closed)?;
        let mut unverified = None;
        let mut distance = 1;
        // The log may end with gaps.
        while unverified.is_none() && distance / 2 < bounds.end - bounds.start {
            if let Read::Entries(entries) =
                reader.peek(bounds.end.saturating_sub(distance).max(bounds.start), 1).await?
                && let Some(entry) = entries.into_iter().next()
            {
                unverified = converter.run(entry, records::of_entry).await?.pop();
            }
            distance = distance.saturating_mul(2);
        }
        Ok(Partition { reader, converter, end: bounds.end, skipped: 0, unverified })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.reader.topic().is_closed()
    }

    pub(super) fn fetch_offset(&self) -> u64 {
        self.unverified.as_ref().map_or(self.end, |(offset, _)| *offset)
    }

    /// Handles the response to a Fetch from [`Self::fetch_offset`]. Returns false if the topic has accepted none of it.
    pub(super) async fn apply(
        &mut self,
        kafka: &Kafka,
        (source, leader): (&Source, &str),
        name: &TopicName,
        data: PartitionData,
    ) -> Result<bool, Stall> {
        if Code::from(data.error_code) == Code::OffsetOutOfRange {
            let key = key_of(name);
            let start = source.offsets(leader, std::slice::from_ref(&key), EARLIEST).await?[&key];
            return self.on_out_of_range(kafka, start).await;
        }
        check(data.error_code, "Fetch")?;
        if data.high_watermark < self.end.cast_signed() {
            return Err(self.truncated());
        }
        let (batches, next) = fetched::committed(
            &data.records.unwrap_or_default(),
            data.aborted_transactions.unwrap_or_default(),
        )?;
        if let Some((offset, ours)) = self.unverified.take_if(|(offset, _)| *offset < next) {
            // The source may have removed the record by compaction.
            let Some(batch) = batches.into_iter().find(|batch| (batch.first..batch.end).contains(&offset))
            else {
                return Ok(true);
            };
            let theirs = self.converter.run(batch, records::of_batch).await?;
            if theirs.iter().any(|(at, record)| *at == offset && *record != ours) {
                return Err(diverged(format_args!("the source now has another record at offset {offset}")));
            }
            return Ok(true);
        }
        if next <= self.end {
            return Ok(true);
        }
        let mut copies = Copies { offsets: self.end..next, batches: Vec::new() };
        let mut bytes = 0;
        for found in batches.into_iter().filter(|found| found.end > self.end) {
            let first = found.first;
            if bytes > COPIED_BYTES_MAX {
                copies.offsets.end = first;
                break;
            }
            let stored = if records::can_be_stored_whole(&found, self.end) {
                vec![(first, found.batch)]
            } else {
                let is_append_time = Header::read_stored(&found.batch)?.is_append_time;
                let unpacked = self.converter.run(found, records::of_batch).await?;
                if unpacked.is_empty() {
                    return Err(stall(format_args!(
                        "the batch at offset {first} is damaged, or too large to decompress"
                    )));
                }
                records::pack(unpacked.into_iter().filter(|(offset, _)| *offset >= self.end), is_append_time)
            };
            bytes += stored.iter().map(|(_, batch)| batch.len()).sum::<usize>();
            copies.batches.extend(stored);
        }
        self.store(kafka, copies).await
    }

    fn truncated(&self) -> Stall {
        diverged(format_args!(
            "the source ends before offset {}, so it has lost records that were copied",
            self.end
        ))
    }

    async fn on_out_of_range(&mut self, kafka: &Kafka, start: u64) -> Result<bool, Stall> {
        if start <= self.fetch_offset() {
            Err(self.truncated())
        } else if self.unverified.take().is_some() {
            Ok(true)
        } else if self.end == 0 {
            self.store(kafka, Copies { offsets: start..start, batches: Vec::new() }).await
        } else {
            let first = self.end;
            let stored = self.store(kafka, Copies { offsets: first..start, batches: Vec::new() }).await;
            self.skipped += self.end - first;
            stored
        }
    }

    /// Appends copies for as long as the topic accepts some, and waits until they are durable.
    async fn store(&mut self, kafka: &Kafka, copies: Copies) -> Result<bool, Stall> {
        let copies = Arc::new(copies);
        let before = self.end;
        let store = async {
            while self.end < copies.offsets.end {
                let reached = self.reader.topic().append_copies(Arc::clone(&copies)).await?;
                if reached <= self.end {
                    break;
                }
                while self.reader.bounds().ok_or_else(TopicError::closed)?.end < reached {
                    self.reader.changed().await;
                }
                self.end = reached;
            }
            Ok(self.end > before)
        };
        tokio::select! {
            biased;
            stored = store => stored,
            () = kafka.service.clock.sleep(STORE_TIMEOUT) => Err(stall("the bookies are slow to store the records")),
        }
    }
}
