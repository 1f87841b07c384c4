//! Turns the record of another cluster into a client for it, and creates the remote counterpart of a topic.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use magnetar_broker_cluster::calls::http::{PeerAnswer, PeerClient};
use magnetar_broker_cluster::calls::routes::topic_path;
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::client::ForeignCluster;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_maintenance::secrets;
use magnetar_broker_metadata::namespace::ClusterData;
use magnetar_common::identity::{Credentials, CredentialsFrom};
use magnetar_common::net::tls::{TlsClient, TlsClientConfig, TlsIdentity, system_authorities};
use magnetar_common::text::printable;
use magnetar_common::topic_name::TopicName;
use serde_json::Value;
use tokio::sync::Mutex;

use super::stall::{Stall, stall};

/// Time after which a change of a cluster's record takes effect for new connections.
const RECORD_AGE_MAX: Duration = Duration::from_secs(2);
/// The publish budget divided by this number is what one connection to another cluster has in flight.
const BUDGET_DIVISOR: usize = 16;
const EXISTS: u16 = 409;
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);

static POLICY_FAILURES: FailureLog = FailureLog::new("copy the retention of topics to other clusters");

/// The clients by the names of their clusters, each with the time at which its record was read.
#[derive(Default)]
pub(super) struct Remotes(Mutex<HashMap<String, (Arc<Remote>, Duration)>>);

pub(super) struct Remote {
    record: ClusterData,
    pub(super) brokers: ForeignCluster,
}

impl Remotes {
    pub(super) async fn get(&self, node: &Node, cluster: &str) -> Result<Arc<Remote>, Stall> {
        // The lock lets the links of many topics share one read.
        let mut known = self.0.lock().await;
        let last = match known.get(cluster) {
            Some((remote, read_at)) if node.clock.now() < *read_at + RECORD_AGE_MAX => {
                return Ok(Arc::clone(remote));
            }
            last => last.map(|(remote, _)| Arc::clone(remote)),
        };
        let remote = match (node.store.cluster(cluster).await, last) {
            (Ok(None), _) => {
                known.remove(cluster);
                return Err(stall("the cluster is not registered; use `magnetar admin clusters create`"));
            }
            (Ok(Some(record)), Some(last)) if last.record == record => last,
            (Ok(Some(record)), _) => Arc::new(Remote::new(node, record)?),
            (Err(error), last) => last.ok_or(error)?,
        };
        known.insert(cluster.to_owned(), (Arc::clone(&remote), node.clock.now()));
        Ok(remote)
    }
}

fn text<'a>(record: &'a ClusterData, name: &str) -> Option<&'a str> {
    record.others.get(name).and_then(Value::as_str).filter(|text| !text.is_empty())
}

fn uses_tls(record: &ClusterData) -> bool {
    record.others.get("brokerClientTlsEnabled") == Some(&Value::Bool(true))
}

/// Reads `authenticationParameters` as Pulsar's token plugin does. Without any, the client certificate counts.
fn credentials(record: &ClusterData, has_certificate: bool) -> (CredentialsFrom, Option<Credentials>) {
    match text(record, "authenticationParameters") {
        None if has_certificate => (CredentialsFrom::Certificate, None),
        None => (CredentialsFrom::Nowhere, None),
        Some(given) => match given.strip_prefix("file:") {
            Some(path) => (CredentialsFrom::TokenFile(path.strip_prefix("//").unwrap_or(path).into()), None),
            None => (
                CredentialsFrom::Nowhere,
                Some(Credentials::Token(given.strip_prefix("token:").unwrap_or(given).into())),
            ),
        },
    }
}

impl Remote {
    fn new(node: &Node, record: ClusterData) -> Result<Remote, Stall> {
        if text(&record, "authenticationPlugin").is_some_and(|plugin| !plugin.ends_with("Token")) {
            return Err(stall(
                "the cluster's record names an unsupported authentication plugin; use a token or a client certificate",
            ));
        }
        let mut opened = record.clone();
        secrets::open_cluster(&node.config.secret_keys, &mut opened).map_err(stall)?;
        let path = |name| text(&record, name).map(PathBuf::from);
        let identity = path("brokerClientCertificateFilePath").zip(path("brokerClientKeyFilePath"));
        let (source, fixed) = credentials(&opened, identity.is_some());
        let (tls, url) = if uses_tls(&record) {
            let ca = path("brokerClientTrustCertsFilePath").or_else(system_authorities);
            let ca = ca.ok_or_else(|| stall("the cluster's record names no file of trusted certificates"))?;
            let identity = identity.map(|(certificate, key)| TlsIdentity { certificate, key });
            (Some(TlsClient::load(TlsClientConfig { ca, identity })?), &record.broker_service_url_tls)
        } else {
            (None, &record.broker_service_url)
        };
        let url =
            url.as_deref().ok_or_else(|| stall("the cluster's record has no service URL of its brokers"))?;
        let peers = PeerClient::new(node.environment.clone(), tls, source).with_credentials(fixed);
        let listener = text(&record, "listenerName").map(str::to_owned);
        let brokers =
            ForeignCluster::new(peers, url, listener, node.config.publish_buffer_bytes / BUDGET_DIVISOR);
        Ok(Remote { record, brokers })
    }

