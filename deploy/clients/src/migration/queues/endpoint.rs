//! Parses the URLs of both brokers, and opens connections to them. This module does not interpret their bytes.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::BytesMut;
use magnetar_common::Environment;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::identity::Credentials;
use magnetar_common::net::Stream;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::login::Login;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Time for which a broker may neither read nor write while it owes a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 64 << 10;
/// Maximum size of a message with its headers. No setting of Magnetar allows a larger one.
pub(super) const MESSAGE_BYTES_MAX: usize = 129 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    OpenWire,
    Amqp,
}

#[derive(Clone)]
pub enum Side {
    Source,
    Target(NamespaceName),
}

pub struct Endpoint {
    pub(super) side: Side,
    pub(super) protocol: Protocol,
    address: String,
    /// The decoded path of the URL, which is a virtual host.
    pub(super) path: String,
    pub(super) credentials: Credentials,
    tls: Option<TlsClient>,
}

impl Endpoint {
    /// Reads the files of the login. A refused URL is not repeated, because it may have a password.
    pub fn new(side: Side, url: &str, login: &Login) -> Result<Endpoint> {
        let (flag, prefix) =
            if matches!(side, Side::Source) { ("--from", "--source-") } else { ("--to", "--") };
        ensure!(!url.contains('@'), "{flag} must have no login; use {prefix}user and {prefix}password-file");
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (protocol, has_tls, default_port) = match scheme {
            "tcp" => (Protocol::OpenWire, false, 61616),
            "ssl" => (Protocol::OpenWire, true, 61617),
            "amqp" => (Protocol::Amqp, false, 5672),
            "amqps" => (Protocol::Amqp, true, 5671),
            _ => bail!(
                "{flag} must start with tcp:// or ssl:// for ActiveMQ, or amqp:// or amqps:// for RabbitMQ"
            ),
        };
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(
            !host.is_empty() && !rest.contains([',', '?']),
            "{flag} must name one host, and have no options"
        );
        ensure!(
            path.is_empty() || (protocol == Protocol::Amqp && matches!(side, Side::Source)),
            "{flag} must have no path; --namespace selects the namespace that gets the messages"
        );
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
        Ok(Endpoint {
            side,
            protocol,
            address: if has_port { host.to_owned() } else { format!("{host}:{default_port}") },
            path: percent_decode_str(path)
                .decode_utf8()
                .context("the virtual host is not UTF-8")?
                .into_owned(),
            credentials: login.credentials().read()?,
            tls: if has_tls {
                Some(TlsClient::load(login.tls()?)?)
            } else {
                login.check_plain_text("amqps:// or ssl")?;
                None
            },
        })
    }

    pub(super) async fn connect(&self) -> Result<Socket> {
        let open = async {
            let stream = Environment::system().network.connect(&self.address).await?;
            let Some(tls) = &self.tls else { return Ok(stream) };
            tls.connect(stream, &self.address).await
        };
        let opened =
            within(RESPONSE_TIMEOUT, open).await.with_context(|| format!("{self} does not respond"))?;
        let stream = opened.with_context(|| format!("cannot connect to {self}"))?;
        Ok(Socket { name: self.to_string(), stream, input: BytesMut::new(), output: BytesMut::new() })
    }

    /// Refuses swapped URLs, which would move messages out of Magnetar, and equal ones, which would move them in a circle.
    pub(super) fn check_product(&self, is_magnetar: bool) -> Result<()> {
        match self.side {
            Side::Source if is_magnetar => bail!("{self} is Magnetar; --from must name ActiveMQ or RabbitMQ"),
            Side::Target(_) if !is_magnetar => {
                bail!("{self} is not Magnetar; --to must name one of its brokers")
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if matches!(self.side, Side::Source) { "source" } else { "target" };
        write!(f, "the {role} {}", self.address)
    }
}

/// Returns the user and the password of a basic login.
pub(super) fn split_login(login: &[u8]) -> (String, String) {
    let login = String::from_utf8_lossy(login);
    let (user, password) = login.split_once(':').unwrap_or((&login, ""));
    (user.to_owned(), password.to_owned())
}

/// Returns the result of `work`, or `None` if it takes longer than `timeout`.
pub(super) async fn within<T>(timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        () = SystemClock::default().sleep(timeout) => None,
    }
}

pub(super) struct Socket {
    /// The broker, as errors name it.
    pub(super) name: String,
    stream: Stream,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
}

impl Socket {
    /// Writes some output, or reads some input. Cancel-safe.
    pub(super) async fn exchange(&mut self) -> Result<()> {
        self.input.reserve(READ_BYTES);
        let Socket { name, stream: Stream { reader, writer, .. }, input, output } = self;
        let write = async {
            if output.is_empty() {
                // TLS keeps the last bytes until they are flushed.
                writer.flush().await?;
                return std::future::pending().await;
            }
            writer.write_buf(output).await
        };
        // A broker that hangs up in the middle of a write may have sent its reason.
        let exchange = async {
            tokio::select! {
                biased;
                read = reader.read_buf(input) => read,
                written = write => written,
            }
        };
        let exchanged =
            within(RESPONSE_TIMEOUT, exchange).await.with_context(|| format!("{name} does not respond"))?;
        let bytes = exchanged.with_context(|| format!("the connection to {name} has failed"))?;
        ensure!(bytes > 0, "{name} has closed the connection");
        Ok(())
    }

    /// Writes all output without reading, so it must be small.
    pub(super) async fn flush(&mut self) -> Result<()> {
        let write = async {
            self.stream.writer.write_all_buf(&mut self.output).await?;
            self.stream.writer.flush().await
        };
        let written =
            within(RESPONSE_TIMEOUT, write).await.with_context(|| format!("{} does not read", self.name))?;
        written.with_context(|| format!("the connection to {} has failed", self.name))
    }
}
