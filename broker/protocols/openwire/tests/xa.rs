//! Tests XA with a crash after each step, with replays, and with an operator's decisions.

use bytes::BytesMut;
use magnetar_proto_openwire::commands::*;
use magnetar_proto_openwire::frame::{self, Frame, Offer};
use magnetar_proto_openwire::ids::*;
use magnetar_proto_openwire::message::MessageFields;
use magnetar_proto_openwire::{Command, Map, Message, MessageKind, Throwable, VERSION_MAX};
use magnetar_test_harness::{Port, TestBroker, Wire};

const END: u8 = TransactionInfo::END;
const PREPARE: u8 = TransactionInfo::PREPARE;
const COMMIT: u8 = TransactionInfo::COMMIT_TWO_PHASE;
const COMMIT_ONE_PHASE: u8 = TransactionInfo::COMMIT_ONE_PHASE;
const ROLLBACK: u8 = TransactionInfo::ROLLBACK;

const XA_RDONLY: i32 = 3;
const XA_HEURRB: i32 = 6;
const XA_HEURCOM: i32 = 7;
const XA_RBROLLBACK: i32 = 100;
const XAER_NOTA: i32 = -4;
const XAER_PROTO: i32 = -6;

const NOTHING: [i64; 0] = [];

struct Client {
    wire: Wire,
    last_command: i32,
    inbox: Vec<Message>,
}

fn queue(name: &str) -> Option<Destination> {
    Some(Destination { kind: DestinationKind::Queue, name: name.into() })
}

fn xid(number: u8) -> Option<TransactionId> {
    let id = XaTransactionId { format: 1, global: Some(vec![number].into()), branch: Some(vec![0].into()) };
    Some(TransactionId::Xa(id))
}

impl Client {
    fn login(broker: &TestBroker, name: &str, is_reconnect: bool) -> Client {
        let mut client = Client { wire: broker.connect(Port::OpenWire), last_command: 0, inbox: Vec::new() };
        client.put(&Frame::Offer(Offer { version: VERSION_MAX, options: Map::default() }));
        let id = Some(ConnectionId { value: Some(name.into()) });
        let info = ConnectionInfo { id, client_id: Some(name.into()), is_reconnect, ..Default::default() };
        client.succeed(Command::ConnectionInfo(info));
        client
    }

    fn open(broker: &TestBroker, name: &str) -> Client {
        Client::login(broker, name, false)
    }

    fn put(&mut self, frame: &Frame) {
        let mut out = BytesMut::new();
        frame::put(&mut out, VERSION_MAX, frame);
        self.wire.send(&out);
    }

    fn call(&mut self, command: Command) -> Command {
        self.last_command += 1;
        self.put(&Frame::Command(Head { id: self.last_command, needs_response: true }, command));
        loop {
            let frame = self.wire.receive(|input| frame::split(input, VERSION_MAX, usize::MAX).unwrap());
            match frame.expect("the connection stays open") {
                Frame::Command(_, Command::MessageDispatch(dispatch)) => {
                    self.inbox.extend(dispatch.message.map(|message| *message))
                }
                Frame::Offer(_) | Frame::Command(_, Command::BrokerInfo(_) | Command::KeepAlive) => {}
                Frame::Command(_, response) => return response,
            }
        }
    }

    fn succeed(&mut self, command: Command) {
        let response = self.call(command);
        assert!(matches!(response, Command::Response(_)), "{response:?}");
    }

    /// Returns the vote, or the error code as Java's client reads it.
    fn xa(&mut self, number: u8, operation: u8) -> Result<i32, i32> {
        match self.call(Command::TransactionInfo(TransactionInfo {
            id: xid(number),
            operation,
            connection: None,
        })) {
            Command::Response(_) => Ok(0),
            Command::IntegerResponse(vote) => Ok(vote.result),
            Command::ExceptionResponse(ExceptionResponse { error: Some(error), .. }) => {
                assert_eq!(error.class.as_deref(), Some("javax.transaction.xa.XAException"));
                Err(error.message.unwrap().rsplit_once("xaErrorCode:").unwrap().1.parse().unwrap())
            }
            other => panic!("{other:?}"),
        }
    }

    fn recover(&mut self) -> Vec<Option<TransactionId>> {
        let info = TransactionInfo { id: None, operation: TransactionInfo::RECOVER, connection: None };
        let Command::DataArrayResponse(found) = self.call(Command::TransactionInfo(info)) else {
            panic!("the broker must list the branches");
        };
        found.transactions.unwrap().into_iter().map(Some).collect()
    }

    fn send(&mut self, name: &str, number: i64, transaction: Option<TransactionId>) -> Command {
        let id = MessageId {
            producer: Some(ProducerId::default()),
            producer_sequence: number,
            ..Default::default()
        };
        let fields = MessageFields {
            id: Some(id),
            destination: queue(name),
            transaction,
            is_persistent: true,
            ..Default::default()
        };
        self.call(Command::Message(Box::new(Message { kind: MessageKind::Plain, fields })))
    }

