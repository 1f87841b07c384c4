//! Finds the StatefulSets that the controller manages, and describes each one as a group of servers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use magnetar_common::pools::{Layer, PoolName};
use magnetar_controller::{Group, Limits, Server, State, Volumes};
use magnetar_proto_bookkeeper::BookieId;

use super::api::Api;
use super::objects::{Claim, Pod, StatefulSet};
use super::quantity::Quantity;

const ROLE: &str = "magnetar.io/role";
const POOL: &str = "magnetar.io/pool";
/// The annotation with the [`Limits`] as JSON. Without it, the controller leaves the number of pods alone.
const SIZING: &str = "magnetar.io/sizing";
/// The annotation with a bookie's id, in which `{pod}` and `{namespace}` stand for those of its pod.
const BOOKIE_ID: &str = "magnetar.io/bookie-id";
/// The annotation with a JSON object from the name of each claim template to its declared size.
const VOLUMES: &str = "magnetar.io/volumes";
const LEDGERS_SIZE_MAX: &str = "magnetar.io/ledgers-size-max";
/// The name of the claim template for a bookie's ledger disk.
pub(super) const LEDGERS: &str = "ledgers";

/// The role of the pods of a StatefulSet. A rollout goes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Etcd,
    Bookie,
    Broker,
}

/// A StatefulSet with its pods and its volumes.
pub(super) struct Set {
    pub(super) role: Role,
    pub(super) object: StatefulSet,
    pub(super) pods: Vec<Pod>,
    volumes: Vec<Volume>,
}

/// A claim that belongs to a StatefulSet by its name and by its labels.
struct Volume {
    template: String,
    ordinal: usize,
    claim: Claim,
}

/// Returns the StatefulSets that match the labels and have a role, in the order of a rollout.
pub(super) async fn read(api: &Api, labels: &str) -> Result<Vec<Set>> {
    let mut sets = Vec::new();
    for object in api.stateful_sets(labels).await? {
        let role = match object.annotation(ROLE) {
            None => continue,
            Some("etcd") => Role::Etcd,
            Some("bookie") => Role::Bookie,
            Some("broker") => Role::Broker,
            Some(_) => bail!("{}; use etcd, bookie or broker", invalid(&object, ROLE)),
        };
        let pods = api.pods_of(&object).await?;
        let claims = api.claims_labelled_as(&object).await?;
        sets.push(Set::new(role, object, pods, claims));
    }
    ensure!(!sets.is_empty(), "no StatefulSet matches --selector {labels} and has the annotation {ROLE}");
    sets.sort_by_key(|set| (set.role, set.object.name().to_owned()));
    Ok(sets)
}

fn invalid(object: &StatefulSet, annotation: &str) -> String {
    format!("the annotation {annotation} of StatefulSet {} is missing or invalid", object.name())
}

impl Set {
    fn new(role: Role, object: StatefulSet, pods: Vec<Pod>, claims: Vec<Claim>) -> Set {
        let mut volumes = Vec::new();
        for claim in claims {
            if let Some((template, ordinal)) = object.origin_of(claim.name()) {
                volumes.push(Volume { template, ordinal, claim });
            }
        }
        Set { role, object, pods, volumes }
    }

    /// Returns `None` if the controller does not size this StatefulSet.
    pub(super) fn group(&self) -> Result<Option<Group>> {
        let layer = match self.role {
            Role::Etcd => return Ok(None),
            Role::Bookie => Layer::Bookies,
            Role::Broker => Layer::Brokers,
        };
        let Some(limits) = self.parse(SIZING, |text| Ok(serde_json::from_str::<Limits>(text)?))? else {
            return Ok(None);
        };
        let pool = self.parse(POOL, |text| Ok(text.parse::<PoolName>()?))?.unwrap_or_default();
        Ok(Some(Group { layer, pool, limits, servers: self.servers()?, volumes: self.ledger_volumes()? }))
    }

    pub(super) fn is_sized(&self) -> bool {
        self.object.annotation(SIZING).is_some()
    }

    /// Returns the declared size for each claim template.
    pub(super) fn declared_sizes(&self) -> Result<BTreeMap<String, Quantity>> {
        let parse = |text: &str| Ok(serde_json::from_str::<BTreeMap<String, Quantity>>(text)?);
        Ok(self.parse(VOLUMES, parse)?.unwrap_or_default())
    }

    /// Returns the bound claims of one template whose pods should run.
    pub(super) fn claims_in_use(&self, template: &str) -> Vec<&Claim> {
        let replicas = self.object.spec.replicas;
        let volumes = self.volumes.iter().filter(|each| each.template == template && each.ordinal < replicas);
        volumes.map(|each| &each.claim).filter(|claim| claim.is_bound() && !claim.is_terminating()).collect()
    }

