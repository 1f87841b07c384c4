//! Handles ShareFetch and ShareAcknowledge. As in Kafka, a member's session ends with its connection, which releases its records.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{join_all, select_all};
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_topic::accounts::Purpose;
use magnetar_common::clock::SharedClock;
use magnetar_proto_kafka::frame::{Header, RequestError};
use magnetar_proto_kafka::messages::share_acknowledge_request::ShareAcknowledgeRequestData;
use magnetar_proto_kafka::messages::share_acknowledge_response as acknowledged;
use magnetar_proto_kafka::messages::share_acknowledge_response::{
    ShareAcknowledgeResponseData, ShareAcknowledgeTopicResponse,
};
use magnetar_proto_kafka::messages::share_fetch_request::ShareFetchRequestData;
use magnetar_proto_kafka::messages::share_fetch_response::{
    LeaderIdAndEpoch, PartitionData, ShareFetchResponseData, ShareFetchableTopicResponse,
};
use magnetar_proto_kafka::{Api, Code, Text, fetch, id_of, uuid};

use super::leases::{Acknowledgement, Acquired, Leases};
use super::settings::ShareGroup;
use crate::REQUEST_ITEMS_MAX;
use crate::close_reason::CloseReason;
use crate::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use crate::error::{KafkaError, RETRIABLE, error_fields};
use crate::fetch::{LOW_MEMORY_BYTES, RESPONSE_BYTES_MAX, size, wait_of};
use crate::group_requests::NAME_BYTES_MAX;
use crate::requests::total;

/// The epochs of the requests that open and close a session.
const FIRST_EPOCH: i32 = 0;
const FINAL_EPOCH: i32 = -1;
/// Maximum number of members that share one connection.
const SESSIONS_MAX: usize = 16;

/// A topic id and a partition number.
type Key = (u128, i32);

/// The fields of both requests.
#[derive(Default)]
struct Request {
    group: String,
    member: String,
    epoch: i32,
    acknowledgements: BTreeMap<Key, Vec<Acknowledgement>>,
    /// The partitions that a ShareFetch adds to the session and removes from it.
    added: Vec<Key>,
    forgotten: Vec<Key>,
    /// The limits of a request that acquires records.
    records_max: usize,
    bytes_max: usize,
    wait: Duration,
}

/// The part of a response for one partition.
#[derive(Default)]
struct Outcome {
    error: Option<KafkaError>,
    acknowledge_error: Option<KafkaError>,
    acquired: Acquired,
}

type Outcomes = BTreeMap<Key, Outcome>;

struct Session {
    /// The epoch of the next request.
    epoch: i32,
    fetched: BTreeSet<Key>,
    /// The open partitions. One that is no longer fetched stays while the member holds records of it.
    open: BTreeMap<Key, Leases>,
    turn: usize,
    clock: SharedClock,
}

/// The sessions of one connection, by group and member.
#[derive(Default)]
pub(crate) struct ShareSessions(HashMap<(String, String), Session>);

/// Collects the acknowledgements of either request, whose generated types differ only in their names.
macro_rules! acknowledgements {
    ($request:expr) => {{
        let mut all = BTreeMap::<Key, Vec<Acknowledgement>>::new();
        for topic in $request.topics {
            for partition in topic.partitions {
                for batch in partition.acknowledgement_batches {
                    let first = batch.first_offset;
                    let last = batch.last_offset;
                    let types = batch.acknowledge_types;
                    let key = (id_of(topic.topic_id), partition.partition_index);
                    all.entry(key).or_default().push(Acknowledgement { first, last, types });
                }
            }
        }
        all
    }};
}

fn owned(name: &Option<Text>) -> String {
    name.as_ref().map(ToString::to_string).unwrap_or_default()
}

fn fields(error: &Option<KafkaError>) -> (i16, Option<Text>) {
    error_fields(&error.clone().map_or(Ok(()), Err))
}

