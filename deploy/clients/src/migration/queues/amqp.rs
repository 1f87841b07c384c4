//! Speaks AMQP 0-9-1 with RabbitMQ and with Magnetar, on a connection that has one channel.

use anyhow::{Context, Result, bail, ensure};
use bytes::{BufMut, Bytes};
use magnetar_common::identity::Credentials;
use magnetar_proto_amqp::frame::{self, Frame, PROTOCOL_HEADER};
use magnetar_proto_amqp::{Method, ShortString, channel, connection, queue, table};
use serde_json::json;

use super::endpoint::{Endpoint, MESSAGE_BYTES_MAX, Side, Socket, split_login};

/// The only channel of a connection.
const CHANNEL: u16 = 1;
const FRAME_BYTES_MAX: u32 = 128 << 10;

pub(super) struct Channel {
    pub(super) socket: Socket,
    frame_bytes: usize,
    /// The reply code with which the broker has closed the channel or the connection.
    pub(super) closed_with: Option<u16>,
}

pub(super) struct Delivery {
    pub(super) tag: u64,
    pub(super) properties: Bytes,
    pub(super) body: Vec<u8>,
}

pub(super) fn virtual_host(endpoint: &Endpoint) -> String {
    match &endpoint.side {
        Side::Target(namespace) => namespace.to_string(),
        Side::Source if endpoint.path.is_empty() => "/".into(),
        Side::Source => endpoint.path.clone(),
    }
}

pub(super) fn short(text: &str) -> Result<ShortString> {
    ensure!(text.len() <= 255, "the name of a queue or a virtual host has at most 255 bytes");
    Ok(text.into())
}

impl Channel {
    pub(super) async fn open(endpoint: &Endpoint) -> Result<Self> {
        use connection::AMQPMethod::{Open, Start, StartOk, Tune, TuneOk};
        let mut client = Channel { socket: endpoint.connect().await?, frame_bytes: 0, closed_with: None };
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

    pub(super) fn put(&mut self, method: Method) -> Result<()> {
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
    pub(super) async fn next_method(&mut self) -> Result<Method> {
        loop {
            if let Frame::Method(_, method) = self.next_frame().await? {
                return Ok(method);
            }
        }
    }

    /// Returns the next method, which is the reply.
    pub(super) async fn call(&mut self, method: Method) -> Result<Method> {
        self.put(method)?;
        self.next_method().await
    }

    /// Opens the channel again after the broker has closed it.
    pub(super) async fn reopen(&mut self) -> Result<()> {
        self.closed_with = None;
        self.put(Method::Channel(channel::AMQPMethod::CloseOk(Default::default())))?;
        self.call(Method::Channel(channel::AMQPMethod::Open(Default::default()))).await.map(drop)
    }

    pub(super) async fn read_content(&mut self, tag: u64) -> Result<Delivery> {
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

    pub(super) async fn look_up(&mut self, name: &str) -> Result<queue::DeclareOk> {
        let declare = queue::Declare { queue: short(name)?, passive: true, ..Default::default() };
        match self.call(Method::Queue(queue::AMQPMethod::Declare(declare))).await? {
            Method::Queue(queue::AMQPMethod::DeclareOk(found)) => Ok(found),
            other => bail!("{} has sent {other:?} instead of a queue's counts", self.socket.name),
        }
    }

    pub(super) fn put_content(&mut self, properties: &Bytes, body: &[u8]) {
        let output = &mut self.socket.output;
        frame::put_header(output, CHANNEL, body.len(), properties);
        for part in body.chunks(self.frame_bytes - frame::OVERHEAD_BYTES) {
            frame::put_body_head(output, CHANNEL, part.len());
            output.put_slice(part);
            output.put_u8(frame::END);
        }
    }

    pub(super) async fn close(mut self) -> Result<()> {
        if self.closed_with.is_some() {
            return Ok(());
        }
        let close = channel::Close { reply_code: 200, ..Default::default() };
        self.put(Method::Channel(channel::AMQPMethod::Close(close)))?;
        while !matches!(self.next_method().await?, Method::Channel(channel::AMQPMethod::CloseOk(_))) {}
        let close = connection::Close { reply_code: 200, ..Default::default() };
        self.call(Method::Connection(connection::AMQPMethod::Close(close))).await.map(drop)
    }
}
