//! The task of one coordinator: reads its partition of the groups' topic, then serves requests and appends what they change.
//!
//! No answer leaves before everything that preceded it is durable. The task ends with the first write that fails, or when its
//! topic closes; whatever waits is then told to look for the coordinator again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_message::{Format, conversion};
use magnetar_broker_topic::{AddProducer, InProcess, Origin, ProducerKey, Publish, Read, TopicError};
use magnetar_common::budget::ByteBudget;
use magnetar_common::clock::SharedClock;
use magnetar_common::shutdown::Signal;
use magnetar_proto::kafka::record::Record;
use magnetar_proto::kafka::{Code, batch};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::assignors::Subscribed;
use super::classic::{Join, Joined, SyncRequest, Synced};
use super::consumer::{Beat, BeatResponse, JOINS, Subscription};
use super::group::{Committed, Description, Partition, Who};
use super::outbox::{Answer, Reply};
use super::purge::{LastPurge, Purge};
use super::table::Table;
use super::{GroupName, SHARDS, migration, records};

/// Requests that wait; beyond it their connections do.
const WAITING_MAX: usize = 256;

/// Of a read, and of a batch unless one record is larger.
const BATCH_BYTES: usize = 1 << 20;

/// Written and not durable yet. Beyond it no request is taken.
const UNSTORED_BYTES_MAX: usize = 8 << 20;

type Request = Box<dyn FnOnce(&mut Table) + Send>;

/// The names that must be resolved before a heartbeat of the consumer protocol is served.
#[derive(Default)]
pub(crate) struct HeartbeatContext {
    /// The member's last subscription. A heartbeat leaves out the parts that have not changed.
    pub(crate) subscription: Subscription,
    /// The topics of the current members, if the heartbeat joins a classic group.
    pub(crate) classic_topics: BTreeSet<String>,
}

/// The coordinators that run in this broker.
#[derive(Default)]
pub(crate) struct Coordinators(Mutex<[Option<Coordinator>; SHARDS as usize]>);

impl Coordinators {
    /// The running one, or one that is started now over what `open` connects to.
    pub(crate) fn get_or_start<F>(
        &self,
        shard: u32,
        clock: &SharedClock,
        open: impl FnOnce() -> F,
    ) -> Coordinator
    where
        F: Future<Output = Result<InProcess, String>> + Send + 'static,
    {
        let slot = &mut self.0.lock()[shard as usize];
        slot.take_if(|known| known.requests.is_closed());
        let start = || {
            let ((requests, requested), loaded) = (mpsc::channel(WAITING_MAX), Signal::new());
            let seen = LastPurge { count: 0, at: clock.now() };
            let (opening, clock, done) = (open(), clock.clone(), loaded.clone());
            tokio::spawn(async move {
                let ended = async {
                    run(opening.await?, requested, &done, clock).await.map_err(|error| error.to_string())
                };
                if let Err(reason) = ended.await {
                    tracing::warn!(shard, reason, "a coordinator of Kafka's groups has ended");
                }
                done.give();
            });
            Coordinator { requests, loaded, last_purge: Arc::new(Mutex::new(seen)), seen }
        };
        let running = slot.get_or_insert_with(start);
        let seen = *running.last_purge.lock();
        Coordinator { seen, ..running.clone() }
    }

    /// Those that serve.
    pub(crate) fn running(&self) -> Vec<Coordinator> {
        let all = self.0.lock();
        all.iter()
            .flatten()
            .filter(|one| one.loaded.is_given() && !one.requests.is_closed())
            .cloned()
            .collect()
    }
}

/// A handle to a coordinator. Each request obtains its own handle, and is validated after that. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Coordinator {
    requests: mpsc::Sender<Request>,
    loaded: Signal,
    last_purge: Arc<Mutex<LastPurge>>,
    /// The value of `last_purge` when this handle was obtained.
    seen: LastPurge,
}

impl Coordinator {
    /// Metadata that was read up to this time must not validate a request: its topic or namespace may have been purged since.
    pub(crate) fn purged_at(&self) -> Duration {
        self.seen.at
    }

    /// Returns when the removal is durable. Idempotent.
    pub(crate) async fn purge(&self, purge: Purge) -> Result<(), Code> {
        let last_purge = Arc::clone(&self.last_purge);
        self.call(move |table| {
            table.purge(purge);
            *last_purge.lock() = LastPurge { count: table.purges.count(), at: table.out.now };
            Ok(())
        })
        .await
    }

    /// Resolves when it serves, or has ended.
    pub(crate) async fn loaded(&self) {
        self.loaded.given().await;
    }

