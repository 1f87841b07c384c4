//! Speaks AMQP 0-9-1 with RabbitMQ and with Magnetar. A message is published to its queue through the default exchange.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes};
use magnetar_common::identity::Credentials;
use magnetar_proto_amqp::frame::{self, Frame, PROTOCOL_HEADER};
use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::{Method, ShortString, basic, channel, confirm, connection, queue, table};
use magnetar_tools::admin::Rest;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;

use super::endpoint::{Endpoint, MESSAGE_BYTES_MAX, Side, Socket, split_login, within};
use super::{BATCH_BYTES_MAX, QueueClient};

/// The only channel of a connection.
const CHANNEL: u16 = 1;
const FRAME_BYTES_MAX: u32 = 128 << 10;
/// Maximum number of requests for a message that are sent together.
const GETS_MAX: usize = 32;
const RESOURCE_LOCKED: u16 = 405;
/// Time for which a consumer's batch waits for one more message.
const BATCH_GAP: Duration = Duration::from_millis(5);

pub(super) struct RabbitMq {
    socket: Socket,
    frame_bytes: usize,
    /// Number of the messages that were published.
    published: u64,
    /// Whether a consumer takes the messages, because their queue refuses `basic.get`.
    is_consuming: bool,
    /// The reply code with which the broker has closed the channel or the connection.
    closed_with: Option<u16>,
}

pub(super) struct Delivery {
    tag: u64,
    properties: Bytes,
    body: Vec<u8>,
}

fn virtual_host(endpoint: &Endpoint) -> String {
    match &endpoint.side {
        Side::Target(namespace) => namespace.to_string(),
        Side::Source if endpoint.path.is_empty() => "/".into(),
        Side::Source => endpoint.path.clone(),
    }
}

/// Returns the names of the virtual host's queues, except streams and those that belong to one connection.
pub(super) async fn list(source: &Endpoint, api: Arc<Rest>) -> Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Listed {
        name: String,
        exclusive: bool,
        r#type: Option<String>,
    }
    let host = utf8_percent_encode(&virtual_host(source), NON_ALPHANUMERIC).to_string();
    let path = format!("/api/queues/{host}?disable_stats=true");
    let listed = tokio::task::spawn_blocking(move || api.get::<Vec<Listed>>(&path)).await?;
    let listed = listed.context("cannot list the queues; name them with --queue")?;
    Ok(listed
        .into_iter()
        .filter(|queue| !queue.exclusive && queue.r#type.as_deref() != Some("stream"))
        .map(|queue| queue.name)
        .collect())
}

fn short(text: &str) -> Result<ShortString> {
    ensure!(text.len() <= 255, "the name of a queue or a virtual host has at most 255 bytes");
    Ok(text.into())
}

/// Moves two fields into headers: `CC` would route copies to other queues, and `user_id` must be the publisher's name.
fn for_publishing(encoded: &Bytes) -> Result<Bytes> {
    let mut properties = Properties::decode(encoded.clone())?;
    let mut headers = properties.headers()?.inner().clone();
    let copied_to = headers.remove("CC");
    let user = properties.string(Property::UserId).map(|user| table::text(&String::from_utf8_lossy(user)));
    if copied_to.is_none() && user.is_none() {
        return Ok(encoded.clone());
    }
    headers.extend(copied_to.map(|keys| ("x-original-cc".into(), keys)));
    headers.extend(user.map(|user| ("x-original-user-id".into(), user)));
    properties.remove(Property::UserId);
    properties.set_headers(&headers.into())?;
    Ok(properties.encode())
}

impl RabbitMq {
    fn put(&mut self, method: Method) -> Result<()> {
        let channel = if matches!(method, Method::Connection(_)) { 0 } else { CHANNEL };
        Ok(frame::put_method(&mut self.socket.output, channel, &method)?)
    }

    /// Fails if the broker closes the channel or the connection. Cancel-safe.
    async fn next_frame(&mut self) -> Result<Frame> {
        let (code, reason) = loop {
            let frame = frame::split(&mut self.socket.input, MESSAGE_BYTES_MAX);
            match frame
                .with_context(|| format!("cannot read what {} has sent as AMQP 0-9-1", self.socket.name))?
            {
                None => self.socket.exchange().await?,
                Some((_, Frame::Method(_, Method::Connection(connection::AMQPMethod::Close(close))))) => {
                    break (close.reply_code, close.reply_text);
                }
                Some((_, Frame::Method(_, Method::Channel(channel::AMQPMethod::Close(close))))) => {
                    break (close.reply_code, close.reply_text);
                }
                Some((_, Frame::Heartbeat)) => {}
                Some((_, frame)) => return Ok(frame),
            }
        };
        self.closed_with = Some(code);
        bail!("{} has refused: {reason}", self.socket.name)
    }

    /// Skips the frames of messages.
    async fn next_method(&mut self) -> Result<Method> {
        loop {
            if let Frame::Method(_, method) = self.next_frame().await? {
                return Ok(method);
            }
        }
    }

