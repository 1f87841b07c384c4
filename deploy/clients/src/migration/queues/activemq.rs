//! Speaks OpenWire with ActiveMQ and with Magnetar. A message keeps its id, its headers and its encoding.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use magnetar_common::Environment;
use magnetar_common::identity::Credentials;
use magnetar_proto_openwire::commands::{
    ConnectionInfo, ConsumerInfo, Head, MessageAck, ProducerInfo, RemoveInfo, SessionInfo,
};
use magnetar_proto_openwire::frame::{self, Frame, Offer};
use magnetar_proto_openwire::ids::{
    ConnectionId, ConsumerId, Destination, DestinationKind, ObjectId, ProducerId, SessionId,
};
use magnetar_proto_openwire::{Command, Map, Message, Throwable, VERSION_MAX, VERSION_MIN, Value};

use super::endpoint::{Endpoint, MESSAGE_BYTES_MAX, Side, Socket, split_login, within};
use super::{BATCH_BYTES_MAX, BATCH_MAX, QueueClient};

const SESSION: i64 = 1;
/// Time for which a batch waits for one more message.
const BATCH_GAP: Duration = Duration::from_millis(5);
/// The topic whose new consumer gets one message for each queue.
const QUEUE_ADVISORIES: &str = "ActiveMQ.Advisory.Queue";

pub(super) struct ActiveMq {
    socket: Socket,
    version: i32,
    id: String,
    last_command: i32,
    /// The only consumer, and its dispatches. One without a message ends a browser.
    consumer: Option<ConsumerId>,
    dispatched: VecDeque<Option<Box<Message>>>,
}

/// The broker's response to the command with this id.
struct Answer {
    request: i32,
    refusal: Option<Error>,
}

fn queue_named(name: &str) -> Destination {
    Destination { kind: DestinationKind::Queue, name: name.to_owned() }
}

/// Returns the named queues, or else all. A consumer would create a queue whose name is misspelt.
pub(super) async fn select(source: &Endpoint, names: &[String]) -> Result<Vec<String>> {
    let listed = list(source).await;
    if names.is_empty() {
        return listed;
    }
    if let Some(unknown) = listed.ok().and_then(|listed| names.iter().find(|name| !listed.contains(name))) {
        bail!("{source} has no queue {unknown}");
    }
    Ok(names.to_vec())
}

async fn list(source: &Endpoint) -> Result<Vec<String>> {
    let mut client = ActiveMq::connect(source).await?;
    let advisories = Destination { kind: DestinationKind::Topic, name: QUEUE_ADVISORIES.into() };
    // The broker dispatches them before it responds.
    let listed = client.add_consumer(advisories, i32::MAX, false).await;
    listed.context("cannot list the queues; name them with --queue")?;
    let advisories = client.dispatched.drain(..).filter_map(|message| message?.fields.advisory);
    let names = BTreeSet::from_iter(advisories.filter_map(|advisory| Some(advisory.info.destination?.name)));
    client.close().await?;
    ensure!(
        !names.is_empty(),
        "{source} lists no queue; if its advisories are off, name the queues with --queue"
    );
    Ok(names.into_iter().collect())
}

/// Returns the user name and the password. Magnetar's user name is the namespace.
fn login_of(endpoint: &Endpoint) -> (Option<String>, Option<String>) {
    let Side::Target(namespace) = &endpoint.side else {
        let Credentials::Basic(login) = &endpoint.credentials else { return (None, None) };
        return Some(split_login(login)).unzip();
    };
    let password = match &endpoint.credentials {
        Credentials::Basic(login) => Some(String::from_utf8_lossy(login).into_owned()),
        Credentials::Token(token) => Some(format!("token:{token}")),
        Credentials::Certificate | Credentials::None => None,
    };
    (Some(namespace.to_string()), password)
}

impl ActiveMq {
    fn put(&mut self, command: Command, needs_response: bool) {
        self.last_command = self.last_command.wrapping_add(1);
        let head = Head { id: self.last_command, needs_response };
        frame::put(&mut self.socket.output, self.version, &Frame::Command(head, command));
    }

