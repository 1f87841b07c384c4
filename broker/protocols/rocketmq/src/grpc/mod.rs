//! Serves one connection of the gRPC API, whose consumers all pop.
//!
//! A call is authenticated by its headers before its body is read. An error is a status in the response, as the API
//! requires. The connection's requests run as tasks, and they end with it.

mod consuming;
mod messages;
mod producing;
mod telemetry;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{self, HeaderMap};
use futures::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use magnetar_broker_cluster::connections::Closer;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_common::net::Stream;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_rocketmq::grpc::code;
use magnetar_proto_rocketmq::{grpc as api, signature};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::codec::{Codec, EncodeBody, SingleMessageCompressionOverride, Streaming};
use tonic_prost::ProstCodec;

use self::consuming::Renewals;
use crate::access::{Claimed, Client, Door};
use crate::failure::{Failure, Kind, Outcome};
use crate::receiving::Receiver;
use crate::{RocketMqBroker, RocketMqProtocol, names};

const SERVICE: &str = "/apache.rocketmq.v2.MessagingService/";
/// The methods that the broker serves. A call of another method never reaches a handler, so the conformance suite can
/// rely on this list.
pub const GRPC_METHODS: &[&str] = &[
    "SendMessage",
    "ReceiveMessage",
    "Telemetry",
    "QueryRoute",
    "QueryAssignment",
    "AckMessage",
    "ChangeInvisibleDuration",
    "ForwardMessageToDeadLetterQueue",
    "EndTransaction",
    "RecallMessage",
    "Heartbeat",
    "NotifyClientTermination",
];
const STREAMS_MAX: u32 = 512;
/// The flow-control window of a stream. The connection's window has room for all streams, so that sends that wait cannot
/// block the ones that are being received.
const WINDOW_BYTES: u32 = 64 << 10;
/// Maximum size of a request other than a send.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The memory of a call in progress, besides its request.
const CALL_BYTES: usize = 8 << 10;
/// The factor by which a request can grow when it is decoded, answered and encoded again.
const DECODING_FACTOR: usize = 64;
/// Maximum number of a connection's sends whose bodies are being received at a time.
const ARRIVING_MAX: usize = 4;
/// Maximum size of a connection's sends that wait for their receipts.
const SENDING_BYTES_MAX: usize = 8 << 20;

/// Time for which a closing connection finishes its calls.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The state that the calls of one connection share.
struct Shared {
    door: Arc<Door>,
    receiver: Receiver,
    renewals: Renewals,
    arriving: Semaphore,
    sending: Semaphore,
    ended: Signal,
    aborted: Signal,
}

/// An authenticated call.
#[derive(Clone)]
struct Call {
    shared: Arc<Shared>,
    client: Arc<Client>,
    charge: Arc<Mutex<Charge>>,
}

/// Runs the tasks of a connection until it ends.
#[derive(Clone)]
struct Executor(Signal);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, work: F) {
        let ended = self.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = work => {}
                () = ended.triggered() => {}
            }
        });
    }
}

/// Ends the connection's tasks, also if its own task is dropped.
struct Ending(Signal);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

pub(crate) async fn serve(door: &Arc<Door>, stream: Stream, closer: &Closer) {
    let ending = Ending(Signal::new());
    let shared = Arc::new(Shared {
        door: Arc::clone(door),
        receiver: Receiver::new(),
        renewals: Renewals::default(),
        arriving: Semaphore::new(ARRIVING_MAX),
        sending: Semaphore::new(SENDING_BYTES_MAX),
        ended: ending.0.clone(),
        aborted: closer.aborted.clone(),
    });
    let service = service_fn(|request| respond(Arc::clone(&shared), request).map(Ok::<_, Infallible>));
    let mut builder = http2::Builder::new(Executor(shared.ended.clone()));
    builder
        .max_concurrent_streams(STREAMS_MAX)
        .initial_connection_window_size(STREAMS_MAX * WINDOW_BYTES)
        .initial_stream_window_size(WINDOW_BYTES);
    let mut connection = std::pin::pin!(
        builder.serve_connection(TokioIo::new(tokio::io::join(stream.reader, stream.writer)), service)
    );
    tokio::select! {
        biased;
        served = &mut connection => {
            if let Err(error) = served {
                tracing::debug!(peer = door.link.peer, %error, "a RocketMQ gRPC connection ended");
            }
            return;
        }
        () = shared.renewals.run(&door.rocketmq) => {}
        () = closer.closed.triggered() => {}
    }
    shared.receiver.closing.trigger();
    connection.as_mut().graceful_shutdown();
    door.rocketmq.within(DRAIN_TIMEOUT, connection).await;
}

