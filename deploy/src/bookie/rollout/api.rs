//! Reads StatefulSets and pods from the Kubernetes API, and stops pods. The types have only the fields that a rollout needs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::net::tls::TlsClientConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::{Method, Request};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response. Fits the list of several thousand pods.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// A client for one namespace of a Kubernetes cluster.
pub(crate) struct Api {
    agent: ureq::Agent,
    url: String,
    namespace: String,
    /// The token is read for each request, because Kubernetes replaces it before it expires.
    token_file: PathBuf,
}

impl Api {
    /// Reads the credentials of a service account from the directory in which Kubernetes provides them.
    pub(crate) fn new(url: &str, account_dir: &Path) -> Result<Self> {
        ensure!(url.starts_with("https://"), "--api-server must be an https:// URL");
        let namespace = read(&account_dir.join("namespace"))
            .context("this command needs the service account of a pod; see --service-account-dir")?;
        let tls = TlsClientConfig { ca: account_dir.join("ca.crt"), identity: None };
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .timeout_global(Some(REQUEST_TIMEOUT));
        Ok(Self {
            agent: tls.https_agent(config.build())?,
            url: url.trim_end_matches('/').to_owned(),
            namespace,
            token_file: account_dir.join("token"),
        })
    }

    pub(super) async fn stateful_set(&self, name: &str) -> Result<StatefulSet> {
        let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{name}", self.namespace);
        self.get(&path).await.with_context(|| format!("cannot read StatefulSet {name}"))
    }

    /// Returns the pods that a StatefulSet owns, in the order of their ordinals.
    pub(super) async fn pods_of(&self, set: &StatefulSet) -> Result<Vec<Pod>> {
        let labels = set.spec.selector.match_labels.iter().map(|(key, value)| format!("{key}%3D{value}"));
        let selector = Vec::from_iter(labels).join(",");
        let path = format!("/api/v1/namespaces/{}/pods?labelSelector={selector}", self.namespace);
        let list: PodList =
            self.get(&path).await.with_context(|| format!("cannot list the pods of {}", set.name()))?;
        let mut pods = list.items;
        pods.retain(|pod| pod.metadata.owner_references.iter().any(|owner| owner.uid == set.metadata.uid));
        pods.sort_by_key(|pod| (pod.name().len(), pod.name().to_owned()));
        Ok(pods)
    }

    /// Stops a pod if its disruption budget allows that, so that a rollout and the drain of a node never stop two at once.
    pub(super) async fn evict(&self, pod: &Pod) -> Result<()> {
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": pod.name() },
            "deleteOptions": { "preconditions": { "uid": pod.metadata.uid } },
        });
        let path = format!("{}/eviction", self.pod_path(pod));
        let sent = self.send(Method::POST, &path, eviction.to_string()).await;
        sent.map(drop).with_context(|| format!("cannot evict pod {}", pod.name()))
    }

    /// Stops a pod regardless of its disruption budget, unless it has changed since it was read.
    pub(super) async fn delete(&self, pod: &Pod) -> Result<()> {
        let options = json!({
            "preconditions": { "uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version },
        });
        let sent = self.send(Method::DELETE, &self.pod_path(pod), options.to_string()).await;
        sent.map(drop).with_context(|| format!("cannot delete pod {}", pod.name()))
    }

    fn pod_path(&self, pod: &Pod) -> String {
        format!("/api/v1/namespaces/{}/pods/{}", self.namespace, pod.name())
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let text = self.send(Method::GET, path, String::new()).await?;
        serde_json::from_str(&text).context("the API server's response cannot be decoded")
    }

    async fn send(&self, method: Method, path: &str, body: String) -> Result<String> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("authorization", format!("Bearer {}", read(&self.token_file)?))
            .header("content-type", "application/json")
            .body(body)?;
        let agent = self.agent.clone();
        let call = move || {
            let mut response = agent.run(request)?;
            let status = response.status();
            let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_string()?;
            if !status.is_success() {
                let failure = serde_json::from_str::<Value>(&text).unwrap_or_default();
                let message = failure["message"].as_str().unwrap_or("the request failed");
                bail!("{message} (HTTP {})", status.as_u16());
            }
            Ok(text)
        };
        tokio::task::spawn_blocking(call).await?
    }
}

fn read(file: &Path) -> Result<String> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(text.trim().to_owned())
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
    generation: u64,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
    owner_references: Vec<Owner>,
}

#[derive(Deserialize)]
struct Owner {
    uid: String,
}

#[derive(Deserialize)]
pub(super) struct StatefulSet {
    metadata: Metadata,
    pub(super) spec: StatefulSetSpec,
    pub(super) status: StatefulSetStatus,
}

#[derive(Deserialize)]
pub(super) struct StatefulSetSpec {
    pub(super) replicas: usize,
    selector: Selector,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatefulSetStatus {
    observed_generation: u64,
    /// The revision of the newest pod template.
    pub(super) update_revision: String,
    /// Number of pods that have been ready for the StatefulSet's `minReadySeconds`.
    pub(super) available_replicas: usize,
}

impl StatefulSet {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Returns whether the status describes the present spec.
    pub(super) fn is_observed(&self) -> bool {
        self.status.observed_generation == self.metadata.generation && !self.status.update_revision.is_empty()
    }
}

#[derive(Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

#[derive(Deserialize)]
pub(super) struct Pod {
    metadata: Metadata,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    conditions: Vec<Condition>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerStatus {
    restart_count: u64,
    state: Value,
}

impl Pod {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    /// Returns the revision of the template from which the pod was created.
    pub(super) fn revision(&self) -> Option<&str> {
        self.metadata.labels.get("controller-revision-hash").map(String::as_str)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    pub(super) fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(|each| each.r#type == "Ready" && each.status == "True")
    }

    /// Returns whether all containers are running and none has exited before.
    pub(super) fn runs_without_restarts(&self) -> bool {
        let containers = &self.status.container_statuses;
        let runs = |each: &ContainerStatus| each.restart_count == 0 && each.state.get("running").is_some();
        !containers.is_empty() && containers.iter().all(runs)
    }
}
