//! Reads StatefulSets and pods from the Kubernetes API, and stops pods. The types have only the fields that a rollout needs.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::{Value, json};
use ureq::http::Method;

use crate::kubernetes::{Api, JSON};

impl Api {
    pub(super) async fn stateful_set(&self, name: &str) -> Result<StatefulSet> {
        let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{name}", self.namespace());
        self.get(&path).await.with_context(|| format!("cannot read StatefulSet {name}"))
    }

    /// Returns the pods that a StatefulSet owns, in the order of their ordinals.
    pub(super) async fn pods_of(&self, set: &StatefulSet) -> Result<Vec<Pod>> {
        let labels = set.spec.selector.match_labels.iter().map(|(key, value)| format!("{key}%3D{value}"));
        let selector = Vec::from_iter(labels).join(",");
        let path = format!("/api/v1/namespaces/{}/pods?labelSelector={selector}", self.namespace());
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
        let sent = self.send(Method::POST, &path, JSON, eviction.to_string()).await;
        sent.map(drop).with_context(|| format!("cannot evict pod {}", pod.name()))
    }

    /// Stops a pod regardless of its disruption budget, unless it has changed since it was read.
    pub(super) async fn delete(&self, pod: &Pod) -> Result<()> {
        let options = json!({
            "preconditions": { "uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version },
        });
        let sent = self.send(Method::DELETE, &self.pod_path(pod), JSON, options.to_string()).await;
        sent.map(drop).with_context(|| format!("cannot delete pod {}", pod.name()))
    }

    fn pod_path(&self, pod: &Pod) -> String {
        format!("/api/v1/namespaces/{}/pods/{}", self.namespace(), pod.name())
    }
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
