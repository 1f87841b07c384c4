//! Tests the validation of SEND, up to the point where the message is passed to a topic.

use bytes::{Bytes, BytesMut};
use magnetar_broker_topic::Handle;
use magnetar_proto_pulsar::api::{self, ServerError};
use magnetar_proto_pulsar::{Command, entry};

use super::peer::TestService;
use crate::connection::context::Context;
use crate::messaging::producer::SendAction;
use crate::messaging::sessions::Kind;
use crate::outbound::{ConnectionId, Outbound, Queued};

/// Returns a connection context with producer 1 on a topic that does not process its requests.
async fn with_producer() -> Context {
    let fixture = TestService::new().await;
    let context = Context::new(fixture.service, Outbound::new(ConnectionId(1), "peer"));
    let (topic, _) = Handle::without_task("persistent://public/default/t");
    let creation = context.sessions.begin_creation(Kind::Producer, 1).expect("a new id");
    assert!(context.sessions.created(&creation.id(), topic, Default::default()));
    context
}

fn message() -> BytesMut {
    let metadata = api::MessageMetadata { producer_name: "p".into(), ..Default::default() };
    BytesMut::from(entry::build(&metadata, b"payload").as_ref())
}

async fn sent(context: &Context) -> Vec<Command> {
    context.outbound.close();
    let mut frames = std::collections::VecDeque::new();
    let _ = context.outbound.take(&mut frames).await;
    let command = |queued| match queued {
        Queued::Frame { command, .. } => command,
        Queued::Part(_) => panic!("no messages are dispatched here"),
    };
    frames.into_iter().map(command).collect()
}

fn send(sequence_id: u64) -> api::CommandSend {
    api::CommandSend {
        producer_id: 1,
        sequence_id,
        highest_sequence_id: Some(sequence_id + 2),
        ..Default::default()
    }
}

#[tokio::test]
async fn an_intact_message_goes_to_its_topic() {
    let context = with_producer().await;
    assert!(matches!(context.check_send(&send(7), &message().freeze()), Ok(SendAction::To(_))));
    assert_eq!(sent(&context).await, []);
}

#[tokio::test]
async fn a_wrong_checksum_refuses_that_message_only() {
    let context = with_producer().await;
    let mut damaged = message();
    *damaged.last_mut().expect("bytes") ^= 1;
    assert!(matches!(context.check_send(&send(7), &damaged.freeze()), Ok(SendAction::Done)));
    assert!(matches!(context.check_send(&send(8), &message().freeze()), Ok(SendAction::To(_))));
    let answers = sent(&context).await;
    let [Command::SendError(error)] = &answers[..] else { panic!("{answers:?}") };
    assert_eq!((error.producer_id, error.sequence_id, error.error()), (1, 9, ServerError::ChecksumError));
}

#[tokio::test]
async fn a_send_for_an_unknown_or_pending_producer_breaks_the_protocol() {
    let context = with_producer().await;
    let _pending = context.sessions.begin_creation(Kind::Producer, 2).expect("a new id");
    for producer_id in [2, 3] {
        let command = api::CommandSend { producer_id, ..send(0) };
        assert!(context.check_send(&command, &Bytes::from_static(b"x")).is_err());
    }
}

#[tokio::test]
async fn a_send_behind_the_close_of_its_producer_is_dropped_and_the_connection_stays() {
    let context = with_producer().await;
    drop(context.sessions.begin_close(Kind::Producer, 1));
    assert!(matches!(context.check_send(&send(7), &message().freeze()), Ok(SendAction::Done)));

    let again = context.sessions.begin_creation(Kind::Producer, 1).expect("a free id");
    context.sessions.not_created(&again);
    assert!(
        context.check_send(&send(8), &message().freeze()).is_err(),
        "a producer that never existed is a protocol violation"
    );
    assert_eq!(sent(&context).await, []);
}
