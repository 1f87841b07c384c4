//! Creates the first administrator, and describes how the clients of each protocol log in. It never prints the password.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bytes::Bytes;
use magnetar_broker_server::Broker;
use magnetar_common::layout;
use magnetar_common::metadata::Expect;
use magnetar_common::random::SharedRandom;
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::credentials::{FIRST_PASSWORD_CHARS, FIRST_USER};
use magnetar_tools::text_file;

/// The source of the first administrator's login.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) password_file: PathBuf,
    /// Whether the password is that of the generated credentials.
    pub(crate) is_generated: bool,
    /// The path of `--credentials`, with which the command line needs no password.
    pub(crate) credentials: Option<PathBuf>,
}

/// Creates the user unless it exists. Returns the lines that follow the ready line.
///
/// Generated credentials create it only once, because every server's folder keeps the first password for ever.
pub(super) async fn create(broker: &Broker, settings: &Settings) -> Result<String> {
    if !settings.is_generated {
        return create_if_missing(broker, settings).await;
    }
    let service = broker.service();
    if service.metadata.get(layout::FIRST_USER).await?.is_some() {
        return Ok(String::new());
    }
    let text = create_if_missing(broker, settings).await?;
    if !text.is_empty() || service.access.has_user(FIRST_USER).await? {
        service.metadata.put(layout::FIRST_USER, Bytes::new(), Expect::Any).await?;
    }
    Ok(text)
}

async fn create_if_missing(broker: &Broker, settings: &Settings) -> Result<String> {
    let file = &settings.password_file;
    let service = broker.service();
    let mut is_created = false;
    let is_missing = match service.access.has_first_user(FIRST_USER).await {
        Ok(exists) => !exists,
        // Stored data must never keep a broker from serving its other clients.
        Err(error) => {
            tracing::error!(%error, "--auth-admin-password has no effect");
            return Ok(String::new());
        }
    };
    if is_missing {
        if service.store.namespace(&NamespaceName::default_namespace()).await?.is_none() {
            tracing::warn!(
                "--auth-admin-password creates no user, because its home public/default does not exist"
            );
            return Ok(String::new());
        }
        let password = read_or_generate(file, &service.random)
            .with_context(|| format!("cannot use {}", file.display()))?;
        is_created = service.access.create_first_user(FIRST_USER, &password).await?;
    }
    if !is_created {
        tracing::info!(
            "the user {FIRST_USER} exists, so --auth-admin-password leaves its password unchanged"
        );
        return Ok(String::new());
    }
    let mut text = format!(
        "\nThe user {FIRST_USER} was created. Its password is in {}. Clients log in like this:",
        file.display()
    );
    for (clients, login) in logins(broker, settings) {
        text.push_str(&format!("\n  {clients:<9} {login}"));
    }
    Ok(text)
}

fn read_or_generate(path: &Path, random: &SharedRandom) -> io::Result<String> {
    match text_file::password(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        read => return read,
    }
    let password = random.alphanumeric(FIRST_PASSWORD_CHARS);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    writeln!(file, "{password}")?;
    file.sync_all()?;
    Ok(password)
}

/// Returns the login for each kind of client that the broker serves, over TLS if it can.
fn logins(broker: &Broker, settings: &Settings) -> Vec<(&'static str, String)> {
    let advertised = &broker.service().advertised;
    let http = advertised.http_url_tls.as_ref().unwrap_or(&advertised.http_url);
    let pulsar = advertised.broker_url_tls.as_ref().unwrap_or(&advertised.broker_url);
    let login = match &settings.credentials {
        Some(folder) => format!("--credentials {}", folder.display()),
        None => format!("--user {FIRST_USER} --password-file {}", settings.password_file.display()),
    };
    let mut logins = vec![
        ("Commands", format!("magnetar admin --admin-url {http} {login} users list")),
        ("Console", format!("{http}/console/ with the user name and the password")),
        ("Pulsar", format!("{pulsar} with basic authentication as {FIRST_USER}:PASSWORD")),
    ];
    if let Some((address, has_tls)) = preferred(broker.kafka_addresses()) {
        let protocol = if has_tls { "SASL_SSL" } else { "SASL_PLAINTEXT" };
        logins
            .push(("Kafka", format!("{address} with {protocol} and SCRAM-SHA-512, SCRAM-SHA-256 or PLAIN")));
    }
    if let Some((address, has_tls)) = preferred(broker.amqp_addresses()) {
        logins.push((
            "AMQP",
            format!("{}://{FIRST_USER}:PASSWORD@{address}", if has_tls { "amqps" } else { "amqp" }),
        ));
    }
    if let Some((address, _)) = preferred(broker.rocketmq_addresses()) {
        logins.push(("RocketMQ", format!("{address} with a key from `magnetar admin users set-access-key {FIRST_USER} KEY --secret-file FILE`")));
    }
    logins
}

/// Returns one of a protocol's addresses, and whether it uses TLS.
fn preferred([plain, with_tls]: [Option<String>; 2]) -> Option<(String, bool)> {
    with_tls.map(|address| (address, true)).or(plain.map(|address| (address, false)))
}