impl ShareSessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Handles either request. Returns the encoded response, which the caller must charge at once.
    pub(crate) async fn serve(
        &mut self,
        context: &Context,
        header: &Header,
        mut body: Bytes,
    ) -> Result<Bytes, CloseReason> {
        let mut out = BytesMut::new();
        if header.api == Api::ShareFetch {
            let read = ShareFetchRequestData::read(&mut body, header.version)?;
            if total(&read.topics, |topic| topic.partitions.len()) > REQUEST_ITEMS_MAX {
                return Err(RequestError::TooMany(REQUEST_ITEMS_MAX).into());
            }
            let added = read.topics.iter().flat_map(|topic| {
                topic.partitions.iter().map(|one| (id_of(topic.topic_id), one.partition_index))
            });
            let forgotten = read
                .forgotten_topics_data
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|one| (id_of(topic.topic_id), *one)));
            let request = Request {
                group: owned(&read.group_id),
                member: owned(&read.member_id),
                epoch: read.share_session_epoch,
                added: added.collect(),
                forgotten: forgotten.collect(),
                records_max: if read.is_renew_ack { 0 } else { size(read.max_records) },
                bytes_max: size(read.max_bytes).clamp(1, RESPONSE_BYTES_MAX),
                wait: wait_of(context, read.max_wait_ms),
                acknowledgements: acknowledgements!(read),
            };
            let response = fetch_response(self.handle(context, request, true).await);
            header.answer(&mut out, |out, version| response.write(out, version))?;
        } else {
            let read = ShareAcknowledgeRequestData::read(&mut body, header.version)?;
            if total(&read.topics, |topic| topic.partitions.len()) > REQUEST_ITEMS_MAX {
                return Err(RequestError::TooMany(REQUEST_ITEMS_MAX).into());
            }
            let request = Request {
                group: owned(&read.group_id),
                member: owned(&read.member_id),
                epoch: read.share_session_epoch,
                acknowledgements: acknowledgements!(read),
                ..Request::default()
            };
            let response = acknowledge_response(self.handle(context, request, false).await, header.version);
            header.answer(&mut out, |out, version| response.write(out, version))?;
        }
        Ok(out.freeze())
    }

    /// Returns the outcomes and the time of a lock in milliseconds.
    async fn handle(
        &mut self,
        context: &Context,
        request: Request,
        may_open: bool,
    ) -> Result<(Outcomes, i32), KafkaError> {
        // Clients take most errors of a whole response as fatal, and begin a new session after this one.
        let retry = |error: KafkaError| match error.code {
            RETRIABLE | Code::CoordinatorNotAvailable => {
                KafkaError { code: Code::ShareSessionNotFound, ..error }
            }
            _ => error,
        };
        context.group(&request.group, Operation::Read).await.map_err(retry)?;
        if request.group.is_empty() || !(1..=NAME_BYTES_MAX).contains(&request.member.len()) {
            return Err(KafkaError::new(
                Code::InvalidRequest,
                "the request needs a group id, and a member id of 1 to 255 bytes",
            ));
        }
        let group = context.known_share_group(&request.group).map_err(retry)?;
        let place = (request.group.clone(), request.member.clone());
        let session = self.session(context, &place, &request, may_open)?;
        let mut outcomes = session.acknowledge(context, &group, &request.acknowledgements).await;
        if request.epoch == FINAL_EPOCH {
            self.0.remove(&place);
        } else {
            session
                .fetched
                .extend(request.added.iter().take(REQUEST_ITEMS_MAX.saturating_sub(session.fetched.len())));
            for key in &request.forgotten {
                session.fetched.remove(key);
            }
            session.tidy();
            session.fetch(context, &group, &request, &mut outcomes).await;
        }
        Ok((outcomes, group.lock_time().as_millis() as i32))
    }

    fn session(
        &mut self,
        context: &Context,
        place: &(String, String),
        request: &Request,
        may_open: bool,
    ) -> Result<&mut Session, Code> {
        if request.epoch != FIRST_EPOCH {
            let session = self.0.get_mut(place).ok_or(Code::ShareSessionNotFound)?;
            if request.epoch != FINAL_EPOCH && request.epoch != session.epoch {
                return Err(Code::InvalidShareSessionEpoch);
            }
            session.epoch = session.epoch.checked_add(1).unwrap_or(1);
            return Ok(session);
        }
        if !may_open {
            return Err(Code::InvalidShareSessionEpoch);
        }
        if !request.acknowledgements.is_empty() {
            return Err(Code::InvalidRequest);
        }
        if self.0.len() >= SESSIONS_MAX && !self.0.contains_key(place) {
            return Err(Code::ShareSessionLimitReached);
        }
        let clock = Arc::clone(&context.service.clock);
        let new = || Session { epoch: 1, fetched: BTreeSet::new(), open: BTreeMap::new(), turn: 0, clock };
        let session = self.0.entry(place.clone()).or_insert_with(new);
        session.epoch = 1;
        session.fetched.clear();
        Ok(session)
    }
}