    fn consume(&mut self, broker: &TestBroker, name: &str, prefetch: i32) -> Vec<Message> {
        let id = Some(ConsumerId::default());
        self.succeed(Command::ConsumerInfo(ConsumerInfo {
            id,
            destination: queue(name),
            prefetch,
            ..Default::default()
        }));
        broker.pass_seconds(5);
        self.succeed(Command::SessionInfo(SessionInfo::default()));
        std::mem::take(&mut self.inbox)
    }

    /// Works in a branch, and returns the result of its end.
    fn work(&mut self, branch: u8, taken: Option<&Message>, sent: i64) -> Result<i32, i32> {
        self.xa(branch, TransactionInfo::BEGIN).unwrap();
        self.send("out", sent, xid(branch));
        if let Some(message) = taken {
            self.succeed(Command::MessageAck(MessageAck {
                consumer: Some(ConsumerId::default()),
                transaction: xid(branch),
                kind: MessageAck::STANDARD,
                last: message.fields.id.clone(),
                count: 1,
                ..Default::default()
            }));
        }
        self.xa(branch, END)
    }
}

/// Fills the queue `in` with 1 and 2. The returned client has ended branch 1, which takes the first and sends 10 to `out`.
fn copier(broker: &TestBroker) -> (Client, Message) {
    let mut client = Client::open(broker, "copier");
    for number in [1, 2] {
        client.send("in", number, None);
    }
    let first = client.consume(broker, "in", 10).remove(0);
    assert_eq!(client.work(1, Some(&first), 10), Ok(0));
    (client, first)
}

fn backlog(broker: &TestBroker, name: &str) -> Vec<i64> {
    let messages = Client::open(broker, "reader").consume(broker, name, 1_000);
    broker.pass_seconds(1);
    messages.into_iter().map(|message| message.fields.id.unwrap().producer_sequence).collect()
}

#[test]
fn a_prepared_branch_outlasts_crashes_and_timeouts_and_holds_up_nobody() {
    let broker = TestBroker::start();
    assert_eq!(copier(&broker).0.xa(1, PREPARE), Ok(0));
    broker.kill_and_restart();
    assert_eq!(Client::open(&broker, "early").recover(), [xid(1)]);
    broker.pass_seconds(700);
    let mut other = Client::open(&broker, "other");
    assert_eq!(other.work(2, None, 20), Ok(0));
    assert_eq!(other.xa(2, COMMIT_ONE_PHASE), Ok(0));
    assert_eq!(backlog(&broker, "in"), [2]);
    assert_eq!(backlog(&broker, "out"), [20]);
    for _ in 0..2 {
        broker.kill_and_restart();
        assert_eq!(Client::open(&broker, "manager").xa(1, COMMIT), Ok(0));
    }
    assert_eq!(backlog(&broker, "in"), [2]);
    assert_eq!(backlog(&broker, "out"), [20, 10]);
    assert!(Client::open(&broker, "late").recover().is_empty());
}

#[test]
fn a_rollback_after_a_crash_returns_the_messages_to_their_places() {
    for is_prepared in [false, true] {
        let broker = TestBroker::start();
        let (mut client, _) = copier(&broker);
        if is_prepared {
            assert_eq!(client.xa(1, PREPARE), Ok(0));
        }
        broker.kill_and_restart();
        assert_eq!(Client::open(&broker, "manager").xa(1, ROLLBACK), Ok(0));
        assert_eq!(backlog(&broker, "in"), [1, 2]);
        assert_eq!(backlog(&broker, "out"), NOTHING);
    }
}

#[test]
fn a_replay_repeats_no_committed_send_and_commits_no_send_without_its_acknowledgement() {
    for (steps, outcome, sent) in [
        (vec![], Err(XA_RBROLLBACK), vec![]),
        (vec![PREPARE], Ok(0), vec![10]),
        (vec![PREPARE, COMMIT], Ok(0), vec![10]),
    ] {
        let broker = TestBroker::start();
        let (mut client, _) = copier(&broker);
        for step in steps {
            assert_eq!(client.xa(1, step), Ok(0));
        }
        broker.kill_and_restart();
        let mut returned = Client::login(&broker, "copier", true);
        assert!(returned.work(1, None, 10).is_err());
        assert_eq!([returned.xa(1, PREPARE), returned.xa(1, COMMIT)], [outcome; 2]);
        assert_eq!(backlog(&broker, "out"), sent);
    }
}

#[test]
fn a_restored_consumers_branch_is_not_committed_without_its_acknowledgement() {
    let broker = TestBroker::start();
    let mut sender = Client::open(&broker, "sender");
    for number in [1, 2] {
        sender.send("in", number, None);
    }
    let mut returned = Client::login(&broker, "copier", true);
    let first = returned.consume(&broker, "in", 10).remove(0);
    assert_eq!(returned.work(1, None, 10), Ok(0));
    assert_eq!(returned.xa(1, PREPARE), Err(XA_RBROLLBACK));
    for (branch, taken, sent) in [(2, Some(&first), 20), (3, None, 30)] {
        assert_eq!(returned.work(branch, taken, sent), Ok(0));
        assert_eq!(returned.xa(branch, COMMIT_ONE_PHASE), Ok(0));
    }
    assert_eq!(backlog(&broker, "out"), [20, 30]);
}