/// Authenticates a call. Its `authorization` header is `SCHEME Credential=KEY/…, SignedHeaders=…, Signature=HEX`.
async fn admit(shared: Arc<Shared>, headers: &HeaderMap) -> Outcome<Call> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let part = |name: &str| {
        header("authorization").split([' ', ',']).find_map(|part| part.strip_prefix(name)).unwrap_or_default()
    };
    shared.door.name_client(|| format!("{} gRPC {}", header("x-mq-language"), header("x-mq-client-version")));
    let claimed = Claimed { access_key: part("Credential="), token: header("x-mq-session-token") };
    let client = shared
        .door
        .admit(claimed, |secret| {
            signature::is_date_signed(header("x-mq-date-time"), part("Signature="), secret)
        })
        .await?;
    // The client may fill the stream's window before the request is read.
    let charge = client.session.account().try_charge(Purpose::Clients, CALL_BYTES + WINDOW_BYTES as usize)?;
    Ok(Call { shared, client, charge: Arc::new(Mutex::new(charge)) })
}

async fn respond(shared: Arc<Shared>, request: http::Request<Incoming>) -> http::Response<Body> {
    let (head, body) = request.into_parts();
    let rocketmq = shared.door.rocketmq.clone();
    let call = admit(shared, &head.headers)
        .await
        .inspect_err(|failure| rocketmq.service.meters.count_error(RocketMqProtocol::NAME, failure.kind));
    let method = head.uri.path().strip_prefix(SERVICE).unwrap_or_default().to_owned();
    let request = http::Request::from_parts(head, body);
    let served = if GRPC_METHODS.contains(&&*method) { &*method } else { "" };
    match (served, call) {
        // Every response starts with its status, so this one fits each method.
        (_, Err(failure)) => reply(api::StatusResponse { status: Some(status_of(&failure)) }),
        ("SendMessage", Ok(call)) => call.send(request).await,
        ("ReceiveMessage", Ok(call)) => call.receive(request).await,
        ("Telemetry", Ok(call)) => call.telemetry(request).await,
        ("QueryRoute", Ok(call)) => call.unary(request, Call::route).await,
        ("QueryAssignment", Ok(call)) => call.unary(request, Call::assignment).await,
        ("AckMessage", Ok(call)) => call.unary(request, Call::acknowledge).await,
        ("ChangeInvisibleDuration", Ok(call)) => call.unary(request, Call::hide).await,
        ("ForwardMessageToDeadLetterQueue", Ok(call)) => call.unary(request, Call::give_up).await,
        ("EndTransaction", Ok(call)) => call.unary(request, Call::end_transaction).await,
        ("RecallMessage", Ok(call)) => call.unary(request, Call::recall).await,
        ("Heartbeat" | "NotifyClientTermination", Ok(call)) => {
            call.unary(request, async |_, _: api::Empty| Ok(api::StatusResponse { status: ok() })).await
        }
        (_, Ok(call)) => call.failed(
            &Kind::Unsupported.because(format_args!("Magnetar does not support the method {method}")),
        ),
    }
}

fn ok() -> Option<api::Status> {
    Some(api::Status { code: code::OK, message: "OK".into() })
}

fn status_of(failure: &Failure) -> api::Status {
    let code = match failure.kind {
        Kind::Invalid | Kind::IllegalMessage => code::BAD_REQUEST,
        Kind::TooLarge => code::BODY_TOO_LARGE,
        Kind::InvalidFilter => code::INVALID_FILTER,
        Kind::StaleReceipt => code::INVALID_RECEIPT,
        Kind::Unauthenticated => code::UNAUTHORIZED,
        Kind::Forbidden => code::FORBIDDEN,
        Kind::NoTopic => code::NO_TOPIC,
        Kind::NoGroup => code::NO_GROUP,
        Kind::NotFound => code::NOT_FOUND,
        Kind::Unsupported => code::NOT_IMPLEMENTED,
        Kind::Full => code::TOO_MANY_REQUESTS,
        Kind::Moved | Kind::Unavailable => code::INTERNAL_ERROR,
    };
    api::Status { code, message: failure.reason.clone() }
}