    pub(super) fn claims_of(&self, ordinal: usize) -> Vec<&Claim> {
        self.volumes.iter().filter(|each| each.ordinal == ordinal).map(|each| &each.claim).collect()
    }

    fn servers(&self) -> Result<Vec<Server>> {
        let is_bookie = self.role == Role::Bookie;
        let mut ordinals = BTreeSet::from_iter(0..self.object.spec.replicas);
        ordinals.extend(self.pods.iter().filter_map(|pod| self.object.ordinal_of(pod.name())));
        if is_bookie {
            ordinals.extend(self.volumes.iter().map(|volume| volume.ordinal));
        }
        let mut servers = Vec::new();
        for ordinal in ordinals {
            let name = self.object.pod_name(ordinal);
            let bookie = if is_bookie { Some(self.bookie_id(&name)?) } else { None };
            let broker = (!is_bookie).then(|| format!("{name}."));
            servers.push(Server { name, bookie, broker, state: self.state(ordinal) });
        }
        Ok(servers)
    }

    fn state(&self, ordinal: usize) -> State {
        let name = self.object.pod_name(ordinal);
        let pod = self.pods.iter().find(|pod| pod.name() == name);
        let should_run = ordinal < self.object.spec.replicas;
        let is_losing_data = self.claims_of(ordinal).into_iter().any(Claim::is_terminating);
        match pod {
            _ if is_losing_data => State::Stopping,
            Some(pod) if should_run && pod.is_ready() && !pod.is_terminating() => State::Ready,
            _ if should_run => State::NotReady,
            Some(_) => State::Stopping,
            None => State::Stopped,
        }
    }

    fn bookie_id(&self, pod: &str) -> Result<BookieId> {
        let id = self.parse(BOOKIE_ID, |pattern| {
            ensure!(pattern.contains("{pod}"), "it must contain {{pod}}");
            let id = pattern.replace("{pod}", pod).replace("{namespace}", self.object.namespace());
            Ok(BookieId::new(&id)?)
        })?;
        id.with_context(|| invalid(&self.object, BOOKIE_ID))
    }

    fn ledger_volumes(&self) -> Result<Option<Volumes>> {
        let size_max = self.parse(LEDGERS_SIZE_MAX, |text| Quantity::try_from(text.to_owned()))?;
        let claims = self.claims_in_use(LEDGERS);
        let smallest = claims.iter().map(|claim| claim.requested()).min();
        let (Some(size_max), Some(smallest)) = (size_max, smallest) else { return Ok(None) };
        let are_growing = claims.into_iter().any(Claim::is_growing);
        Ok(Some(Volumes { bytes: smallest.0, bytes_max: size_max.0, are_growing }))
    }

    fn parse<T>(&self, annotation: &str, parse: impl FnOnce(&str) -> Result<T>) -> Result<Option<T>> {
        let parsed = self.object.annotation(annotation).map(parse).transpose();
        parsed.with_context(|| invalid(&self.object, annotation))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod(name: &str) -> Pod {
        let status = json!({ "conditions": [{ "type": "Ready", "status": "True" }] });
        from_value(json!({ "metadata": { "name": name }, "status": status })).unwrap()
    }

    fn claim(metadata: Value) -> Claim {
        let spec = json!({ "resources": { "requests": { "storage": "1Gi" } } });
        from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
    }

    #[test]
    fn a_bookie_has_the_state_of_its_own_pod_and_claims() {
        let annotations = json!({ SIZING: r#"{"min":2,"max":2}"#, BOOKIE_ID: "{pod}:3181" });
        let spec = json!({
            "replicas": 2,
            "selector": { "matchLabels": {} },
            "volumeClaimTemplates": [{ "metadata": { "name": LEDGERS } }],
        });
        let object =
            json!({ "metadata": { "name": "b", "annotations": annotations }, "spec": spec, "status": {} });
        let names = ["ledgers-b-3", "ledgers-b-05", "ledgers-b-6-7", "ledgers-b-fast-8", "copy-b-9"];
        let mut claims = Vec::from(names.map(|name| claim(json!({ "name": name }))));
        claims.push(claim(json!({ "name": "ledgers-b-4", "deletionTimestamp": "2020-01-01T00:00:00Z" })));
        let set = Set::new(Role::Bookie, from_value(object).unwrap(), vec![pod("b-0"), pod("b-2")], claims);

        let servers = set.group().unwrap().unwrap().servers;
        let found = Vec::from_iter(servers.iter().map(|each| (each.bookie.as_deref().unwrap(), each.state)));
        let expected = [
            ("b-0:3181", State::Ready),
            ("b-1:3181", State::NotReady),
            ("b-2:3181", State::Stopping),
            ("b-3:3181", State::Stopped),
            ("b-4:3181", State::Stopping),
        ];
        assert_eq!(found, expected);
    }
}
