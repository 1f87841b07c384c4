//! Reads and changes StatefulSets, pods and claims. The types have only the fields that the controller needs.
//!
//! Each change has a precondition, so it fails if its object has been replaced or changed since it was read.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::Method;

use super::api::{Api, JSON};
use super::quantity::Quantity;

/// The name under which Kubernetes records the fields that the controller has set.
const FIELD_MANAGER: &str = "magnetar-controller";
const MERGE_PATCH: &str = "application/merge-patch+json";

impl Api {
    pub(super) async fn stateful_sets(&self, labels: &str) -> Result<Vec<StatefulSet>> {
        self.list(&self.sets_path(), "labelSelector", labels).await.context("cannot list the StatefulSets")
    }

    pub(super) async fn stateful_set(&self, name: &str) -> Result<StatefulSet> {
        let path = format!("{}/{name}", self.sets_path());
        self.get(&path).await.with_context(|| format!("cannot read StatefulSet {name}"))
    }

    /// Returns the pods that a StatefulSet owns, in the order of their ordinals.
    pub(super) async fn pods_of(&self, set: &StatefulSet) -> Result<Vec<Pod>> {
        let listed = self.list::<Pod>(&self.core_path("pods"), "labelSelector", &set.selector()).await;
        let mut pods = listed.with_context(|| format!("cannot list the pods of {}", set.name()))?;
        pods.retain(|pod| pod.metadata.owner_references.iter().any(|owner| owner.uid == set.metadata.uid));
        pods.sort_by_key(|pod| set.ordinal_of(pod.name()));
        Ok(pods)
    }

    /// Returns whether any pod has this name, whatever its labels and its owner are.
    pub(super) async fn has_pod(&self, name: &str) -> Result<bool> {
        let field = format!("metadata.name={name}");
        let listed = self.list::<Pod>(&self.core_path("pods"), "fieldSelector", &field).await;
        Ok(!listed.with_context(|| format!("cannot look for pod {name}"))?.is_empty())
    }

    /// Returns the claims that have a StatefulSet's labels. They can include those of another StatefulSet.
    pub(super) async fn claims_labelled_as(&self, set: &StatefulSet) -> Result<Vec<Claim>> {
        let path = self.core_path("persistentvolumeclaims");
        let listed = self.list(&path, "labelSelector", &set.selector()).await;
        listed.with_context(|| format!("cannot list the claims of {}", set.name()))
    }

    pub(super) async fn scale(&self, set: &StatefulSet, replicas: usize) -> Result<()> {
        let path = format!("{}/{}/scale", self.sets_path(), set.name());
        let sent = self.patch_spec(&path, &set.metadata, json!({ "replicas": replicas })).await;
        sent.with_context(|| format!("cannot scale StatefulSet {} to {replicas}", set.name()))
    }

    /// Joins the owners of `spec.replicas` without changing its value.
    pub(super) async fn own_replicas(&self, set: &StatefulSet) -> Result<()> {
        let path = format!("{}/{}/scale", self.sets_path(), set.name());
        let scale = json!({
            "apiVersion": "autoscaling/v1",
            "kind": "Scale",
            "metadata": { "name": set.name(), "resourceVersion": set.metadata.resource_version },
            "spec": { "replicas": set.spec.replicas },
        });
        let sent = self.patch(&path, "application/apply-patch+yaml", &scale).await;
        sent.with_context(|| format!("cannot take over the size of StatefulSet {}", set.name()))
    }

