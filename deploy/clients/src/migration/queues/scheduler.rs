//! Moves the jobs of ActiveMQ's scheduler. Each is listed with `BROWSE`, is scheduled here, and is then removed with `REMOVE`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_openwire::commands::ConsumerInfo;
use magnetar_proto_openwire::ids::{Destination, DestinationKind};
use magnetar_proto_openwire::{Map, Message, Value};

use super::contract::{BATCH_BYTES_MAX, BATCH_MAX, Source, Target};
use super::endpoint::Endpoint;
use super::jobs::{DELAY, JOB_ID, Job, Search, Sought, Step};
use super::openwire::{Connection, Role, bytes_of};

const MANAGEMENT_TOPIC: &str = "ActiveMQ.Scheduler.Management";
/// The property of the job that this command schedules for itself in order to count the others, and that job's delay.
const PROBE: &str = "MagnetarMigrationProbe";
const PROBE_DELAY_MS: i64 = 3_600_000;

/// A connection that lists and removes the jobs of either broker.
struct Browser {
    connection: Connection,
    /// The temporary queue that gets the listings.
    replies: Destination,
    /// The request that has sent the message which follows the current listing.
    end: i32,
    clock: SystemClock,
    /// The broker's time minus that of `clock`. Each message gives a lower bound.
    offset_ms: i64,
}

impl Browser {
    async fn open(endpoint: &Endpoint) -> Result<Self> {
        let mut connection = Connection::open(endpoint, Role::Client).await?;
        connection.add_producer(None).await?;
        let replies = connection.create_temporary_queue().await?;
        let consumer = ConsumerInfo {
            destination: Some(replies.clone()),
            prefetch: BATCH_MAX.into(),
            dispatches_async: true,
            ..Default::default()
        };
        connection.add_consumer(consumer).await?;
        Ok(Browser { connection, replies, end: 0, clock: SystemClock::default(), offset_ms: 0 })
    }

    fn own_ms(&self) -> i64 {
        self.clock.now().as_millis() as i64
    }

    fn order(&mut self, action: &str, mut properties: Map) -> i32 {
        properties.set("AMQ_SCHEDULER_ACTION", Value::Text(action.into()));
        let topic = Destination { kind: DestinationKind::Topic, name: MANAGEMENT_TOPIC.into() };
        self.connection.send(topic, self.replies.clone(), &properties)
    }

    /// Returns the id of the request.
    fn remove(&mut self, id: String) -> i32 {
        self.order("REMOVE", Map(vec![(JOB_ID.into(), Value::Text(id))]))
    }

    /// Requests the jobs that are due in these seconds, or else all.
    fn start_listing(&mut self, seconds: Option<Range<i64>>) {
        let mut properties = Map::default();
        if let Some(seconds) = seconds {
            properties.set("ACTION_START_TIME", Value::Text((seconds.start * 1_000).to_string()));
            properties.set("ACTION_END_TIME", Value::Text((seconds.end * 1_000 - 1).to_string()));
        }
        self.order("BROWSE", properties);
        // Nothing else marks the end of a listing.
        self.end = self.connection.send(self.replies.clone(), self.replies.clone(), &Map::default());
    }

    /// Returns `None` at the end of the listing.
    async fn next_job(&mut self) -> Result<Option<Job>> {
        loop {
            let message =
                self.connection.next_dispatch().await?.context("the broker has dispatched no message")?;
            self.connection.acknowledge(&message);
            self.offset_ms = self.offset_ms.max(message.fields.broker_in_ms.saturating_sub(self.own_ms()));
            if self.connection.has_sent(&message, self.end) {
                return Ok(None);
            }
            if let Some(job) = Job::of(message)? {
                return Ok(Some(job));
            }
        }
    }
}

/// The summary of a listing of all jobs.
#[derive(Default)]
struct Survey {
    count: u64,
    movable: Sought,
    obstacle: Option<&'static str>,
    /// The probes of this run and of any that has crashed, each with the sequence number of its copy in the listing.
    probes: BTreeMap<String, i64>,
}

pub(super) struct Scheduler {
    browser: Browser,
    search: Search,
    /// The second whose listing is being read, and the jobs that may be moved in it.
    current: Option<(i64, Sought)>,
    /// The last removal that the source has not confirmed.
    removal: Option<i32>,
}

impl Scheduler {
    async fn survey(&mut self) -> Result<Survey> {
        let mut survey = Survey::default();
        let mut seen = BTreeSet::new();
        self.browser.start_listing(None);
        while let Some(job) = self.browser.next_job().await? {
            if job.properties.get(PROBE).is_some() {
                survey.probes.insert(job.id, job.message.fields.id.map_or(0, |id| id.producer_sequence));
                continue;
            }
            survey.count += 1;
            let is_repeated = !seen.insert(job.id.clone());
            let obstacle = if is_repeated {
                Some("some share an id, so the wrong one could be removed")
            } else {
                job.obstacle()
            };
            if obstacle.is_some() {
                survey.obstacle = obstacle;
                survey.movable.remove(&job.id);
            } else {
                let first_ms = job.first_ms();
                survey.movable.insert(job.id, first_ms);
            }
        }
        Ok(survey)
    }

