//! The outbox of the groups' state machine, and the type of its replies.

pub(super) use magnetar_broker_core::coordinator::Outbox;
use magnetar_proto::kafka::Code;
use tokio::sync::oneshot;

/// Dropping a reply tells the client that this broker is not the coordinator any more.
pub(super) type Reply<T> = oneshot::Sender<Result<T, Code>>;