impl Drop for Session {
    /// Forgets the expired leases, because their records may belong to other members and must not be released.
    fn drop(&mut self) {
        self.tidy();
    }
}

impl Session {
    fn tidy(&mut self) {
        let now = self.clock.now();
        self.open.retain(|key, leases| {
            leases.forget_expired(now);
            !leases.has_ended() && (self.fetched.contains(key) || !leases.is_empty())
        });
    }

    async fn acknowledge(
        &mut self,
        context: &Context,
        group: &Arc<ShareGroup>,
        all: &BTreeMap<Key, Vec<Acknowledgement>>,
    ) -> Outcomes {
        let not_held =
            || KafkaError::new(Code::InvalidRecordState, "the member holds no record of this partition");
        let mut outcomes = Outcomes::from_iter(
            all.keys()
                .map(|key| (*key, Outcome { acknowledge_error: Some(not_held()), ..Outcome::default() })),
        );
        let mut writes = Vec::new();
        for (key, leases) in &mut self.open {
            if let Some(acknowledgements) = all.get(key) {
                writes.push(async move {
                    let acknowledge = async {
                        leases.refresh(context, group).await?;
                        leases.acknowledge(context, acknowledgements).await
                    };
                    (*key, Outcome { acknowledge_error: acknowledge.await.err(), ..Outcome::default() })
                });
            }
        }
        outcomes.extend(join_all(writes).await);
        outcomes
    }

    /// Acquires records, and waits until there are some unless a partition has an error.
    async fn fetch(
        &mut self,
        context: &Context,
        group: &Arc<ShareGroup>,
        request: &Request,
        outcomes: &mut Outcomes,
    ) {
        if request.records_max == 0 {
            return;
        }
        let clock = &context.service.clock;
        let deadline = clock.now() + request.wait;
        let unopened =
            Vec::from_iter(self.fetched.iter().filter(|key| !self.open.contains_key(key)).copied());
        let open = |key| async move { (key, open_partition(context, &request.group, group, key).await) };
        let opened: Vec<_> =
            stream::iter(unopened).map(open).buffer_unordered(TOPICS_AT_A_TIME).collect().await;
        for (key, leases) in opened {
            match leases {
                Ok(leases) => _ = self.open.insert(key, leases),
                Err(error) => outcomes.entry(key).or_default().error = Some(error),
            }
        }
        let mut keys = Vec::from_iter(self.fetched.iter().copied());
        self.turn = (self.turn + 1) % keys.len().max(1);
        keys.rotate_left(self.turn);
        loop {
            context.session.account().wait_for_room(Purpose::Responses).await;
            let mut charge = context.session.account().charge(Purpose::Responses, 0);
            let mut bytes_left =
                if charge.is_scarce() { request.bytes_max.min(LOW_MEMORY_BYTES) } else { request.bytes_max };
            let mut records_left = request.records_max;
            for key in &keys {
                let Some(leases) = self.open.get_mut(key).filter(|_| records_left > 0 && bytes_left > 0)
                else {
                    continue;
                };
                let acquire = async {
                    leases.refresh(context, group).await?;
                    leases
                        .acquire(context, records_left, bytes_left, records_left < request.records_max)
                        .await
                };
                match acquire.await {
                    Ok(acquired) if acquired.records == 0 => {}
                    Ok(acquired) => {
                        records_left =
                            if acquired.is_last_attempt { 0 } else { records_left - acquired.records };
                        bytes_left = bytes_left.saturating_sub(acquired.bytes);
                        charge.add(acquired.bytes);
                        outcomes.entry(*key).or_default().acquired = acquired;
                    }
                    Err(error) => outcomes.entry(*key).or_default().error = Some(error),
                }
            }
            let has_error = outcomes.values().any(|outcome| outcome.error.is_some());
            if records_left < request.records_max || has_error || keys.is_empty() || clock.now() >= deadline {
                return;
            }
            let fetched = self.open.iter_mut().filter(|(key, _)| self.fetched.contains(key));
            let watches = Vec::from_iter(fetched.filter_map(|(_, leases)| leases.watch()));
            let timeout = clock.sleep(deadline.saturating_sub(clock.now()));
            if watches.is_empty() {
                return timeout.await;
            }
            tokio::select! {
                biased;
                _ = select_all(watches) => {}
                () = timeout => return,
            }
        }
    }
}

