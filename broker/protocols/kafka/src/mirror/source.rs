//! Connects to the brokers of a mirror's source, and reads its topics and their offsets.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use magnetar_common::Environment;
use magnetar_common::clock::SharedClock;
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::Stream;
use magnetar_common::net::tls::{TlsClient, TlsClientConfig, TlsIdentity, system_authorities};
use magnetar_common::random::SharedRandom;
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_kafka::client::{self, ApiVersionsRequestData, Request};
use magnetar_proto_kafka::messages::list_offsets_request::{
    ListOffsetsPartition, ListOffsetsRequestData, ListOffsetsTopic,
};
use magnetar_proto_kafka::messages::metadata_request::MetadataRequestData;
use magnetar_proto_kafka::messages::sasl_authenticate_request::SaslAuthenticateRequestData;
use magnetar_proto_kafka::messages::sasl_handshake_request::SaslHandshakeRequestData;
use magnetar_proto_kafka::{Code, id_of, text};
use parking_lot::Mutex;
use regex::Regex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::scram::{Hash, Login};
use super::{Stall, stall};

const TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 100 << 20;
const NONCE_CHARS: usize = 32;

/// The special timestamps of ListOffsets.
pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;

/// The record of a mirror. It names files on each broker, and holds no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Settings {
    /// The `host:port` of some of the source's brokers.
    pub(super) bootstrap_servers: Vec<String>,
    /// The regular expression that the whole name of a mirrored topic matches. Without one, all topics are mirrored.
    topics: Option<String>,
    /// The regular expression that the whole name of a topic matches if it is left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exclude: Option<String>,
    #[serde(default)]
    tls: bool,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    /// The user for a SASL login.
    user: Option<String>,
    password_file: Option<PathBuf>,
    /// The mechanism of the login. The default is PLAIN.
    #[serde(skip_serializing_if = "Option::is_none")]
    sasl_mechanism: Option<Mechanism>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Mechanism {
    #[default]
    #[serde(rename = "PLAIN")]
    Plain,
    #[serde(rename = "SCRAM-SHA-256")]
    ScramSha256,
    #[serde(rename = "SCRAM-SHA-512")]
    ScramSha512,
}

impl Settings {
    /// Returns a function that says whether a topic's name is selected.
    pub(super) fn selector(&self) -> Result<impl Fn(&str) -> bool + use<>, Stall> {
        let included = whole_name(self.topics.as_deref(), "--topics")?;
        let excluded = whole_name(self.exclude.as_deref(), "--exclude")?;
        Ok(move |name: &str| {
            included.as_ref().is_none_or(|pattern| pattern.is_match(name))
                && !excluded.as_ref().is_some_and(|pattern| pattern.is_match(name))
        })
    }
}

fn whole_name(pattern: Option<&str>, flag: &str) -> Result<Option<Regex>, Stall> {
    pattern.map(|pattern| Regex::new(&format!("^(?:{pattern})$"))).transpose().map_err(|error| {
        // The last line has the cause. The others draw the pattern.
        let text = error.to_string();
        stall(format_args!(
            "{flag} is not a valid regular expression ({})",
            text.lines().last().unwrap_or_default()
        ))
    })
}

pub(super) struct Source {
    pub(super) settings: Settings,
    environment: Environment,
    /// The TLS client, once its files have been loaded. It follows them, and keeps their expiry in the metrics.
    tls: Mutex<Option<Arc<TlsClient>>>,
    /// At most one idle connection to each broker.
    idle: Mutex<BTreeMap<String, Connection>>,
    /// The addresses of the brokers that the source has named last.
    pub(super) brokers: Mutex<Vec<String>>,
}

/// The source's brokers, and its topics that the mirror selects.
pub(super) struct Layout {
    pub(super) brokers: Vec<String>,
    pub(super) topics: BTreeMap<String, SourceTopic>,
}

pub(super) struct SourceTopic {
    /// The topic's id, or 0 if the source is older than Kafka 2.8.
    pub(super) id: u128,
    /// The address of each partition's leader.
    pub(super) leaders: Vec<Option<String>>,
}

impl SourceTopic {
    /// Returns whether this is surely not the topic that had the given id.
    pub(super) fn is_other_than(&self, id: u128) -> bool {
        id != 0 && self.id != 0 && id != self.id
    }
}

/// A topic's name in the source, and the number of a partition.
pub(super) type Key = (String, i32);

struct Connection {
    stream: Stream,
    versions: BTreeMap<i16, RangeInclusive<i16>>,
    correlation_id: i32,
}

/// Fails unless the error code of a response is zero.
pub(super) fn check(code: i16, request: &str) -> Result<(), Stall> {
    match Code::from(code) {
        Code::None => Ok(()),
        code => Err(stall(format_args!("the source responds to {request} with {code:?}"))),
    }
}

async fn in_time<T>(clock: &SharedClock, work: impl Future<Output = Result<T, Stall>>) -> Result<T, Stall> {
    tokio::select! {
        biased;
        done = work => done,
        () = clock.sleep(TIMEOUT) => Err(stall("it does not respond")),
    }
}

