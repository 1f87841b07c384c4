//! Chooses the next step of a rollout, without any IO. Outdated pods restart one at a time, while the cluster is whole.
//!
//! A StatefulSet cannot do this by itself. With the policy `Parallel` it stops a pod although another one is down. With
//! `OrderedReady` a new etcd never gets its quorum, and a broken pod is never replaced. Neither knows about replicas.

use super::objects::Pod;
use super::sets::{Role, Set};

/// The next step of a rollout.
pub(super) enum Step<'a> {
    /// Every pod is up to date and ready.
    Done,
    /// No pod may be stopped, for this reason.
    Wait(String),
    /// This outdated pod is not ready, so stopping it takes nothing from the cluster.
    Replace(&'a Pod),
    /// Every pod is ready, and this outdated one is next.
    Restart(Role, &'a Pod),
}

pub(super) fn next_step(sets: &[Set]) -> Step<'_> {
    if let Some(reason) = sets.iter().find_map(Set::why_not_observed) {
        return Step::Wait(reason);
    }
    for set in sets {
        if let Some(pod) = set.broken_pod() {
            return Step::Replace(pod);
        }
    }
    for set in sets {
        if let Some(reason) = set.why_not_whole() {
            return Step::Wait(reason);
        }
    }
    for set in sets {
        if let Some(pod) = set.outdated_pods().next() {
            return Step::Restart(set.role, pod);
        }
    }
    Step::Done
}

impl Set {
    pub(super) fn why_not_observed(&self) -> Option<String> {
        let name = self.object.name();
        (!self.object.is_observed()).then(|| format!("Kubernetes has not yet processed StatefulSet {name}"))
    }

    fn is_outdated(&self, pod: &Pod) -> bool {
        pod.revision() != Some(self.object.status.update_revision.as_str())
    }

    /// Returns the outdated pods, with the highest ordinal first.
    pub(super) fn outdated_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().rev().filter(|pod| self.is_outdated(pod))
    }

    /// Returns an outdated pod that is not ready, unless the new revision may be worse than the old one.
    fn broken_pod(&self) -> Option<&Pod> {
        if self.pods.len() != self.object.spec.replicas || self.pods.iter().any(Pod::is_terminating) {
            return None;
        }
        // A new etcd member that runs without being ready does not count, because it needs the others for that.
        let awaits_others = |pod: &Pod| self.role == Role::Etcd && pod.runs_without_restarts();
        let is_failing = |pod: &Pod| !pod.is_ready() && !awaits_others(pod);
        if self.pods.iter().any(|pod| !self.is_outdated(pod) && is_failing(pod)) {
            return None;
        }
        self.outdated_pods().find(|pod| !pod.is_ready())
    }

    pub(super) fn why_not_whole(&self) -> Option<String> {
        let name = self.object.name();
        let replicas = self.object.spec.replicas;
        for pod in &self.pods {
            if pod.is_terminating() {
                return Some(format!("pod {} is stopping", pod.name()));
            }
            if !pod.is_ready() {
                return Some(format!("pod {} is not ready", pod.name()));
            }
        }
        if self.pods.len() != replicas {
            return Some(format!("StatefulSet {name} has {} pods instead of {replicas}", self.pods.len()));
        }
        if self.object.status.available_replicas < replicas {
            return Some(format!("a pod of StatefulSet {name} has not been ready for its minReadySeconds"));
        }
        None
    }
}