    async fn next_frame(&mut self) -> Result<Frame> {
        loop {
            let frame = frame::split(&mut self.socket.input, self.version, MESSAGE_BYTES_MAX);
            match frame
                .with_context(|| format!("cannot read what {} has sent as OpenWire", self.socket.name))?
            {
                Some(frame) => return Ok(frame),
                None => self.socket.exchange().await?,
            }
        }
    }

    fn refusal(&self, error: Option<Throwable>) -> Error {
        let Throwable { class, message } = error.unwrap_or_default();
        anyhow!("{} has refused: {}", self.socket.name, message.or(class).unwrap_or_default())
    }

    /// Handles the broker's next command, and returns it if it is a response. Cancel-safe.
    async fn take_command(&mut self) -> Result<Option<Answer>> {
        let Frame::Command(_, command) = self.next_frame().await? else { return Ok(None) };
        Ok(match command {
            Command::Response(response) => Some(Answer { request: response.request, refusal: None }),
            Command::ExceptionResponse(response) => {
                Some(Answer { request: response.request, refusal: Some(self.refusal(response.error)) })
            }
            Command::ConnectionError(error) => return Err(self.refusal(error.error)),
            Command::MessageDispatch(dispatch) if dispatch.consumer == self.consumer => {
                self.dispatched.push_back(dispatch.message);
                None
            }
            _ => None,
        })
    }

    async fn call(&mut self, command: Command) -> Result<()> {
        self.put(command, true);
        loop {
            if let Some(answer) =
                self.take_command().await?.filter(|answer| answer.request == self.last_command)
            {
                return answer.refusal.map_or(Ok(()), Err);
            }
        }
    }

    async fn add_consumer(
        &mut self,
        destination: Destination,
        prefetch: i32,
        is_browser: bool,
    ) -> Result<()> {
        let value = self.last_command.into();
        self.consumer = Some(ConsumerId { connection: Some(self.id.clone()), session: SESSION, value });
        let id = self.consumer.clone();
        let info =
            ConsumerInfo { id, destination: Some(destination), prefetch, is_browser, ..Default::default() };
        self.call(Command::ConsumerInfo(info)).await
    }

    /// Removes the consumer. Its unacknowledged messages do not count as redelivered.
    async fn remove_consumer(&mut self) -> Result<()> {
        let Some(id) = self.consumer.take() else { return Ok(()) };
        self.dispatched.clear();
        self.call(Command::RemoveInfo(RemoveInfo { id: Some(ObjectId::Consumer(id)), last_delivered: -1 }))
            .await
    }

    /// Cancel-safe.
    async fn next_dispatch(&mut self) -> Result<Option<Box<Message>>> {
        loop {
            if let Some(message) = self.dispatched.pop_front() {
                return Ok(message);
            }
            self.take_command().await?;
        }
    }
}

impl QueueClient for ActiveMq {
    type Message = Box<Message>;
    const RETURNED: &str = "messages stay at the source";

    async fn connect(endpoint: &Endpoint) -> Result<Self> {
        let mut client = ActiveMq {
            socket: endpoint.connect().await?,
            version: VERSION_MAX,
            id: format!("ID:magnetar-migrate-{:x}", Environment::system().random.next_u64()),
            last_command: 0,
            consumer: None,
            dispatched: VecDeque::new(),
        };
        // An offer without options declines the tight encoding, the cache and keep-alives.
        let mut options = Map::default();
        options.set("TcpNoDelayEnabled", Value::Boolean(true));
        frame::put(
            &mut client.socket.output,
            VERSION_MAX,
            &Frame::Offer(Offer { version: VERSION_MAX, options }),
        );
        let Frame::Offer(offer) = client.next_frame().await? else {
            bail!("{endpoint} does not speak OpenWire")
        };
        endpoint.check_product(offer.options.get("ProviderName") == Some(&Value::Text("Magnetar".into())))?;
        ensure!(offer.version >= VERSION_MIN, "{endpoint} has no OpenWire of version {VERSION_MIN} or later");
        client.version = offer.version.min(VERSION_MAX);
        let (user, password) = login_of(endpoint);
        let id = Some(client.id.clone());
        let connection = Some(ConnectionId { value: id.clone() });
        let login =
            ConnectionInfo { id: connection, client_id: id.clone(), user, password, ..Default::default() };
        client.call(Command::ConnectionInfo(login)).await?;
        let session = SessionInfo { id: Some(SessionId { connection: id, value: SESSION }) };
        client.call(Command::SessionInfo(session)).await?;
        Ok(client)
    }

