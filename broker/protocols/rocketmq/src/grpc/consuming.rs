//! Handles the calls of consumers, and keeps a push consumer's messages invisible while it is connected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use magnetar_broker_core::session::Unsent;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::grpc::{self as api, code};
use magnetar_proto_rocketmq::message::Message;
use parking_lot::Mutex;
use tonic::body::Body;

use super::messages::{duration, timestamp, to_api, to_duration};
use super::{Call, full_name, ok, queue, reply_with};
use crate::RocketMqBroker;
use crate::access::Client;
use crate::calls::{GroupWork, Pop};
use crate::failure::{Kind, Outcome};
use crate::filter::Expression;
use crate::receiving::{COUNT_MAX, INVISIBLE_MAX, Turn};

/// Time for which a push consumer's message stays invisible after its connection has ended, at most.
const LEASE: Duration = Duration::from_secs(30);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a message is no longer renewed, because its consumer seems to hang.
const RENEWED_MAX: Duration = Duration::from_secs(3 * 3_600);
const RENEWALS_MAX: usize = 100_000;
/// The memory of a renewal, besides the name of its group.
const RENEWAL_BYTES: usize = 384;
const CONCURRENT_CALLS: usize = 64;

/// A delivery of a popped message.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Receipt {
    partition: TopicName,
    group: String,
    offset: u64,
    attempt: u32,
}

impl Receipt {
    fn handle(&self) -> String {
        format!("{} {} {}", self.partition.partition().unwrap_or(0), self.offset, self.attempt)
    }

    async fn hide(&self, rocketmq: &RocketMqBroker, invisible_for: Duration) -> Outcome {
        let work = GroupWork::Hide { offset: self.offset, attempt: Some(self.attempt), invisible_for };
        rocketmq.ask_for(&self.partition, &self.group, work).await.map(drop)
    }
}

struct Holder {
    client: Arc<Client>,
    since: Duration,
    _charge: Charge,
}

/// A part of a response with messages. The connection drops it when it has been written.
struct Unwritten {
    data: Bytes,
    _held: Arc<(Turn, Unsent)>,
}

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The messages that the connection's push consumers hold. They are renewed only while their holders may consume.
#[derive(Default)]
pub(super) struct Renewals(Mutex<BTreeMap<Receipt, Holder>>);

impl Renewals {
    /// Runs until it is dropped.
    pub(super) async fn run(&self, rocketmq: &RocketMqBroker) {
        loop {
            rocketmq.service.clock.sleep(RENEWAL_INTERVAL).await;
            let now = rocketmq.now();
            self.0.lock().retain(|_, holder| now < holder.since + RENEWED_MAX);
            let due = Vec::from_iter(
                self.0
                    .lock()
                    .iter()
                    .filter(|(_, holder)| now >= holder.since + RENEWAL_INTERVAL / 2)
                    .map(|(receipt, _)| receipt.clone()),
            );
            let renew = |receipt: Receipt| async move {
                let client = self.0.lock().get(&receipt).map(|holder| Arc::clone(&holder.client));
                let Some(client) = client else { return };
                let renewed = async {
                    client.check_consumer(&receipt.partition.without_partition(), &receipt.group).await?;
                    receipt.hide(rocketmq, LEASE).await
                };
                if renewed
                    .await
                    .is_err_and(|failure| !matches!(failure.kind, Kind::Moved | Kind::Unavailable))
                {
                    self.0.lock().remove(&receipt);
                }
            };
            stream::iter(due).for_each_concurrent(CONCURRENT_CALLS, renew).await;
        }
    }
}

impl Call {
    /// Returns the topic and the group, after a check that the client may consume there.
    async fn consumed(
        &self,
        topic: Option<&api::Resource>,
        group: Option<&api::Resource>,
    ) -> Outcome<(TopicName, String)> {
        let topic = self.topic(topic)?;
        let group = full_name(group);
        self.client.check_consumer(&topic, &group).await?;
        Ok((topic, group))
    }

