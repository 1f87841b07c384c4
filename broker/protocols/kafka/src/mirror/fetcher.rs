//! Copies the partitions that one broker of the source leads. One Fetch asks for all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::client::PartitionData;
use magnetar_proto_kafka::messages::fetch_request::{FetchPartition, FetchRequestData, FetchTopic};
use magnetar_proto_kafka::text;

use super::partition::{Partition, THROTTLE_DELAY, key_of};
use super::source::{Key, Source, check};
use super::{Mirror, Stall};
use crate::state::Kafka;

const FETCH_BYTES: i32 = 4 << 20;
const PARTITION_BYTES: i32 = 1 << 20;
const WAIT_MS: i32 = 500;
const READ_COMMITTED: i8 = 1;
const RETRY_DELAY: Duration = Duration::from_secs(1);

struct Fetcher {
    kafka: Kafka,
    mirror: Arc<Mirror>,
    /// The fetcher has a connection of its own, because a Fetch waits for records.
    source: Source,
    leader: String,
}

struct Slot {
    name: TopicName,
    key: Key,
    open: Option<Partition>,
    /// The time before which the partition is neither opened nor fetched.
    resumes_at: Duration,
}

/// Runs until it is aborted.
pub(super) async fn run(kafka: Kafka, mirror: Arc<Mirror>, leader: String, partitions: BTreeSet<TopicName>) {
    let source = Source::new(kafka.service.environment.clone(), mirror.source.settings.clone());
    let fetcher = Fetcher { kafka, mirror, source, leader };
    let slot = |name| Slot { key: key_of(&name), name, open: None, resumes_at: Duration::ZERO };
    let mut slots = Vec::from_iter(partitions.into_iter().map(slot));
    slots.sort_by(|one, other| one.key.cmp(&other.key));
    loop {
        if let Err(reason) = fetcher.copy(&mut slots).await {
            for slot in &mut slots {
                fetcher.fail(slot, reason.clone());
            }
        }
        // The source fills a response in the order of the request, so each partition is first in its turn.
        slots.rotate_left(1);
    }
}

impl Fetcher {
    fn now(&self) -> Duration {
        self.kafka.service.clock.now()
    }

    fn fail(&self, slot: &mut Slot, Stall(reason): Stall) {
        slot.open = None;
        slot.resumes_at = self.now() + RETRY_DELAY;
        self.mirror.report(&slot.name, |progress| progress.stalled_because = Some(reason));
    }

    async fn open(&self, slot: &mut Slot) {
        match Partition::open(&self.kafka, &slot.name).await {
            Ok(partition) => {
                self.mirror.report(&slot.name, |progress| progress.end = Some(partition.end));
                slot.open = Some(partition);
            }
            Err(reason) => self.fail(slot, reason),
        }
    }

    /// Makes one Fetch, and stores its records.
    async fn copy(&self, slots: &mut [Slot]) -> Result<(), Stall> {
        let now = self.now();
        let closed = slots
            .iter_mut()
            .filter(|slot| slot.resumes_at <= now && slot.open.as_ref().is_none_or(Partition::is_closed));
        let opening = Vec::from_iter(closed.map(|slot| self.open(slot)));
        stream::iter(opening).buffer_unordered(TOPICS_AT_A_TIME).count().await;
        let ready =
            Vec::from_iter(slots.iter_mut().filter(|slot| slot.resumes_at <= now && slot.open.is_some()));
        if ready.is_empty() {
            self.kafka.service.clock.sleep(THROTTLE_DELAY).await;
            return Ok(());
        }
        let _memory = self.kafka.state.mirrors.budget.acquire(2 * FETCH_BYTES as usize).await;
        let response = self.source.call(&self.leader, &request(&ready)).await?;
        check(response.error_code, "Fetch")?;
        let mut found = BTreeMap::new();
        for topic in response.responses {
            found.extend(
                topic
                    .partitions
                    .into_iter()
                    .map(|data| ((topic.topic.to_string(), data.partition_index), data)),
            );
        }
        let storing = ready
            .into_iter()
            .filter_map(|slot| found.remove(&slot.key).map(|data| Box::pin(self.apply(slot, data))));
        stream::iter(Vec::from_iter(storing)).buffer_unordered(TOPICS_AT_A_TIME).count().await;
        Ok(())
    }

    async fn apply(&self, slot: &mut Slot, data: PartitionData) {
        let partition = slot.open.as_mut().expect("only an open partition is fetched");
        let source_end = u64::try_from(data.high_watermark).ok();
        let was_verified = partition.fetch_offset() == partition.end;
        let outcome = partition.apply(&self.kafka, (&self.source, &self.leader), &slot.name, data).await;
        let skipped = std::mem::take(&mut partition.skipped);
        if skipped > 0 {
            tracing::warn!(topic = %slot.name, skipped, "the source has deleted offsets before the mirror copied them");
        }
        self.mirror.report(&slot.name, |progress| {
            progress.skipped += skipped;
            progress.end = Some(partition.end);
            progress.source_end = source_end.unwrap_or(progress.source_end);
            // The cause of a stall may lie behind the record that is compared first.
            progress.stalled_because.take_if(|_| was_verified && outcome.is_ok());
        });
        match outcome {
            Ok(true) => {}
            Ok(false) => slot.resumes_at = self.now() + THROTTLE_DELAY,
            Err(reason) => self.fail(slot, reason),
        }
    }
}

fn request(slots: &[&mut Slot]) -> FetchRequestData {
    let of_partition = |slot: &&mut Slot| FetchPartition {
        partition: slot.key.1,
        fetch_offset: slot.open.as_ref().map_or(0, Partition::fetch_offset).cast_signed(),
        partition_max_bytes: PARTITION_BYTES,
        ..Default::default()
    };
    let of_topic = |slots: &[&mut Slot]| FetchTopic {
        topic: text(&slots[0].key.0),
        partitions: slots.iter().map(of_partition).collect(),
        ..Default::default()
    };
    FetchRequestData {
        max_wait_ms: WAIT_MS,
        min_bytes: 1,
        max_bytes: FETCH_BYTES,
        isolation_level: READ_COMMITTED,
        topics: slots.chunk_by(|one, next| one.key.0 == next.key.0).map(of_topic).collect(),
        ..Default::default()
    }
}