    async fn remainder(&mut self, queue: &str) -> Result<Option<String>> {
        let is_pattern = queue.contains(',') || queue.split('.').any(|part| matches!(part, "*" | ">"));
        ensure!(!is_pattern, "a name with a wildcard or a comma stands for several queues; name each one");
        self.add_consumer(queue_named(queue), 1, true).await?;
        let first = self.next_dispatch().await?;
        self.remove_consumer().await?;
        Ok(first
            .map(|_| "the source keeps messages back, probably for another consumer; stop that one".into()))
    }

    async fn take(
        &mut self,
        queue: &str,
        count: u16,
        idle_time: Duration,
    ) -> Result<Vec<(Box<Message>, usize)>> {
        if self.consumer.is_none() {
            self.add_consumer(queue_named(queue), 2 * i32::from(BATCH_MAX), false).await?;
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < count.into() && bytes < BATCH_BYTES_MAX {
            let timeout = if batch.is_empty() { idle_time } else { BATCH_GAP };
            let Some(dispatched) = within(timeout, self.next_dispatch()).await else { break };
            let message = dispatched?.context("the source has dispatched no message")?;
            let parts = [&message.fields.content, &message.fields.properties];
            let size = parts.into_iter().flatten().map(|part| part.len()).sum();
            bytes += size;
            batch.push((message, size));
        }
        Ok(batch)
    }

    fn acknowledge(&mut self, message: &Box<Message>) -> Result<()> {
        let ack = MessageAck {
            destination: message.fields.destination.clone(),
            consumer: self.consumer.clone(),
            kind: MessageAck::INDIVIDUAL,
            first: message.fields.id.clone(),
            last: message.fields.id.clone(),
            count: 1,
            ..MessageAck::default()
        };
        self.put(Command::MessageAck(ack), false);
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        self.socket.flush().await
    }

    async fn close(mut self) -> Result<()> {
        self.remove_consumer().await?;
        let id = Some(ObjectId::Connection(ConnectionId { value: Some(self.id.clone()) }));
        self.call(Command::RemoveInfo(RemoveInfo { id, last_delivered: -1 })).await?;
        self.put(Command::Shutdown, false);
        self.socket.flush().await
    }

    async fn prepare(&mut self, queue: &str) -> Result<()> {
        let is_virtual = queue.starts_with("Consumer.") && queue.contains(".VirtualTopic.");
        ensure!(!is_virtual, "the queue of a virtual topic cannot be moved; let its consumers drain it");
        let id = Some(ProducerId { connection: Some(self.id.clone()), session: SESSION, value: 1 });
        let info = ProducerInfo { id, destination: Some(queue_named(queue)), ..Default::default() };
        self.call(Command::ProducerInfo(info)).await
    }

    async fn store(&mut self, queue: &str, batch: &[&Box<Message>], stored: &mut Vec<usize>) -> Result<()> {
        let first = self.last_command.wrapping_add(1);
        for message in batch {
            let mut copy = Box::clone(message);
            copy.fields.destination = Some(queue_named(queue));
            // The source keeps the id of the transaction in which the message was sent.
            copy.fields.transaction = None;
            self.put(Command::Message(copy), true);
        }
        let mut open = BTreeSet::from_iter(0..batch.len());
        let mut first_refusal = None;
        while !open.is_empty() {
            let answer = match self.take_command().await {
                Ok(Some(answer)) => answer,
                Ok(None) => continue,
                Err(error) => return Err(first_refusal.unwrap_or(error)),
            };
            let index =
                usize::try_from(answer.request.wrapping_sub(first)).ok().filter(|index| open.remove(index));
            let index = index.context("the target has answered a command that was not open")?;
            match answer.refusal {
                Some(refusal) => _ = first_refusal.get_or_insert(refusal),
                None => stored.push(index),
            }
        }
        first_refusal.map_or(Ok(()), Err)
    }
}