/// Builds a response from a stream of messages.
fn reply_with<T: prost::Message + 'static>(
    messages: impl futures::Stream<Item = T> + Send + 'static,
) -> http::Response<Body> {
    let encoder = ProstCodec::<T, api::Empty>::default().encoder();
    let body = EncodeBody::new_server(
        encoder,
        messages.map(Ok),
        None,
        SingleMessageCompressionOverride::default(),
        None,
    );
    let mut response = http::Response::new(Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

fn reply(message: impl prost::Message + 'static) -> http::Response<Body> {
    reply_with(futures::stream::iter([message]))
}

/// Returns the messages of a request.
fn received<T: prost::Message + Default + 'static>(
    request: http::Request<Incoming>,
    bytes_max: usize,
) -> Streaming<T> {
    Streaming::new_request(
        ProstCodec::<api::Empty, T>::default().decoder(),
        request.into_body(),
        None,
        Some(bytes_max),
    )
}

impl Call {
    async fn only_message<T: prost::Message + Default + 'static>(
        &self,
        request: http::Request<Incoming>,
    ) -> Outcome<T> {
        let message = received(request, REQUEST_BYTES_MAX).message().await;
        let message = message.map_err(|status| {
            if status.code() == tonic::Code::OutOfRange { Kind::TooLarge } else { Kind::Invalid }
                .because(status.message())
        })?;
        let message: T = message.ok_or_else(|| Kind::Invalid.because("the request has no message"))?;
        self.charge_request(DECODING_FACTOR * message.encoded_len())?;
        Ok(message)
    }

    /// Changes the call's charge to that for a request of this size in memory.
    fn charge_request(&self, bytes: usize) -> Outcome {
        let mut charge = self.charge.lock();
        if let Some(growth) = (CALL_BYTES + bytes).checked_sub(charge.bytes()) {
            charge.account().check_memory(Purpose::Clients, growth)?;
        }
        charge.set(CALL_BYTES + bytes);
        Ok(())
    }

    fn rocketmq(&self) -> &RocketMqBroker {
        &self.client.rocketmq
    }

    fn status(&self, failure: &Failure) -> api::Status {
        self.rocketmq().service.meters.count_error(RocketMqProtocol::NAME, failure.kind);
        tracing::debug!(peer = self.client.peer, reason = failure.reason, "a RocketMQ gRPC call has failed");
        status_of(failure)
    }

    fn failed(&self, failure: &Failure) -> http::Response<Body> {
        reply(api::StatusResponse { status: Some(self.status(failure)) })
    }

    async fn unary<I, O, F>(
        self,
        request: http::Request<Incoming>,
        handle: impl FnOnce(Call, I) -> F,
    ) -> http::Response<Body>
    where
        I: prost::Message + Default + 'static,
        O: prost::Message + 'static,
        F: Future<Output = Outcome<O>>,
    {
        let outcome = async { handle(self.clone(), self.only_message(request).await?).await };
        outcome.await.map_or_else(|failure| self.failed(&failure), reply)
    }

    fn topic(&self, resource: Option<&api::Resource>) -> Outcome<TopicName> {
        self.client.topic(&full_name(resource))
    }
}

/// Returns a name as remoting clients write it, with the client's namespace as its prefix.
fn full_name(resource: Option<&api::Resource>) -> String {
    match resource {
        Some(api::Resource { namespace, name }) if !namespace.is_empty() => format!("{namespace}%{name}"),
        other => other.map(|resource| resource.name.clone()).unwrap_or_default(),
    }
}

/// Describes a queue. The client goes on using the endpoints that it was configured with, because any broker serves it.
fn queue(topic: Option<&api::Resource>, id: i32, endpoints: Option<&api::Endpoints>) -> api::Queue {
    use api::message_type::{DELAYED, HALF, NORMAL, ORDERED};
    let broker = api::Broker { name: names::BROKER.into(), id: 0, endpoints: endpoints.cloned() };
    api::Queue {
        topic: topic.cloned(),
        id,
        permission: api::READ_AND_WRITE,
        broker: Some(broker),
        message_types: vec![NORMAL, ORDERED, DELAYED, HALF],
    }
}