    /// Makes sure that the remote cluster has the topic, or the partitioned topic with this partition.
    pub(super) async fn prepare(&self, node: &Node, topic: &TopicName) -> Result<(), Stall> {
        let whole = topic.without_partition();
        let here = node
            .store
            .partitions(&whole)
            .await?
            .map(|record| record.partitions)
            .filter(|_| topic.partition().is_some());
        let there = self.brokers.partitions(if here.is_some() { &whole } else { topic }).await?;
        match (here, there) {
            (None, Some(0)) => Ok(()),
            (None, Some(_)) => Err(stall("the remote topic is partitioned, and this one is not")),
            (None, None) => {
                // Without the permission to create it, the producer can still auto-create the topic.
                drop(self.call(Method::PUT, topic_path(topic), String::new()).await);
                Ok(())
            }
            (Some(_), Some(there)) if topic.partition() < Some(there) => Ok(()),
            (Some(here), None | Some(0)) => {
                let path = format!("{}/partitions?createLocalTopicOnly=true", topic_path(&whole));
                self.call(Method::PUT, path, here.to_string()).await?;
                let is_created = self.brokers.partitions(&whole).await? > topic.partition();
                is_created
                    .then_some(())
                    .ok_or_else(|| stall("this topic is partitioned, and the remote one is not"))
            }
            (Some(here), Some(_)) => {
                let path = format!("{}/partitions?updateLocalTopicOnly=true&force=false", topic_path(&whole));
                self.call(Method::POST, path, here.to_string()).await
            }
        }
    }

    /// Gives the remote topic this topic's own retention and compaction threshold, unless it has its own. The link works
    /// without them, because it may lack the permission, and Apache Pulsar may have no policies of topics.
    pub(super) async fn offer_policies(&self, node: &Node, topic: &TopicName) -> Result<(), Stall> {
        let own = node.policies.own(topic).await?;
        // The threshold comes first. The retention of a compacted topic alone would remove the newest value of a key.
        for (property, path) in
            [("compaction_threshold", "compactionThreshold"), ("retention_policies", "retention")]
        {
            let Some(value) = own.get(property) else { continue };
            let path = format!("{}/{path}", topic_path(&topic.without_partition()));
            let offer = async {
                let known = self.request(Method::GET, &path, String::new()).await?;
                if known.is_success() && !matches!(&known.body[..], b"" | b"null") {
                    return Ok(());
                }
                if property == "retention_policies" && self.keeps_everything(&path).await? {
                    return Ok(());
                }
                let answer = self.request(Method::POST, &path, value.to_string()).await?;
                if answer.is_success() {
                    Ok(())
                } else {
                    Err(String::from_utf8_lossy(&answer.body).into_owned())
                }
            };
            let outcome = within(&node.clock, POLICY_TIMEOUT, offer).await;
            if let Err(reason) = outcome.unwrap_or_else(|| Err("the remote cluster does not respond".into()))
            {
                POLICY_FAILURES.failed(node.clock.now(), topic.as_str(), &printable(&reason));
                break;
            }
        }
        Ok(())
    }

    /// Returns whether the retention at this path is unlimited, as that of an archive or of a namespace that is being migrated.
    async fn keeps_everything(&self, path: &str) -> Result<bool, String> {
        let applied = self.request(Method::GET, &format!("{path}?applied=true"), String::new()).await?;
        // A shorter retention must not be set while the present one is unknown.
        if !applied.is_success() {
            return Err(String::from_utf8_lossy(&applied.body).into_owned());
        }
        let applied: Value = serde_json::from_slice(&applied.body).unwrap_or_default();
        Ok(applied["retentionTimeInMinutes"] == -1 && applied["retentionSizeInMB"] == -1)
    }

    /// A conflict counts as success, because the link of another partition may have been faster.
    async fn call(&self, method: Method, path: String, body: String) -> Result<(), Stall> {
        let reason = match self.request(method, &path, body).await {
            Ok(answer) if answer.is_success() || answer.status == EXISTS => return Ok(()),
            Ok(answer) => String::from_utf8_lossy(&answer.body).into_owned(),
            Err(reason) => reason,
        };
        Err(stall(format_args!("could not create the remote topic or its partitions: {reason}")))
    }

    async fn request(&self, method: Method, path: &str, body: String) -> Result<PeerAnswer, String> {
        let base =
            if uses_tls(&self.record) { &self.record.service_url_tls } else { &self.record.service_url };
        let base = base.as_deref().and_then(|urls| urls.split(',').next());
        let base = base.ok_or("the cluster's record has no URL of its REST API")?.trim_end_matches('/');
        self.brokers
            .peers
            .call_url(format!("{base}{path}"), method, body.into())
            .await
            .map_err(|error| error.to_string())
    }
}