impl Connection {
    async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, Stall> {
        let offered = self.versions.get(&(R::API as i16));
        let version =
            R::VERSIONS.rev().find(|version| offered.is_some_and(|offered| offered.contains(version)));
        let version =
            version.ok_or_else(|| stall(format_args!("it supports no usable version of {:?}", R::API)))?;
        self.correlation_id = self.correlation_id.wrapping_add(1);
        self.stream.writer.write_all(&client::encode(request, version, self.correlation_id)?).await?;
        self.stream.writer.flush().await?;
        let closed = |_| stall("it has closed the connection; check whether it needs TLS or a login");
        let length = self.stream.reader.read_u32().await.map_err(closed)? as usize;
        if length > RESPONSE_BYTES_MAX {
            return Err(stall(
                "its response is too large, or the port is not a Kafka listener with this security",
            ));
        }
        let mut frame = BytesMut::zeroed(length);
        self.stream.reader.read_exact(&mut frame).await?;
        match client::decode::<R>(frame.freeze(), version) {
            Ok((id, response)) if id == self.correlation_id => Ok(response),
            _ => Err(stall(format_args!("its response to {:?} cannot be decoded", R::API))),
        }
    }

    async fn log_in(
        &mut self,
        mechanism: Mechanism,
        user: &str,
        password_file: PathBuf,
        random: &SharedRandom,
    ) -> Result<(), Stall> {
        let credentials = CredentialsFrom::PasswordFile(user.to_owned(), password_file).read()?;
        let password = credentials.method().1.get(user.len() + 1..).unwrap_or_default().to_vec();
        let (name, hash) = match mechanism {
            Mechanism::Plain => ("PLAIN", None),
            Mechanism::ScramSha256 => ("SCRAM-SHA-256", Some(Hash::Sha256)),
            Mechanism::ScramSha512 => ("SCRAM-SHA-512", Some(Hash::Sha512)),
        };
        let handshake =
            self.call(&SaslHandshakeRequestData { mechanism: text(name), ..Default::default() }).await?;
        if Code::from(handshake.error_code) == Code::UnsupportedSaslMechanism {
            let offered =
                Vec::from_iter(handshake.mechanisms.iter().map(|offered| offered.as_str())).join(", ");
            return Err(stall(format_args!(
                "it offers the SASL mechanisms {offered}, and not {name}; see --source-sasl-mechanism"
            )));
        }
        check(handshake.error_code, &format!("a login with SASL/{name}"))?;
        let Some(hash) = hash else {
            return self.authenticate([b"\0", user.as_bytes(), b"\0", &password].concat()).await.map(drop);
        };
        let login = Login::new(hash, user, random.alphanumeric(NONCE_CHARS));
        let challenge = self.authenticate(login.first_message()).await?;
        let proof = spawn_blocking(move || login.prove(&challenge, &password)).await??;
        Ok(proof.verify(&self.authenticate(proof.message.clone()).await?)?)
    }

    /// Sends one message of a SASL login, and returns the server's.
    async fn authenticate(&mut self, message: impl Into<Bytes>) -> Result<Bytes, Stall> {
        let request = SaslAuthenticateRequestData { auth_bytes: message.into(), ..Default::default() };
        let response = self.call(&request).await?;
        check(response.error_code, "the login").map(|()| response.auth_bytes)
    }
}

impl Source {
    pub(super) fn new(environment: Environment, settings: Settings) -> Source {
        Source {
            settings,
            environment,
            tls: Mutex::default(),
            idle: Mutex::default(),
            brokers: Mutex::default(),
        }
    }

    /// Returns the TLS client, or `None` if the source is reached without TLS.
    fn tls(&self) -> Result<Option<Arc<TlsClient>>, Stall> {
        let mut tls = self.tls.lock();
        if self.settings.tls && tls.is_none() {
            let settings = self.settings.clone();
            let ca = settings.tls_ca.or_else(system_authorities);
            let ca = ca.ok_or_else(|| stall("this broker has no trusted certificates; give a CA file"))?;
            let identity = settings
                .tls_cert
                .zip(settings.tls_key)
                .map(|(certificate, key)| TlsIdentity { certificate, key });
            *tls = Some(Arc::new(TlsClient::load(TlsClientConfig { ca, identity })?));
        }
        Ok(tls.clone())
    }