    /// Returns the next method, which is the reply.
    async fn call(&mut self, method: Method) -> Result<Method> {
        self.put(method)?;
        self.next_method().await
    }

    /// Polls, because an auto-delete queue would be deleted with its backlog when a consumer leaves.
    async fn poll(&mut self, queue: &str, count: u16) -> Result<Vec<(Delivery, usize)>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut is_empty = false;
        while !is_empty && batch.len() < count.into() && bytes < BATCH_BYTES_MAX {
            let asked = batch.len().clamp(1, GETS_MAX).min(usize::from(count) - batch.len());
            for _ in 0..asked {
                self.put(Method::Basic(basic::AMQPMethod::Get(basic::Get {
                    queue: short(queue)?,
                    no_ack: false,
                })))?;
            }
            for _ in 0..asked {
                let Method::Basic(basic::AMQPMethod::GetOk(found)) = self.next_method().await? else {
                    is_empty = true;
                    continue;
                };
                let message = self.read_content(found.delivery_tag).await?;
                let size = message.properties.len() + message.body.len();
                bytes += size;
                batch.push((message, size));
            }
        }
        Ok(batch)
    }

    /// Starts a consumer on a new channel. Only a quorum queue with a single active consumer needs it, and is never auto-deleted.
    async fn consume(&mut self, queue: &str) -> Result<()> {
        self.closed_with = None;
        self.is_consuming = true;
        self.put(Method::Channel(channel::AMQPMethod::CloseOk(Default::default())))?;
        self.call(Method::Channel(channel::AMQPMethod::Open(Default::default()))).await?;
        self.call(Method::Basic(basic::AMQPMethod::Qos(basic::Qos {
            prefetch_count: GETS_MAX as u16,
            global: false,
        })))
        .await?;
        let consume = basic::Consume { queue: short(queue)?, ..Default::default() };
        self.call(Method::Basic(basic::AMQPMethod::Consume(consume))).await.map(drop)
    }

    async fn read_content(&mut self, tag: u64) -> Result<Delivery> {
        let Frame::Header { body_bytes, properties } = self.next_frame().await? else {
            bail!("{} has sent a message without a header", self.socket.name)
        };
        ensure!(body_bytes <= MESSAGE_BYTES_MAX as u64, "a message of {body_bytes} bytes is too large");
        let mut body = Vec::new();
        while body.len() < body_bytes as usize {
            let Frame::Body(part) = self.next_frame().await? else {
                bail!("{} has sent an incomplete message", self.socket.name)
            };
            body.extend_from_slice(&part);
        }
        Ok(Delivery { tag, properties, body })
    }

    async fn look_up(&mut self, name: &str) -> Result<queue::DeclareOk> {
        let declare = queue::Declare { queue: short(name)?, passive: true, ..Default::default() };
        match self.call(Method::Queue(queue::AMQPMethod::Declare(declare))).await? {
            Method::Queue(queue::AMQPMethod::DeclareOk(found)) => Ok(found),
            other => bail!("{} has sent {other:?} instead of a queue's counts", self.socket.name),
        }
    }

    fn publish(&mut self, queue: &str, message: &Delivery) -> Result<()> {
        let properties = for_publishing(&message.properties)?;
        let publish = basic::Publish {
            exchange: "".into(),
            routing_key: short(queue)?,
            mandatory: true,
            immediate: false,
        };
        self.put(Method::Basic(basic::AMQPMethod::Publish(publish)))?;
        let output = &mut self.socket.output;
        frame::put_header(output, CHANNEL, message.body.len(), &properties);
        for part in message.body.chunks(self.frame_bytes - frame::OVERHEAD_BYTES) {
            frame::put_body_head(output, CHANNEL, part.len());
            output.put_slice(part);
            output.put_u8(frame::END);
        }
        self.published += 1;
        Ok(())
    }
}

impl QueueClient for RabbitMq {
    type Message = Delivery;
    const RETURNED: &str = "messages went back to the source; fix the cause first, because each run counts against a quorum queue's delivery limit";

