//! Defines the outbox of the group state machine and the type of its replies.

pub(super) use magnetar_broker_core::coordinator::Outbox;
use magnetar_proto_kafka::Code;
use tokio::sync::oneshot;

/// The channel for the response to one request. If it is dropped, the client receives NOT_COORDINATOR.
pub(super) type Reply<T> = oneshot::Sender<Result<T, Code>>;