    async fn connect(&self, address: &str) -> Result<Connection, Stall> {
        let settings = self.settings.clone();
        let tls = self.tls()?;
        let mut stream = self.environment.network.connect(address).await?;
        if let Some(tls) = tls {
            stream = tls.connect(stream, address).await?;
        }
        let versions =
            BTreeMap::from([(ApiVersionsRequestData::API as i16, ApiVersionsRequestData::VERSIONS)]);
        let mut connection = Connection { stream, versions, correlation_id: 0 };
        let offered = connection.call(&ApiVersionsRequestData::default()).await?;
        check(offered.error_code, "ApiVersions")?;
        connection.versions =
            offered.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version)).collect();
        if let Some((user, password_file)) = settings.user.zip(settings.password_file) {
            let mechanism = settings.sasl_mechanism.unwrap_or_default();
            connection.log_in(mechanism, &user, password_file, &self.environment.random).await?;
        }
        Ok(connection)
    }

    /// Sends a request to one broker. A connection that has failed is not used again.
    pub(super) async fn call<R: Request>(&self, address: &str, request: &R) -> Result<R::Response, Stall> {
        let call = async {
            let idle = self.idle.lock().remove(address);
            let mut connection = match idle {
                Some(connection) => connection,
                None => Box::pin(self.connect(address)).await?,
            };
            let response = connection.call(request).await?;
            self.idle.lock().insert(address.to_owned(), connection);
            Ok(response)
        };
        let failed =
            |Stall(reason)| stall(format_args!("could not use the source's broker {address}: {reason}"));
        in_time(&self.environment.clock, call).await.map_err(failed)
    }

    /// Sends a request to the first broker that responds, among the bootstrap servers and those that the source has named.
    pub(super) async fn call_any<R: Request>(&self, request: &R) -> Result<R::Response, Stall> {
        let mut addresses = self.settings.bootstrap_servers.clone();
        addresses.extend(
            self.brokers
                .lock()
                .iter()
                .filter(|known| !self.settings.bootstrap_servers.contains(known))
                .cloned(),
        );
        addresses.sort_by_cached_key(|address| !self.idle.lock().contains_key(address));
        let mut failure = stall("the mirror names no broker of its source");
        for address in addresses {
            match self.call(&address, request).await {
                Ok(response) => return Ok(response),
                Err(reason) => failure = reason,
            }
        }
        Err(failure)
    }

    pub(super) async fn layout(&self) -> Result<Layout, Stall> {
        let selects = self.settings.selector()?;
        let request =
            MetadataRequestData { topics: None, allow_auto_topic_creation: false, ..Default::default() };
        let response = self.call_any(&request).await?;
        let address = |host: &str, port| {
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
        };
        let brokers = BTreeMap::from_iter(
            response
                .brokers
                .iter()
                .map(|broker| (broker.node_id, address(broker.host.as_str(), broker.port))),
        );
        let mut topics = BTreeMap::new();
        for mut topic in
            response.topics.into_iter().filter(|topic| !topic.is_internal && !topic.partitions.is_empty())
        {
            let name = topic.name.map(|name| name.to_string()).unwrap_or_default();
            if selects(&name) {
                topic.partitions.sort_by_key(|partition| partition.partition_index);
                let leaders = topic
                    .partitions
                    .iter()
                    .map(|partition| brokers.get(&partition.leader_id).cloned())
                    .collect();
                topics.insert(name, SourceTopic { id: id_of(topic.topic_id), leaders });
            }
        }
        let brokers = Vec::from_iter(brokers.into_values());
        if !brokers.is_empty() {
            self.brokers.lock().clone_from(&brokers);
        }
        Ok(Layout { brokers, topics })
    }

    /// Returns the first offsets or the ends of partitions that one broker leads. An end includes open transactions.
    pub(super) async fn offsets(
        &self,
        leader: &str,
        partitions: &[Key],
        timestamp: i64,
    ) -> Result<BTreeMap<Key, u64>, Stall> {
        let of_topic = |keys: &[Key]| ListOffsetsTopic {
            name: text(&keys[0].0),
            partitions: keys
                .iter()
                .map(|key| ListOffsetsPartition { partition_index: key.1, timestamp, ..Default::default() })
                .collect(),
            ..Default::default()
        };
        let topics = partitions.chunk_by(|one, next| one.0 == next.0).map(of_topic).collect();
        let response = self
            .call(leader, &ListOffsetsRequestData { replica_id: -1, topics, ..Default::default() })
            .await?;
        let mut offsets = BTreeMap::new();
        for topic in response.topics {
            for partition in topic.partitions {
                check(partition.error_code, &format!("ListOffsets for topic {}", topic.name))?;
                offsets.insert(
                    (topic.name.to_string(), partition.partition_index),
                    partition.offset.try_into()?,
                );
            }
        }
        if partitions.iter().any(|key| !offsets.contains_key(key)) {
            return Err(stall("the source has left a partition out of its response to ListOffsets"));
        }
        Ok(offsets)
    }

    /// Returns the first offsets or the ends of all partitions that have a leader.
    pub(super) async fn all_offsets(
        &self,
        layout: &Layout,
        timestamp: i64,
    ) -> Result<BTreeMap<Key, u64>, Stall> {
        let mut by_leader = BTreeMap::<&String, Vec<Key>>::new();
        for (name, topic) in &layout.topics {
            for (number, leader) in (0..).zip(&topic.leaders) {
                if let Some(leader) = leader {
                    by_leader.entry(leader).or_default().push((name.clone(), number));
                }
            }
        }
        let mut offsets = BTreeMap::new();
        for (leader, partitions) in by_leader {
            for part in partitions.chunks(crate::REQUEST_ITEMS_MAX) {
                offsets.extend(self.offsets(leader, part, timestamp).await?);
            }
        }
        Ok(offsets)
    }
}