    /// Parses a receipt handle, and stops renewing its message.
    async fn take_receipt(
        &self,
        topic: Option<&api::Resource>,
        group: Option<&api::Resource>,
        handle: &str,
    ) -> Outcome<Receipt> {
        let (topic, group) = self.consumed(topic, group).await?;
        let parse = || {
            let mut numbers = handle.split(' ');
            Some((
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse().ok()?,
                numbers.next()?.parse::<u16>().ok()?,
            ))
        };
        let (queue, offset, attempt) =
            parse().ok_or_else(|| Kind::StaleReceipt.because("the receipt handle is not valid"))?;
        let receipt = Receipt {
            partition: self.rocketmq().partition_of(&topic, queue).await?,
            group,
            offset,
            attempt: attempt.into(),
        };
        self.shared.renewals.0.lock().remove(&receipt);
        Ok(receipt)
    }

    /// An ordered group's consumer works on each queue by itself. Any other takes from all queues at once.
    pub(super) async fn assignment(
        self,
        request: api::AssignmentRequest,
    ) -> Outcome<api::AssignmentResponse> {
        let (topic, group) = self.consumed(request.topic.as_ref(), request.group.as_ref()).await?;
        let is_ordered = self.rocketmq().group_settings(topic.namespace(), &group).await?.is_ordered;
        let ids = if is_ordered {
            0..self.rocketmq().describe(&topic).await?.queues().cast_signed()
        } else {
            -1..0
        };
        let assignments = ids.map(|id| api::Assignment {
            queue: Some(queue(request.topic.as_ref(), id, request.endpoints.as_ref())),
        });
        Ok(api::AssignmentResponse { status: ok(), assignments: assignments.collect() })
    }