    /// Surveys the jobs, and also counts the hidden ones. The source drops a job's copy from a listing if its time to live has
    /// passed since the send, although it will release the job. But each copy takes a sequence number, so the numbers of one
    /// job in two listings differ by the number of all jobs. A source without a scheduler does not list the probe.
    async fn census(&mut self) -> Result<Survey> {
        let probe =
            Map(vec![(PROBE.into(), Value::Boolean(true)), (DELAY.into(), Value::Long(PROBE_DELAY_MS))]);
        let replies = self.browser.replies.clone();
        self.browser.connection.send(replies.clone(), replies, &probe);
        let earlier = self.survey().await?.probes;
        let mut survey = self.survey().await?;
        let all = survey.probes.iter().find_map(|(id, number)| number.checked_sub(*earlier.get(id)?));
        let others = all.and_then(|all| u64::try_from(all - survey.probes.len() as i64).ok()).unwrap_or(0);
        if others > survey.count {
            survey.count = others;
            survey
                .obstacle
                .get_or_insert("the source does not list those that are older than their time to live");
        }
        for id in std::mem::take(&mut survey.probes).into_keys() {
            self.removal = Some(self.browser.remove(id));
        }
        self.flush().await?;
        Ok(survey)
    }

    /// Starts the listing of the next second that has jobs, and returns false if there is none.
    async fn start_next_second(&mut self) -> Result<bool> {
        while let Some(step) = self.search.next_step() {
            match step {
                Step::List(seconds) => {
                    self.browser.start_listing(Some(seconds.clone()));
                    let mut ids = BTreeSet::new();
                    while let Some(job) = self.browser.next_job().await? {
                        ids.insert(job.id);
                    }
                    self.search.narrow(seconds, &ids);
                }
                Step::Found(second, jobs) => {
                    self.browser.start_listing(Some(second..second + 1));
                    self.current = Some((second, jobs));
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

impl Source for Scheduler {
    type Place = ();
    type Message = Message;
    type Target = Rescheduler;
    const RETURNED: &str = "messages stay at the source";
    const SKIPS_REFUSED: bool = true;

    async fn open(from: &Endpoint, _: &()) -> Result<Self> {
        let browser = Browser::open(from).await.context("cannot list them")?;
        Ok(Scheduler { browser, search: Search::default(), current: None, removal: None })
    }

    async fn remainder(&mut self) -> Result<Option<String>> {
        let Survey { count, movable, obstacle, .. } = self.census().await.context("cannot list them")?;
        self.search = Search::new(movable);
        let reason =
            obstacle.unwrap_or("their repeats have begun, and the source does not say how many are left");
        Ok((count > 0).then(|| format!("{reason}; run the command again when the source has released them")))
    }

    async fn count(&mut self) -> Result<u64> {
        Ok(self.census().await?.count)
    }

    /// A batch has the jobs of one second, so that their delays are not outdated when they are sent.
    async fn take(&mut self, count: u16, _: Duration) -> Result<Vec<(Message, usize)>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < usize::from(count) && bytes < BATCH_BYTES_MAX {
            let Some((second, jobs)) = &self.current else {
                if batch.is_empty() && self.start_next_second().await? {
                    continue;
                }
                break;
            };
            let Some(job) = self.browser.next_job().await? else {
                self.current = None;
                continue;
            };
            let source_now_ms = self.browser.own_ms() + self.browser.offset_ms;
            let own_now_ms = self.browser.clock.unix_ms().cast_signed();
            if jobs.contains_key(&job.id)
                && let Some(message) = job.rescheduled(*second, source_now_ms, own_now_ms)
            {
                let size = bytes_of(&message);
                bytes += size;
                batch.push((message, size));
            }
        }
        Ok(batch)
    }

    fn acknowledge(&mut self, message: &Message) -> Result<()> {
        let id = message.fields.id.as_ref().and_then(|id| id.text.clone()).context("a job has no id")?;
        self.removal = Some(self.browser.remove(id));
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        let Some(request) = self.removal.take() else { return Ok(()) };
        self.browser.connection.await_answer(request).await.context("cannot remove a scheduled message")
    }

    async fn close(self) -> Result<()> {
        self.browser.connection.close().await
    }
}

pub(super) struct Rescheduler {
    connection: Connection,
    /// The ids and timestamps of the jobs that Magnetar has. A run that has crashed may not have removed them at the source.
    known: BTreeSet<(String, i64)>,
}

impl Rescheduler {
    /// A job for a composite destination is never taken as stored, because only some members may have their copies.
    fn has(&self, message: &Message) -> bool {
        let fields = &message.fields;
        let is_single =
            fields.destination.as_ref().is_some_and(|destination| !destination.name.contains(','));
        is_single
            && fields
                .id
                .as_ref()
                .is_some_and(|id| self.known.contains(&(id.to_string(), fields.timestamp_ms)))
    }
}

impl Target for Rescheduler {
    type Place = ();
    type Message = Message;

    async fn open(to: &Endpoint, _: &()) -> Result<Self> {
        let mut browser = Browser::open(to).await?;
        let mut known = BTreeSet::new();
        browser.start_listing(None);
        while let Some(job) = browser.next_job().await? {
            known.insert((job.id, job.message.fields.timestamp_ms));
        }
        browser.connection.close().await?;
        let mut connection = Connection::open(to, Role::Client).await?;
        connection.add_producer(None).await?;
        Ok(Rescheduler { connection, known })
    }

    async fn store(&mut self, batch: &[&Message], stored: &mut Vec<usize>) -> Result<()> {
        let mut new = Vec::new();
        for (index, message) in batch.iter().copied().enumerate() {
            if self.has(message) {
                stored.push(index);
            } else {
                new.push((index, message.clone()));
            }
        }
        self.connection.forward(new, stored).await
    }

    async fn close(self) -> Result<()> {
        self.connection.close().await
    }
}