    pub(super) async fn annotate(&self, set: &StatefulSet, key: &str, value: &str) -> Result<()> {
        let path = format!("{}/{}", self.sets_path(), set.name());
        let metadata =
            json!({ "resourceVersion": set.metadata.resource_version, "annotations": { key: value } });
        let sent = self.patch(&path, MERGE_PATCH, &json!({ "metadata": metadata })).await;
        sent.with_context(|| format!("cannot annotate StatefulSet {}", set.name()))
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

    pub(super) async fn resize(&self, claim: &Claim, size: Quantity) -> Result<()> {
        let spec = json!({ "resources": { "requests": { "storage": size.to_string() } } });
        let sent = self.patch_spec(&self.claim_path(claim), &claim.metadata, spec).await;
        sent.with_context(|| format!("cannot grow claim {} to {size}", claim.name()))
    }

    pub(super) async fn delete_claim(&self, claim: &Claim) -> Result<()> {
        let options = json!({ "preconditions": { "uid": claim.metadata.uid } });
        let sent = self.send(Method::DELETE, &self.claim_path(claim), JSON, options.to_string()).await;
        sent.map(drop).with_context(|| format!("cannot delete claim {}", claim.name()))
    }

    async fn list<T: DeserializeOwned>(&self, path: &str, parameter: &str, value: &str) -> Result<Vec<T>> {
        let path = format!("{path}?{parameter}={}", utf8_percent_encode(value, NON_ALPHANUMERIC));
        Ok(self.get::<List<T>>(&path).await?.items)
    }

    async fn patch_spec(&self, path: &str, read: &Metadata, spec: Value) -> Result<()> {
        let patch = json!({ "metadata": { "resourceVersion": read.resource_version }, "spec": spec });
        self.patch(path, MERGE_PATCH, &patch).await
    }

    async fn patch(&self, path: &str, content_type: &str, patch: &Value) -> Result<()> {
        let path = format!("{path}?fieldManager={FIELD_MANAGER}");
        self.send(Method::PATCH, &path, content_type, patch.to_string()).await.map(drop)
    }

    fn sets_path(&self) -> String {
        format!("/apis/apps/v1/namespaces/{}/statefulsets", self.namespace())
    }

    fn core_path(&self, resource: &str) -> String {
        format!("/api/v1/namespaces/{}/{resource}", self.namespace())
    }

    fn pod_path(&self, pod: &Pod) -> String {
        format!("{}/{}", self.core_path("pods"), pod.name())
    }

    fn claim_path(&self, claim: &Claim) -> String {
        format!("{}/{}", self.core_path("persistentvolumeclaims"), claim.name())
    }
}

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: String,
    uid: String,
    resource_version: String,
    generation: u64,
    deletion_timestamp: Option<String>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    owner_references: Vec<Owner>,
    managed_fields: Vec<ManagedFields>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagedFields {
    manager: String,
    subresource: String,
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
#[serde(rename_all = "camelCase")]
pub(super) struct StatefulSetSpec {
    pub(super) replicas: usize,
    selector: Selector,
    #[serde(default)]
    volume_claim_templates: Vec<ClaimTemplate>,
}

#[derive(Deserialize)]
struct ClaimTemplate {
    metadata: Metadata,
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

    pub(super) fn namespace(&self) -> &str {
        &self.metadata.namespace
    }

    /// Returns whether the controller is among the owners of `spec.replicas`.
    pub(super) fn is_taken_over(&self) -> bool {
        self.metadata
            .managed_fields
            .iter()
            .any(|each| each.manager == FIELD_MANAGER && each.subresource == "scale")
    }

    pub(super) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    pub(super) fn pod_name(&self, ordinal: usize) -> String {
        format!("{}-{ordinal}", self.name())
    }

    /// Returns `None` unless this StatefulSet would give a pod exactly this name.
    pub(super) fn ordinal_of(&self, pod: &str) -> Option<usize> {
        let ordinal: usize = pod.rsplit_once('-')?.1.parse().ok()?;
        (self.pod_name(ordinal) == pod).then_some(ordinal)
    }

    /// Returns the template and the ordinal for which this StatefulSet would create a claim of this name.
    pub(super) fn origin_of(&self, claim: &str) -> Option<(String, usize)> {
        self.spec.volume_claim_templates.iter().find_map(|template| {
            let template = &template.metadata.name;
            let pod = claim.strip_prefix(template.as_str())?.strip_prefix('-')?;
            Some((template.clone(), self.ordinal_of(pod)?))
        })
    }

    fn selector(&self) -> String {
        let labels = self.spec.selector.match_labels.iter().map(|(key, value)| format!("{key}={value}"));
        Vec::from_iter(labels).join(",")
    }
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

/// A PersistentVolumeClaim.
#[derive(Deserialize)]
pub(super) struct Claim {
    metadata: Metadata,
    spec: ClaimSpec,
    #[serde(default)]
    status: ClaimStatus,
}

#[derive(Deserialize)]
struct ClaimSpec {
    resources: Resources,
}

#[derive(Deserialize)]
struct Resources {
    requests: Storage,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Storage {
    storage: Quantity,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimStatus {
    phase: String,
    capacity: Storage,
}

impl Claim {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Returns whether the claim has a volume. Kubernetes does not let it grow before then.
    pub(super) fn is_bound(&self) -> bool {
        self.status.phase == "Bound"
    }

    pub(super) fn requested(&self) -> Quantity {
        self.spec.resources.requests.storage
    }

    pub(super) fn is_growing(&self) -> bool {
        self.status.capacity.storage < self.requested()
    }
}
