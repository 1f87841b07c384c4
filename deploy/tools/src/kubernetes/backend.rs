//! Carries out the controller's decisions by scaling StatefulSets, and by growing and deleting their claims.

use anyhow::{Context, Result, ensure};
use magnetar_controller::{Backend, Fleet, Group, Server};

use super::api::Api;
use super::objects::Pod;
use super::quantity::Quantity;
use super::sets::{self, LEDGERS, Set};

pub(super) struct Kubernetes<'a> {
    api: &'a Api,
    selector: &'a str,
    /// Whether the rollout waits until a bookie is safe to stop. Sizing then goes on, because the rollout may be waiting
    /// for the end of a drain, or for the return of a stopped bookie.
    is_rollout_blocked: bool,
    /// The result of the last survey, from which each change takes its precondition.
    surveyed: Vec<Set>,
}

impl<'a> Kubernetes<'a> {
    pub(super) fn new(api: &'a Api, selector: &'a str, is_rollout_blocked: bool) -> Self {
        Kubernetes { api, selector, is_rollout_blocked, surveyed: Vec::new() }
    }

    fn set_of(&self, group: &Group) -> Result<&Set> {
        let has_group = |set: &&Set| matches!(set.group(), Ok(Some(own)) if is_same(&own, group));
        self.surveyed.iter().find(has_group).context("the last survey has found no StatefulSet for the group")
    }
}

impl Backend for Kubernetes<'_> {
    async fn survey(&mut self) -> Result<Fleet> {
        self.surveyed = sets::read(self.api, self.selector).await?;
        let mut fleet = fleet(&self.surveyed)?;
        if !self.is_rollout_blocked {
            fleet.disruption = fleet.disruption.or_else(|| advancing_rollout(&self.surveyed));
        }
        Ok(fleet)
    }

    async fn grow(&mut self, group: &Group, count: usize) -> Result<()> {
        let object = &self.set_of(group)?.object;
        let replicas = object.spec.replicas;
        ensure!(count > replicas, "StatefulSet {} already has {replicas} replicas", object.name());
        self.api.scale(object, count).await
    }

    async fn stop(&mut self, group: &Group, server: &Server) -> Result<()> {
        let object = &self.set_of(group)?.object;
        let last = object.ordinal_of(&server.name).filter(|ordinal| ordinal + 1 == object.spec.replicas);
        let ordinal =
            last.with_context(|| format!("pod {} is not the last of its StatefulSet", server.name))?;
        self.api.scale(object, ordinal).await
    }

    async fn delete_data(&mut self, group: &Group, server: &Server) -> Result<()> {
        let set = self.set_of(group)?;
        let name = &server.name;
        // A claim's precondition does not cover its StatefulSet, which may have been scaled up since the survey.
        let object = self.api.stateful_set(set.object.name()).await?;
        let unused = object.ordinal_of(name).filter(|ordinal| *ordinal >= object.spec.replicas);
        let ordinal = unused.with_context(|| format!("pod {name} should run, so its claims are kept"))?;
        ensure!(!self.api.has_pod(name).await?, "pod {name} exists, so its claims are kept");
        for claim in set.claims_of(ordinal) {
            self.api.delete_claim(claim).await?;
        }
        Ok(())
    }

    async fn grow_volumes(&mut self, group: &Group, bytes: u64) -> Result<()> {
        let size = Quantity(bytes);
        let mut outcome = Ok(());
        for claim in self.set_of(group)?.claims_in_use(LEDGERS) {
            if claim.requested() < size {
                outcome = outcome.and(self.api.resize(claim, size).await);
            }
        }
        outcome
    }
}

/// Returns the groups. A StatefulSet that is not sized, or has an invalid annotation, can only be a disruption.
pub(super) fn fleet(sets: &[Set]) -> Result<Fleet> {
    let mut groups = Vec::<Group>::new();
    let mut disruption = sets.iter().find_map(Set::why_not_observed);
    for set in sets {
        match set.group() {
            Ok(Some(group)) => {
                ensure!(
                    !groups.iter().any(|other| is_same(other, &group)),
                    "StatefulSet {} has the same role and pool as another one",
                    set.object.name()
                );
                groups.push(group);
            }
            Ok(None) => disruption = disruption.or_else(|| set.why_not_whole()),
            Err(error) => disruption = Some(format!("{error:#}")),
        }
    }
    Ok(Fleet { groups, disruption })
}

fn is_same(one: &Group, other: &Group) -> bool {
    one.layer == other.layer && one.pool == other.pool
}

/// Describes a rollout that is about to stop a pod. One that waits for a pod does not count: the controller sees that pod's
/// state by itself, and may have to remove it.
fn advancing_rollout(sets: &[Set]) -> Option<String> {
    let outdated = sets.iter().find_map(|set| set.outdated_pods().next())?;
    let are_all_ready = sets.iter().all(|set| set.pods.iter().all(Pod::is_ready));
    are_all_ready.then(|| format!("the rollout has yet to restart pod {}", outdated.name()))
}
