//! A connection in Pulsar's binary protocol. Each producer and consumer has its own.

pub(crate) mod consumer;
pub(crate) mod dead_letters;
mod entries;
pub(crate) mod producer;

use bytes::Bytes;
use magnetar_proto::pulsar::api::command_lookup_topic_response::LookupType;
use magnetar_proto::pulsar::frame::{self, Decoder, Frame, MAX_FRAME_SIZE};
use magnetar_proto::pulsar::{Command, api};

use super::{Context, Retry, Socket, in_time};
use crate::cluster::PULSAR_PORT;

const PROTOCOL_VERSION: i32 = 21;
const REDIRECTS_MAX: usize = 10;

struct Connection {
    socket: Socket,
    decoder: Decoder,
}

impl Connection {
    async fn open(context: &Context, address: &str) -> Result<Self, Retry> {
        let socket = Socket::connect(context, address).await?;
        let mut connection = Self { socket, decoder: Decoder::new(MAX_FRAME_SIZE) };
        let connect = api::CommandConnect {
            client_version: "simulation".into(),
            protocol_version: Some(PROTOCOL_VERSION),
            ..Default::default()
        };
        match connection.request(connect).await? {
            Command::Connected(_) => Ok(connection),
            other => Err(unexpected(&other)),
        }
    }

    /// Looks the topic up and connects to its owner.
    async fn to_owner(context: &Context, topic: &str) -> Result<Self, Retry> {
        let mut connection = Self::open(context, &context.cluster.any_broker(PULSAR_PORT)).await?;
        let mut authoritative = None;
        for _ in 0..REDIRECTS_MAX {
            let lookup = api::CommandLookupTopic { topic: topic.into(), authoritative, ..Default::default() };
            let response = match connection.request(lookup).await? {
                Command::LookupTopicResponse(response) if response.response() != LookupType::Failed => {
                    response
                }
                other => return Err(unexpected(&other)),
            };
            let address = response.broker_service_url().trim_start_matches("pulsar://");
            connection = Self::open(context, address).await?;
            if response.response() == LookupType::Connect {
                return Ok(connection);
            }
            authoritative = response.authoritative;
        }
        Err(Retry("the lookup was redirected too often".into()))
    }

    fn send(&mut self, command: impl Into<Command>) {
        frame::encode(command.into(), &mut self.socket.output);
    }

    fn send_entry(&mut self, command: api::CommandSend, entry: &Bytes) {
        frame::encode_with_payload(command.into(), entry.len(), &mut self.socket.output);
        self.socket.output.extend_from_slice(entry);
    }

    async fn request(&mut self, command: impl Into<Command>) -> Result<Command, Retry> {
        self.send(command);
        Ok(in_time(self.receive()).await?.command)
    }

    /// Returns the next frame that is not a ping or a notice about failover. This method is cancel-safe.
    async fn receive(&mut self) -> Result<Frame, Retry> {
        loop {
            match self.decoder.decode(&mut self.socket.input)? {
                Some(Frame { command: Command::Ping(_), .. }) => self.send(api::CommandPong {}),
                Some(Frame { command: Command::ActiveConsumerChange(_), .. }) => {}
                Some(frame) => return Ok(frame),
                None => self.socket.exchange().await?,
            }
        }
    }
}

fn unexpected(command: &Command) -> Retry {
    Retry(format!("{command:?}"))
}
