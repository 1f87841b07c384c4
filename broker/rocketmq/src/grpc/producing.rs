//! Handles the calls of producers: routes, sends, and decisions about held messages.

use axum::http;
use hyper::body::Incoming;
use magnetar_proto_rocketmq::grpc::{self as api, resolution};
use prost::Message;
use tonic::body::Body;

use super::{Call, REQUEST_BYTES_MAX, SENDING_BYTES_MAX, messages, ok, only_message, queue, reply};
use crate::failure::{Kind, Outcome};
use crate::holding::Log;
use crate::sending::parse_held;

/// Number of queues of a topic that a route creates.
const NEW_QUEUES: u32 = 4;

impl Call {
    /// A client cannot send without a route, so a route creates the topic if the client may produce to it.
    pub(super) async fn route(self, request: api::RouteRequest) -> Outcome<api::RouteResponse> {
        let topic = self.topic(request.topic.as_ref())?;
        self.client.check_lookup(&topic).await?;
        let described = match self.rocket().describe(&topic).await {
            Err(failure)
                if failure.kind == Kind::NoTopic && self.client.check_producer(&topic).await.is_ok() =>
            {
                self.rocket().create_by_use(&topic, NEW_QUEUES).await?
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
            let request: api::SendRequest =
                only_message(request, self.rocket().service.config.max_message_bytes + REQUEST_BYTES_MAX)
                    .await?;
            let _sending =
                self.shared.sending.acquire_many(request.encoded_len().min(SENDING_BYTES_MAX) as u32).await;
            drop(arriving);
            let mut results = Vec::new();
            for message in request.messages {
                results.push(self.send_one(message).await?);
            }
            Ok(api::SendResponse { status: ok(), results })
        };
        send.await.map_or_else(|failure| self.failed(&failure), reply)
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