#[test]
fn an_idle_restored_consumer_fails_only_three_branches_of_other_sessions() {
    let broker = TestBroker::start();
    Client::open(&broker, "sender").send("in", 1, None);
    let mut returned = Client::login(&broker, "copier", true);
    assert_eq!(returned.consume(&broker, "in", 10).len(), 1);
    for branch in 1..=4_u8 {
        assert_eq!(returned.work(branch, None, branch.into()), Ok(0));
        let outcome = if branch <= 3 { Err(XA_RBROLLBACK) } else { Ok(0) };
        assert_eq!(returned.xa(branch, COMMIT_ONE_PHASE), outcome);
    }
    assert_eq!(backlog(&broker, "out"), [4]);
}

#[test]
fn a_branch_has_the_work_of_all_its_connections() {
    let broker = TestBroker::start();
    let (first, _) = copier(&broker);
    let mut second = Client::open(&broker, "second");
    assert_eq!(second.work(1, None, 11), Ok(0));
    assert_eq!(second.xa(1, COMMIT_ONE_PHASE), Ok(0));
    drop(first);
    broker.kill_and_restart();
    assert_eq!(backlog(&broker, "in"), [2]);
    assert_eq!(backlog(&broker, "out"), [10, 11]);
}

#[test]
fn a_client_keeps_its_message_after_a_rollback_before_the_prepare() {
    let broker = TestBroker::start();
    let (mut client, first) = copier(&broker);
    assert_eq!(client.xa(1, ROLLBACK), Ok(0));
    assert_eq!(client.work(2, Some(&first), 20), Ok(0));
    assert_eq!(client.xa(2, COMMIT_ONE_PHASE), Ok(0));
    assert!(client.inbox.is_empty());
    assert_eq!(backlog(&broker, "out"), [20]);
}

#[test]
fn empty_unknown_unprepared_and_failed_branches_have_their_codes() {
    let broker = TestBroker::start();
    let mut client = Client::open(&broker, "manager");
    assert_eq!([client.xa(1, TransactionInfo::BEGIN), client.xa(1, END)], [Ok(0); 2]);
    assert_eq!(client.xa(1, PREPARE), Ok(XA_RDONLY));
    for operation in [PREPARE, COMMIT, COMMIT_ONE_PHASE, ROLLBACK] {
        assert_eq!(client.xa(2, operation), Err(XAER_NOTA));
    }
    assert_eq!(client.work(3, None, 30), Ok(0));
    assert_eq!(client.xa(3, COMMIT), Err(XAER_PROTO));
    client.xa(4, TransactionInfo::BEGIN).unwrap();
    assert!(matches!(client.send("no.pattern.>", 40, xid(4)), Command::ExceptionResponse(_)));
    assert_eq!(client.xa(4, END), Ok(0));
    assert_eq!(client.xa(4, COMMIT_ONE_PHASE), Err(XA_RBROLLBACK));
}

#[test]
fn the_transaction_manager_learns_of_an_operators_decision_until_it_forgets_it() {
    const PATH: &str = "/admin/v3/transactions/xa/public/default";
    for (decision, code, sent) in [("commit", XA_HEURCOM, vec![10]), ("rollback", XA_HEURRB, vec![])] {
        let broker = TestBroker::start();
        assert_eq!(copier(&broker).0.xa(1, PREPARE), Ok(0));
        let listed = broker.http("GET", PATH, Default::default()).body;
        assert_eq!(listed[0]["xid"], "1:01:00");
        assert_eq!(listed[0]["acknowledgements"], 1);
        assert_eq!(
            broker.http("POST", &format!("{PATH}/{decision}?xid=1:01:00"), Default::default()).status,
            204
        );
        broker.kill_and_restart();
        let mut manager = Client::open(&broker, "manager");
        assert_eq!(manager.recover(), [xid(1)]);
        assert_eq!([manager.xa(1, COMMIT), manager.xa(1, ROLLBACK)], [Err(code); 2]);
        assert_eq!(manager.xa(1, TransactionInfo::FORGET), Ok(0));
        assert!(manager.recover().is_empty());
        assert_eq!(backlog(&broker, "out"), sent);
    }
}

#[test]
fn a_message_that_is_rejected_as_a_duplicate_after_a_rollback_stays_in_its_queue() {
    let broker = TestBroker::start();
    let (mut client, _) = copier(&broker);
    assert_eq!([client.xa(1, PREPARE), client.xa(1, ROLLBACK)], [Ok(0); 2]);
    broker.pass_seconds(1);
    client.succeed(Command::SessionInfo(SessionInfo::default()));
    let last = client.inbox.remove(0).fields.id;
    let message = Some("Suppressing duplicate delivery".into());
    client.succeed(Command::MessageAck(MessageAck {
        consumer: Some(ConsumerId::default()),
        kind: MessageAck::POISON,
        last,
        count: 1,
        poison_cause: Some(Throwable { class: Some("java.lang.Throwable".into()), message }),
        ..Default::default()
    }));
    drop(client);
    broker.pass_seconds(1);
    assert_eq!(backlog(&broker, "in"), [1, 2]);
}