async fn open_partition(
    context: &Context,
    name: &str,
    group: &ShareGroup,
    (id, number): Key,
) -> Result<Leases, KafkaError> {
    // A topic of another namespace is found by its id only after this broker has described it.
    if context.handler.kafka.topic_of_id(id).is_none() {
        for topic in group.topics.iter().flatten() {
            context.handler.kafka.describe(&context.topic(topic)?, DESCRIPTION_AGE_MAX).await?;
        }
    }
    let topic = context.by_id(id).await?;
    context
        .open(topic.name.as_str(), number, Operation::Read, |opened| Leases::open(context, opened, name))
        .await
}

/// Groups the partitions of a response by their topics.
fn by_topic<T>(outcomes: Outcomes, describe: impl Fn(i32, Outcome) -> T) -> BTreeMap<u128, Vec<T>> {
    let mut topics = BTreeMap::<u128, Vec<T>>::new();
    for ((id, number), outcome) in outcomes {
        topics.entry(id).or_default().push(describe(number, outcome));
    }
    topics
}

fn fetch_response(handled: Result<(Outcomes, i32), KafkaError>) -> ShareFetchResponseData {
    let (error_code, error_message) = error_fields(&handled);
    let (outcomes, acquisition_lock_timeout_ms) = handled.unwrap_or_default();
    let describe = |partition_index, outcome: Outcome| {
        let (error_code, error_message) = fields(&outcome.error);
        let (acknowledge_error_code, acknowledge_error_message) = fields(&outcome.acknowledge_error);
        PartitionData {
            partition_index,
            error_code,
            error_message,
            acknowledge_error_code,
            acknowledge_error_message,
            current_leader: LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1, ..Default::default() },
            records: Some(fetch::joined(&outcome.acquired.batches)),
            acquired_records: outcome.acquired.ranges,
            ..Default::default()
        }
    };
    let topic = |(id, partitions)| ShareFetchableTopicResponse {
        topic_id: uuid(id),
        partitions,
        ..Default::default()
    };
    let responses = by_topic(outcomes, describe).into_iter().map(topic).collect();
    ShareFetchResponseData {
        error_code,
        error_message,
        acquisition_lock_timeout_ms,
        responses,
        ..Default::default()
    }
}

fn acknowledge_response(
    handled: Result<(Outcomes, i32), KafkaError>,
    version: i16,
) -> ShareAcknowledgeResponseData {
    let (error_code, error_message) = error_fields(&handled);
    let (outcomes, lock_ms) = handled.unwrap_or_default();
    let describe = |partition_index, outcome: Outcome| {
        let (error_code, error_message) = fields(&outcome.acknowledge_error);
        let current_leader =
            acknowledged::LeaderIdAndEpoch { leader_id: -1, leader_epoch: -1, ..Default::default() };
        acknowledged::PartitionData {
            partition_index,
            error_code,
            error_message,
            current_leader,
            ..Default::default()
        }
    };
    let topic = |(id, partitions)| ShareAcknowledgeTopicResponse {
        topic_id: uuid(id),
        partitions,
        ..Default::default()
    };
    ShareAcknowledgeResponseData {
        error_code,
        error_message,
        acquisition_lock_timeout_ms: if version >= 2 { lock_ms } else { 0 },
        responses: by_topic(outcomes, describe).into_iter().map(topic).collect(),
        ..Default::default()
    }
}
