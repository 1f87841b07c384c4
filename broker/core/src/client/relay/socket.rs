//! Runs the task of one relay connection, which logs in, writes the queued frames, reads the responses, and
//! detects a dead owner.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use magnetar_broker_cluster::calls::http::PeerClient;
use magnetar_broker_topic::TopicError;
use magnetar_common::net::{ReadHalf, WriteHalf, vectored};
use magnetar_proto_pulsar::frame::{Decoder, Frame};
use magnetar_proto_pulsar::{Command, api, client};
use tokio::io::AsyncReadExt;

use super::connection::Connection;
use super::output::Output;
use super::wire;
use crate::client::ClientError;

/// The client version that the owner shows in the statistics of relayed producers and consumers.
const CLIENT_VERSION: &str = concat!("Magnetar-relay-", env!("CARGO_PKG_VERSION"));

/// The timeout for connecting, the TLS handshake and the login together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const TICK: Duration = Duration::from_secs(5);

/// Number of ticks without a received byte after which the owner is considered dead. An owner that has paused
/// reading still pings every 10 s.
const SILENT_TICKS_MAX: u32 = 4;

/// Number of ticks between idle checks. An unused connection is closed after one or two such periods.
const IDLE_TICKS: u32 = 6;

/// Maximum size of a received frame. A stored entry can exceed the message size limit: it may be a dead
/// letter, a converted Kafka batch, or older than the limit.
const FRAME_BYTES_MAX: usize = magnetar_common::sizes::FRAME_BYTES_MAX;

/// Runs until the connection fails or is closed.
pub(super) async fn run(connection: Arc<Connection>, peers: PeerClient) {
    let Err(error) = serve(&connection, &peers).await;
    tracing::debug!(broker = connection.address, %error, "relay connection closed; its producers and consumers are detached");
    connection.close(error);
}

async fn serve(connection: &Connection, peers: &PeerClient) -> Result<Infallible, ClientError> {
    let silent_ticks = AtomicU32::new(0);
    let (reader, writer) = tokio::select! {
        connected = connect(connection, peers, &silent_ticks) => connected?,
        () = peers.environment.clock.sleep(CONNECT_TIMEOUT) => {
            return Err(connection.unreachable("the connection timed out"));
        }
    };
    tokio::select! {
        end = read(connection, peers, reader) => end,
        end = write(connection, writer) => end,
        end = keep_alive(connection, peers, &silent_ticks) => end,
    }
}

async fn connect<'a>(
    connection: &'a Connection,
    peers: &PeerClient,
    silent_ticks: &'a AtomicU32,
) -> Result<(Reader<'a>, WriteHalf), ClientError> {
    let login = login(peers)?;
    let quic = peers.connect_quic(&connection.address).await;
    connection.is_quic.store(quic.is_some(), Ordering::Relaxed);
    let stream = match quic {
        Some(stream) => stream,
        None => peers.connect(&connection.address).await.map_err(|error| connection.unreachable(error))?,
    };
    let mut reader = Reader { connection, half: stream.reader, buffer: BytesMut::new(), silent_ticks };
    let mut writer = stream.writer;
    let mut output = Output::default();
    output.push(Command::from(api::CommandConnect {
        // Apache Pulsar then deduplicates replicated entries by their source position. Other producers are not affected.
        feature_flags: Some(api::FeatureFlags {
            supports_repl_dedup_by_lid_and_eid: Some(true),
            ..Default::default()
        }),
        ..client::connect(CLIENT_VERSION, login)
    }));
    let written = vectored::write_all(&mut writer, &mut output.slices()).await;
    written.map_err(|error| connection.unreachable(error))?;
    match reader.next().await?.command {
        Command::Connected(connected) => connection.on_connected(&connected),
        Command::Error(error) => {
            let reason =
                format!("broker {} rejected this broker's login: {}", connection.address, error.message);
            return Err(wire::topic_error(error.error(), reason).into());
        }
        _ => return Err(connection.unreachable("the broker sent an unexpected response to CONNECT")),
    }
    Ok((reader, writer))
}

/// Reads this broker's credentials from their file, which may have been renewed.
fn login(peers: &PeerClient) -> Result<api::AuthData, ClientError> {
    let unreadable =
        |error| TopicError::NotAllowed(format!("cannot read this broker's credentials: {error}"));
    Ok(client::auth_data(peers.credentials().map_err(unreadable)?.method()))
}

struct Reader<'a> {
    connection: &'a Connection,
    half: ReadHalf,
    buffer: BytesMut,
    silent_ticks: &'a AtomicU32,
}

impl Reader<'_> {
    async fn next(&mut self) -> Result<Frame, ClientError> {
        let connection = self.connection;
        loop {
            let decoded = Decoder::new(FRAME_BYTES_MAX).decode(&mut self.buffer);
            if let Some(frame) = decoded.map_err(|error| connection.unreachable(error))? {
                return Ok(frame);
            }
            if self.half.read_buf(&mut self.buffer).await.map_err(|error| connection.unreachable(error))? == 0
            {
                return Err(connection.unreachable("the broker closed the connection"));
            }
            self.silent_ticks.store(0, Ordering::Relaxed);
        }
    }
}

async fn read(
    connection: &Connection,
    peers: &PeerClient,
    mut reader: Reader<'_>,
) -> Result<Infallible, ClientError> {
    loop {
        let Frame { command, payload } = reader.next().await?;
        match command {
            Command::Ping(_) => connection.send(api::CommandPong {}.into()),
            Command::AuthChallenge(_) => connection.send(Command::from(api::CommandAuthResponse {
                client_version: Some(CLIENT_VERSION.into()),
                response: Some(login(peers)?),
                protocol_version: Some(client::PROTOCOL_VERSION),
            })),
            other => connection.on_command(other, payload),
        }
    }
}

/// Writes queued frames to the socket. All frames that were queued during one write are sent together in the
/// next.
async fn write(connection: &Connection, mut writer: WriteHalf) -> Result<Infallible, ClientError> {
    let mut output = Output::default();
    loop {
        connection.take_output(&mut output).await?;
        let written = vectored::write_all(&mut writer, &mut output.slices()).await;
        written.map_err(|error| connection.unreachable(error))?;
        output.clear();
    }
}

async fn keep_alive(
    connection: &Connection,
    peers: &PeerClient,
    silent_ticks: &AtomicU32,
) -> Result<Infallible, ClientError> {
    loop {
        for _ in 0..IDLE_TICKS {
            peers.environment.clock.sleep(TICK).await;
            // The writer cannot notice a close while it waits for the socket.
            if connection.is_closed() {
                return Err(ClientError::Detached);
            }
            match silent_ticks.fetch_add(1, Ordering::Relaxed) + 1 {
                1 => {}
                SILENT_TICKS_MAX => {
                    return Err(connection.unreachable("the broker does not respond to pings"));
                }
                _ => connection.send(api::CommandPing {}.into()),
            }
        }
        connection.close_if_unused();
    }
}