    async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table, Reply<T>) + Send + 'static,
    ) -> Result<T, Code> {
        let (reply, answer) = oneshot::channel();
        // If it has ended, the reply is dropped.
        let _ = self.requests.send(Box::new(move |table| request(table, reply))).await;
        answer.await.unwrap_or(Err(Code::NotCoordinator))
    }

    async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table) -> Result<T, Code> + Send + 'static,
    ) -> Result<T, Code> {
        let answered = move |table: &mut Table, reply| {
            let outcome = request(table);
            table.out.answer(reply, outcome);
        };
        self.ask(answered).await
    }

    /// Waits for the other members.
    pub(crate) async fn join(&self, name: GroupName, join: Join) -> Result<Joined, Code> {
        let seen = self.seen.count;
        self.ask(move |table, reply| match table.purges.check(seen, &name, [].iter()) {
            Ok(()) => table.join(&name, join, reply),
            Err(code) => table.out.answer(reply, Err(code)),
        })
        .await
    }

    /// Waits for the leader.
    pub(crate) async fn sync(&self, name: GroupName, sync: SyncRequest) -> Result<Synced, Code> {
        self.ask(move |table, reply| table.sync(&name, sync, reply)).await
    }

    /// Returns true if the group uses the consumer protocol and has members. A classic join then needs [`Join::topics`].
    pub(crate) async fn has_consumers(&self, name: GroupName) -> Result<bool, Code> {
        self.call(move |table| {
            Ok(table.groups.get_mut(&name).is_some_and(|group| group.active_consumers().is_some()))
        })
        .await
    }

    /// Reports the topics that the names from [`Self::heartbeat`] stand for, ordered by id.
    pub(crate) async fn refresh_topics(
        &self,
        name: GroupName,
        member: String,
        names: Vec<String>,
        topics: Vec<Subscribed>,
    ) -> Result<(), Code> {
        self.call(move |table| {
            table.refresh_topics(&name, &member, &names, topics);
            Ok(())
        })
        .await
    }

    /// Returns the names that the member subscribes to, if it is in a group of the consumer protocol.
    pub(crate) async fn heartbeat(&self, name: GroupName, who: Who) -> Result<Option<Vec<String>>, Code> {
        self.call(move |table| table.heartbeat(&name, &who)).await
    }

    pub(crate) async fn leave(
        &self,
        name: GroupName,
        members: Vec<Who>,
    ) -> Result<Vec<Result<(), Code>>, Code> {
        self.call(move |table| Ok(members.into_iter().map(|who| table.leave(&name, who)).collect())).await
    }

    pub(crate) async fn heartbeat_context(
        &self,
        name: GroupName,
        who: Who,
    ) -> Result<HeartbeatContext, Code> {
        self.call(move |table| {
            let mut context = HeartbeatContext::default();
            let Some(group) = table.groups.get(&name) else { return Ok(context) };
            match &group.consumers {
                Some(consumers) => context.subscription = consumers.subscription(&who.member),
                None if who.generation == JOINS => {
                    context.classic_topics = migration::topic_names(&group.classic)
                }
                None => {}
            }
            Ok(context)
        })
        .await
    }

    pub(crate) async fn consumer_heartbeat(&self, name: GroupName, beat: Beat) -> Result<BeatResponse, Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            table.purges.check(seen, &name, [].iter())?;
            table.consumer_heartbeat(&name, beat)
        })
        .await
    }

    pub(crate) async fn commit(
        &self,
        name: GroupName,
        who: Who,
        offsets: Vec<(Partition, Committed)>,
    ) -> Result<(), Code> {
        let seen = self.seen.count;
        self.call(move |table| {
            table.purges.check(seen, &name, offsets.iter().map(|((topic, _), _)| topic))?;
            table.commit(&name, &who, offsets)
        })
        .await
    }

    /// None of a group that is not there.
    pub(crate) async fn offsets(&self, name: GroupName) -> Result<BTreeMap<Partition, Committed>, Code> {
        self.call(move |table| {
            Ok(table.groups.get(&name).map(|group| group.offsets().clone()).unwrap_or_default())
        })
        .await
    }

    pub(crate) async fn delete_offsets(
        &self,
        name: GroupName,
        partitions: Vec<Partition>,
    ) -> Result<Vec<Code>, Code> {
        self.call(move |table| table.delete_offsets(&name, partitions)).await
    }

    pub(crate) async fn delete(&self, name: GroupName) -> Result<(), Code> {
        self.call(move |table| table.delete(&name)).await
    }

    pub(crate) async fn describe(&self, name: GroupName) -> Result<Description, Code> {
        self.call(move |table| Ok(table.groups.get(&name).ok_or(Code::GroupIdNotFound)?.describe())).await
    }

    /// What `look` makes of each group and its offsets, by name.
    pub(crate) async fn each<T: Send + 'static>(
        &self,
        is_wanted: impl Fn(&GroupName) -> bool + Send + 'static,
        look: impl Fn(&GroupName, Description, &BTreeMap<Partition, Committed>) -> T + Send + 'static,
    ) -> Result<Vec<T>, Code> {
        self.call(move |table| {
            let wanted = table.groups.iter().filter(|(name, _)| is_wanted(name));
            Ok(wanted.map(|(name, group)| look(name, group.describe(), group.offsets())).collect())
        })
        .await
    }
}