    pub(super) async fn receive(self, request: http::Request<Incoming>) -> http::Response<Body> {
        let popped = async { self.pop(self.only_message(request).await?).await };
        let (status, messages, turn) = match popped.await {
            Ok((messages, _)) if messages.is_empty() => (
                Some(api::Status { code: code::NO_MESSAGE, message: "no new message".into() }),
                messages,
                None,
            ),
            Ok((messages, turn)) => (ok(), messages, Some(turn)),
            Err(failure) => (Some(self.status(&failure)), Vec::new(), None),
        };
        let bytes: usize = messages.iter().map(prost::Message::encoded_len).sum();
        let first = api::ReceiveResponse { status, ..Default::default() };
        let last = api::ReceiveResponse {
            sent_at: timestamp(self.rocketmq().service.clock.unix_ms()),
            ..Default::default()
        };
        let items = [first]
            .into_iter()
            .chain(
                messages
                    .into_iter()
                    .map(|message| api::ReceiveResponse { message: Some(message), ..Default::default() }),
            )
            .chain([last]);
        let response = reply_with(stream::iter(items));
        let Some(mut turn) = turn else { return response };
        let aborted = self.shared.aborted.clone();
        let unsent = self.client.session.unsent(move || aborted.trigger());
        // The messages exist twice while they are being encoded.
        unsent.set(2 * bytes);
        turn.reserved.set(0);
        let held = Arc::new((turn, unsent));
        let hold = move |data| Bytes::from_owner(Unwritten { data, _held: Arc::clone(&held) });
        response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&hold))))
    }

    async fn pop(&self, request: api::ReceiveRequest) -> Outcome<(Vec<api::Message>, Turn)> {
        let rocketmq = self.rocketmq();
        let asked = request.queue.unwrap_or_default();
        let filter = request.filter.unwrap_or_default();
        let (topic, group) = self.consumed(asked.topic.as_ref(), request.group.as_ref()).await?;
        let settings = rocketmq.group_settings(topic.namespace(), &group).await?;
        let described = rocketmq.describe(&topic).await?;
        // A simple consumer names its queues in turn, and would wait at an empty one while others have messages.
        let partitions = match u32::try_from(asked.id) {
            Ok(queue) if request.renews_itself => vec![rocketmq.partition_of(&topic, queue).await?],
            _ => described.all_partitions(),
        };
        let invisible_for = duration(request.invisible_for)
            .filter(|_| !request.renews_itself)
            .unwrap_or(LEASE)
            .min(INVISIBLE_MAX);
        let pop = Pop {
            count_max: request.batch_size.clamp(1, COUNT_MAX as i32) as usize,
            filter: Expression::new(&filter.expression, (filter.kind == api::SQL_FILTER).then_some("SQL92"))?,
            invisible_for,
            is_ordered: settings.is_ordered,
            starts_at_oldest: false,
            retries_max: rocketmq.retries_max(&topic, &group, settings.retries_max).await?,
        };
        let (encoded, turn) = self
            .shared
            .receiver
            .pop(&self.client, partitions, &group, pop, duration(request.polling_timeout).unwrap_or_default())
            .await?;
        let mut messages = Vec::new();
        for (place, message) in Message::decode_all(encoded)? {
            let partition =
                if described.partitions == 0 { topic.clone() } else { topic.with_partition(place.queue) };
            let receipt = Receipt {
                partition,
                group: group.clone(),
                offset: place.offset,
                attempt: message.retries + 1,
            };
            let mut message = to_api(asked.topic.clone(), &place, message);
            let system = message.system_properties.get_or_insert_default();
            system.receipt = Some(receipt.handle());
            system.invisible_for = to_duration(invisible_for);
            messages.push(message);
            let mut renewals = self.shared.renewals.0.lock();
            if request.renews_itself
                && renewals.len() < RENEWALS_MAX
                && let Ok(_charge) =
                    self.client.session.account().try_charge(Purpose::Clients, RENEWAL_BYTES + group.len())
            {
                renewals.insert(
                    receipt,
                    Holder { client: Arc::clone(&self.client), since: rocketmq.now(), _charge },
                );
            }
        }
        Ok((messages, turn))
    }

    pub(super) async fn acknowledge(self, request: api::AckRequest) -> Outcome<api::AckResponse> {
        let call = &self;
        let topic = request.topic.as_ref();
        let group = request.group.as_ref();
        let acknowledge = |entry: api::AckEntry| async move {
            let done = async {
                let Receipt { partition, group, offset, .. } =
                    call.take_receipt(topic, group, &entry.receipt).await?;
                call.rocketmq().ask_for(&partition, &group, GroupWork::Acknowledge { offset }).await
            };
            let status = done.await.map_or_else(|failure| Some(call.status(&failure)), |_| ok());
            api::AckEntry { status, ..entry }
        };
        let entries: Vec<_> =
            stream::iter(request.entries).map(acknowledge).buffered(CONCURRENT_CALLS).collect().await;
        let is_mixed = entries.iter().any(|entry| entry.status != entries[0].status);
        let status = if is_mixed {
            Some(api::Status { code: code::MULTIPLE_RESULTS, message: String::new() })
        } else {
            entries.first().map_or_else(ok, |first| first.status.clone())
        };
        Ok(api::AckResponse { status, entries })
    }

    pub(super) async fn hide(self, request: api::HideRequest) -> Outcome<api::HideResponse> {
        let receipt =
            self.take_receipt(request.topic.as_ref(), request.group.as_ref(), &request.receipt).await?;
        receipt
            .hide(self.rocketmq(), duration(request.invisible_for).unwrap_or_default().min(INVISIBLE_MAX))
            .await?;
        Ok(api::HideResponse { status: ok(), receipt: request.receipt })
    }

    pub(super) async fn give_up(self, request: api::DeadLetterRequest) -> Outcome<api::StatusResponse> {
        let Receipt { partition, group, offset, .. } =
            self.take_receipt(request.topic.as_ref(), request.group.as_ref(), &request.receipt).await?;
        self.rocketmq().ask_for(&partition, &group, GroupWork::GiveUp { offset }).await?;
        Ok(api::StatusResponse { status: ok() })
    }
}
