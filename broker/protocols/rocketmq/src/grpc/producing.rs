//! Handles the calls of producers: routes, sends, and decisions about held messages.

use axum::http;
use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use magnetar_broker_core::scheduler::Log;
use magnetar_broker_core::session::{Intake, Payer, Received, UNCHARGED_BYTES};
use magnetar_proto_rocketmq::grpc::{self as api, resolution};
use magnetar_proto_rocketmq::grpc_send;
use prost::Message;
use tonic::body::Body;

use super::{Call, REQUEST_BYTES_MAX, SENDING_BYTES_MAX, messages, ok, queue, reply};
use crate::failure::{Kind, Outcome};
use crate::sending::parse_held;

/// Number of queues of a topic that a route creates.
const NEW_QUEUES: u32 = 4;

/// Size of the flag and the length that precede a gRPC message.
const PREFIX_BYTES: usize = 5;
/// The memory of the result for one message of a send.
const RESULT_BYTES: usize = 512;

impl Call {
    /// A client cannot send without a route, so a route creates the topic if the client may produce to it.
    pub(super) async fn route(self, request: api::RouteRequest) -> Outcome<api::RouteResponse> {
        let topic = self.topic(request.topic.as_ref())?;
        self.client.check_lookup(&topic).await?;
        let described = match self.rocketmq().describe(&topic).await {
            Err(failure)
                if failure.kind == Kind::NoTopic && self.client.check_producer(&topic).await.is_ok() =>
            {
                self.rocketmq().service.check_creation(&self.client.caller, &topic).await?;
                self.rocketmq().create_by_use(&topic, NEW_QUEUES).await?
            }
            described => described?,
        };
        let queues = (0..described.queues().cast_signed())
            .map(|id| queue(request.topic.as_ref(), id, request.endpoints.as_ref()));
        Ok(api::RouteResponse { status: ok(), queues: queues.collect() })
    }

    pub(super) async fn send(self, request: http::Request<Incoming>) -> http::Response<Body> {
        let send = async {
            let arriving = self.shared.arriving.acquire().await;
            let (request, _received) = self.read_send(request.into_body()).await?;
            let request_bytes = request.len();
            let messages = grpc_send::split(request)?;
            self.charge_request(request_bytes.min(UNCHARGED_BYTES) + RESULT_BYTES * messages.len())?;
            let _sending =
                self.shared.sending.acquire_many(request_bytes.min(SENDING_BYTES_MAX) as u32).await;
            drop(arriving);
            let mut results = Vec::new();
            for encoded in messages {
                let message = api::Message::decode(encoded).map_err(|error| Kind::Invalid.because(error))?;
                results.push(self.send_one(message).await?);
            }
            Ok(api::SendResponse { status: ok(), results })
        };
        send.await.map_or_else(|failure| self.failed(&failure), reply)
    }

    /// Receives the request of a send. A large one is charged while it arrives, and is refused as soon as its start shows
    /// that the client may not send it.
    async fn read_send(&self, mut body: Incoming) -> Outcome<(Bytes, Received)> {
        let service = &self.rocketmq().service;
        let bytes_max = service.config.max_message_bytes + REQUEST_BYTES_MAX;
        let aborted = self.shared.aborted.clone();
        let mut intake = Intake::new(&service.sessions.request_memory, move || aborted.trigger());
        let mut buffer = BytesMut::new();
        loop {
            if let Some(&[is_compressed, a, b, c, d]) = buffer.first_chunk() {
                let length = u32::from_be_bytes([a, b, c, d]) as usize;
                if is_compressed != 0 {
                    return Err(
                        Kind::Invalid.because("the request is compressed, which the broker has not offered")
                    );
                } else if length > bytes_max {
                    self.client.note_too_large(length);
                    return Err(
                        Kind::TooLarge.because(format_args!("a send must have at most {bytes_max} bytes"))
                    );
                } else if buffer.len() >= PREFIX_BYTES + length {
                    buffer.advance(PREFIX_BYTES);
                    let request = buffer.split_to(length).freeze();
                    return Ok((request, intake.finish(&mut buffer)));
                }
                if intake.needs_payer(&buffer) {
                    intake.charge_to(
                        self.payer(Bytes::copy_from_slice(&buffer[PREFIX_BYTES..UNCHARGED_BYTES])).await?,
                    );
                }
                if length > UNCHARGED_BYTES {
                    let room = intake.make_room(&mut buffer, PREFIX_BYTES + length).await;
                    room.map_err(|evicted| Kind::Full.because(evicted))?;
                }
            }
            let frame = body
                .frame()
                .await
                .ok_or_else(|| Kind::Invalid.because("the request has no complete message"))?;
            let frame = frame.map_err(|error| Kind::Invalid.because(error))?;
            buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }

    /// Returns who is charged for a send that starts with these bytes.
    async fn payer(&self, start: Bytes) -> Outcome<Payer> {
        let Some(topic) = grpc_send::first_topic(start) else {
            return Ok(Payer::new(None, &self.client.caller));
        };
        let topic = self.topic(Some(&topic))?;
        self.client.check_producer(&topic).await?;
        Ok(self.rocketmq().service.sessions.payer_of_message(&topic).await)
    }

    async fn send_one(&self, given: api::Message) -> Outcome<api::SendResult> {
        let topic = self.topic(given.topic.as_ref())?;
        let queue = given.system_properties.as_ref().and_then(|system| u32::try_from(system.queue_id).ok());
        let partition = self.client.partition_for_send(&topic, queue, None).await?;
        let (message, codec, is_half) = messages::from_api(given);
        // These producers have no group, so any producer of the topic is asked about a half message.
        let receipt = self.client.send(&partition, message, codec, is_half.then_some(topic.local())).await?;
        Ok(api::SendResult {
            status: ok(),
            transaction_id: if is_half {
                format!("{}:{}", receipt.physical.number, receipt.offset)
            } else {
                String::new()
            },
            message_id: receipt.id,
            offset: receipt.offset.cast_signed(),
            recall_handle: receipt.recall_handle.unwrap_or_default(),
        })
    }

    pub(super) async fn end_transaction(
        self,
        request: api::EndTransactionRequest,
    ) -> Outcome<api::StatusResponse> {
        let held = parse_held(&request.transaction_id)
            .ok_or_else(|| Kind::Invalid.because("the transaction id is not valid"))?;
        if let resolution::COMMIT | resolution::ROLLBACK = request.resolution {
            self.client
                .decide(Log::Half, held, &request.message_id, request.resolution == resolution::COMMIT)
                .await?;
        }
        Ok(api::StatusResponse { status: ok() })
    }

    pub(super) async fn recall(self, request: api::RecallRequest) -> Outcome<api::RecallResponse> {
        Ok(api::RecallResponse { status: ok(), message_id: self.client.recall(&request.handle).await? })
    }
}