async fn run(
    mut log: InProcess,
    mut requests: mpsc::Receiver<Request>,
    loaded: &Signal,
    clock: SharedClock,
) -> Result<(), TopicError> {
    let key = ProducerKey { connection: log.client().connection(), producer_id: 0 };
    // Indexed first, and read once this is its producer.
    log.topic().index().await?;
    log.topic().add_producer_of(Origin::Broker, AddProducer::shared(key, log.client())).await?;
    let mut table = load(&log, &clock).await?;
    loaded.give();
    let budget = ByteBudget::new(UNSTORED_BYTES_MAX);
    // Batches are counted from 1. Each answer waits for the one that was written last before it.
    let (mut written, mut stored, mut answers) = (0, 0, VecDeque::<(u64, Answer)>::new());
    let mut timer = magnetar_broker_topic::Timer::new(clock.clone());
    loop {
        timer.set(Some(table.deadline));
        let request = tokio::select! {
            biased;
            told = log.next() => match told {
                magnetar_broker_topic::Told::Receipt(receipt) => {
                    stored = receipt.sequence_id;
                    None
                }
                magnetar_broker_topic::Told::Refused { error, .. } => return Err(error),
                _ => return Ok(()),
            },
            () = timer.expired() => Some(Box::new(Table::on_timer) as Request),
            Some(request) = requests.recv() => Some(request),
        };
        if let Some(request) = request {
            (table.out.now, table.out.now_ms) = (clock.now(), clock.unix_ms());
            request(&mut table);
        }
        for batch in batches(&mut table) {
            written += 1;
            let ticket = budget.acquire(batch.len()).await;
            log.topic().publish(Publish {
                key,
                sequence_id: written,
                highest_sequence_id: None,
                is_chunk: false,
                format: Format::Kafka,
                headers_and_payload: batch,
                ticket,
            });
        }
        answers.extend(table.out.answers.drain(..).map(|answer| (written, answer)));
        while let Some((_, answer)) = answers.pop_front_if(|(needed, _)| *needed <= stored) {
            answer();
        }
    }
}

async fn load(log: &InProcess, clock: &SharedClock) -> Result<Table, TopicError> {
    let (mut reader, mut table) = (log.topic().index_reader().await?, Table::new(clock.now()));
    let bounds = reader.bounds().ok_or_else(TopicError::closed)?;
    let mut next = bounds.start;
    while next < bounds.end {
        let entries = match reader.read(next, BATCH_BYTES).await? {
            Read::Entries(entries) => entries,
            Read::Gap(_) => break,
            Read::Wait(until) => {
                clock.sleep(until.saturating_sub(clock.now())).await;
                continue;
            }
        };
        for entry in entries {
            let foreign = || {
                TopicError::Persistence(format!(
                    "entry {} holds no record of a group; this topic is for brokers alone",
                    entry.position
                ))
            };
            for Record { key, value, .. } in conversion::records(&entry).ok_or_else(foreign)? {
                let (name, stored) = key.and_then(|key| records::read(key, value)).ok_or_else(foreign)?;
                table.restore(name, stored);
            }
            next = entry.end_index();
        }
    }
    (table.out.now, table.out.now_ms) = (clock.now(), clock.unix_ms());
    table.finish_restore();
    // The first pass of the loop writes the records that the restore has produced.
    table.deadline = table.out.now;
    Ok(table)
}

/// Takes the records that wait.
fn batches(table: &mut Table) -> Vec<bytes::Bytes> {
    let (mut batches, mut records, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut waiting = table.out.records.drain(..).peekable();
    while let Some((key, value)) = waiting.next() {
        let (offset_delta, timestamp) = (records.len() as u32, table.out.now_ms.cast_signed());
        let record = Record { offset_delta, timestamp, key: Some(key), value, headers: Vec::new() };
        bytes += record.bytes_max();
        records.push(record);
        if bytes >= BATCH_BYTES || waiting.peek().is_none() {
            batches.push(batch::build(&std::mem::take(&mut records), offset_delta));
            bytes = 0;
        }
    }
    batches
}