    async fn connect(endpoint: &Endpoint) -> Result<Self> {
        use connection::AMQPMethod::{Open, Start, StartOk, Tune, TuneOk};
        let mut client = RabbitMq {
            socket: endpoint.connect().await?,
            frame_bytes: 0,
            published: 0,
            is_consuming: false,
            closed_with: None,
        };
        client.socket.output.put_slice(&PROTOCOL_HEADER);
        let Method::Connection(Start(start)) = client.next_method().await? else {
            bail!("{endpoint} does not speak AMQP 0-9-1")
        };
        let platform = start.server_properties.inner().get("platform").and_then(table::as_text);
        endpoint.check_product(platform.is_some_and(|platform| platform.starts_with("Magnetar")))?;
        let (mechanism, response) = match &endpoint.credentials {
            Credentials::Basic(login) => {
                let (user, password) = split_login(login);
                ("PLAIN", format!("\0{user}\0{password}"))
            }
            Credentials::Token(token) => ("PLAIN", format!("\0token\0token:{token}")),
            Credentials::Certificate => ("EXTERNAL", String::new()),
            Credentials::None => ("PLAIN", "\0guest\0guest".into()),
        };
        let capabilities = json!({ "authentication_failure_close": true });
        let properties =
            [("product".into(), json!("magnetar migrate")), ("capabilities".into(), capabilities)];
        let login = connection::StartOk {
            client_properties: table::from_json(&properties.into_iter().collect()),
            mechanism: mechanism.into(),
            response: response.as_str().into(),
            locale: "en_US".into(),
        };
        let Method::Connection(Tune(tune)) = client.call(Method::Connection(StartOk(login))).await? else {
            bail!("{endpoint} has not accepted the login")
        };
        let frame_max =
            if tune.frame_max == 0 { FRAME_BYTES_MAX } else { tune.frame_max.clamp(4_096, FRAME_BYTES_MAX) };
        client.frame_bytes = frame_max as usize;
        client.put(Method::Connection(TuneOk(connection::TuneOk {
            channel_max: 1,
            frame_max,
            heartbeat: 0,
        })))?;
        let virtual_host = short(&virtual_host(endpoint))?;
        client.call(Method::Connection(Open(connection::Open { virtual_host }))).await?;
        client.call(Method::Channel(channel::AMQPMethod::Open(Default::default()))).await?;
        Ok(client)
    }

    async fn remainder(&mut self, queue: &str) -> Result<Option<String>> {
        let found = self.look_up(queue).await?;
        Ok(if found.consumer_count > 0 {
            Some("another consumer at the source may hold messages; stop that one".into())
        } else {
            (found.message_count > 0)
                .then(|| "the source does not deliver its messages; it may be a stream".into())
        })
    }

    async fn take(&mut self, queue: &str, count: u16, idle_time: Duration) -> Result<Vec<(Delivery, usize)>> {
        if !self.is_consuming {
            let polled = self.poll(queue, count).await;
            if self.closed_with != Some(RESOURCE_LOCKED) {
                return polled;
            }
            self.consume(queue).await?;
        }
        let mut batch = Vec::new();
        while batch.len() < count.into() {
            let timeout = if batch.is_empty() { idle_time } else { BATCH_GAP };
            let Some(method) = within(timeout, self.next_method()).await else { break };
            let Method::Basic(basic::AMQPMethod::Deliver(deliver)) = method? else {
                bail!("{} has cancelled the consumer", self.socket.name)
            };
            let message = self.read_content(deliver.delivery_tag).await?;
            let size = message.properties.len() + message.body.len();
            batch.push((message, size));
        }
        Ok(batch)
    }

    fn acknowledge(&mut self, message: &Delivery) -> Result<()> {
        self.put(Method::Basic(basic::AMQPMethod::Ack(basic::Ack {
            delivery_tag: message.tag,
            multiple: false,
        })))
    }

    async fn flush(&mut self) -> Result<()> {
        self.socket.flush().await
    }

    async fn close(mut self) -> Result<()> {
        if self.closed_with.is_some() {
            return Ok(());
        }
        let close = channel::Close { reply_code: 200, ..Default::default() };
        self.put(Method::Channel(channel::AMQPMethod::Close(close)))?;
        while !matches!(self.next_method().await?, Method::Channel(channel::AMQPMethod::CloseOk(_))) {}
        let close = connection::Close { reply_code: 200, ..Default::default() };
        self.call(Method::Connection(connection::AMQPMethod::Close(close))).await.map(drop)
    }

    async fn prepare(&mut self, queue: &str) -> Result<()> {
        // AMQP cannot read a queue's arguments, so a queue that is created here would lack them.
        self.look_up(queue)
            .await
            .context("the queue must exist here; import RabbitMQ's definitions first")?;
        self.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await.map(drop)
    }

    async fn store(&mut self, queue: &str, batch: &[&Delivery], stored: &mut Vec<usize>) -> Result<()> {
        let first = self.published + 1;
        for message in batch {
            self.publish(queue, message)?;
        }
        let mut open = BTreeSet::from_iter(first..=self.published);
        while !open.is_empty() {
            let (last, is_multiple, is_stored) = match self.next_method().await? {
                Method::Basic(basic::AMQPMethod::Ack(ack)) => (ack.delivery_tag, ack.multiple, true),
                Method::Basic(basic::AMQPMethod::Nack(nack)) => (nack.delivery_tag, nack.multiple, false),
                // The confirm that follows a returned message does not mean that it is stored.
                _ => bail!("the queue was deleted here"),
            };
            let covered = if is_multiple { 0..=last } else { last..=last };
            for number in open.extract_if(covered, |_| true) {
                if is_stored {
                    stored.push((number - first) as usize);
                }
            }
        }
        ensure!(
            stored.len() == batch.len(),
            "{} has refused a message; the queue may be full",
            self.socket.name
        );
        Ok(())
    }
}
