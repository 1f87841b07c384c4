//! Chooses the next step of a rollout from the state of the pods, without any IO.

use super::api::{Pod, StatefulSet};

/// The role of the pods of a StatefulSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    Etcd,
    Bookies,
    Brokers,
}

/// A StatefulSet with its pods.
pub(super) struct Group {
    pub(super) component: Component,
    pub(super) set: StatefulSet,
    pub(super) pods: Vec<Pod>,
}

/// The next step of a rollout.
pub(super) enum Step<'a> {
    /// Every pod is up to date and ready.
    Done,
    /// No pod may be stopped, for this reason.
    Wait(String),
    /// This outdated pod is not ready, so stopping it takes nothing from the cluster.
    Replace(&'a Pod),
    /// Every pod is ready, and this outdated one is next.
    Restart(Component, &'a Pod),
}

pub(super) fn next_step(groups: &[Group]) -> Step<'_> {
    for group in groups {
        if !group.set.is_observed() {
            return Step::Wait(format!("Kubernetes has not yet processed StatefulSet {}", group.set.name()));
        }
    }
    for group in groups {
        if let Some(pod) = group.broken_pod() {
            return Step::Replace(pod);
        }
    }
    for group in groups {
        if let Some(reason) = group.why_not_whole() {
            return Step::Wait(reason);
        }
    }
    for group in groups {
        if let Some(pod) = group.outdated_pods().next() {
            return Step::Restart(group.component, pod);
        }
    }
    Step::Done
}

impl Group {
    fn is_outdated(&self, pod: &Pod) -> bool {
        pod.revision() != Some(self.set.status.update_revision.as_str())
    }

    /// Returns the outdated pods, with the highest ordinal first.
    fn outdated_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().rev().filter(|pod| self.is_outdated(pod))
    }

    /// Returns an outdated pod that is not ready, unless the new revision may be worse than the old one.
    fn broken_pod(&self) -> Option<&Pod> {
        if self.pods.len() != self.set.spec.replicas || self.pods.iter().any(Pod::is_terminating) {
            return None;
        }
        // A new etcd member that runs without being ready does not count, because it needs the others for that.
        let awaits_others = |pod: &Pod| self.component == Component::Etcd && pod.runs_without_restarts();
        let is_failing = |pod: &Pod| !pod.is_ready() && !awaits_others(pod);
        if self.pods.iter().any(|pod| !self.is_outdated(pod) && is_failing(pod)) {
            return None;
        }
        self.outdated_pods().find(|pod| !pod.is_ready())
    }

    fn why_not_whole(&self) -> Option<String> {
        let name = self.set.name();
        let replicas = self.set.spec.replicas;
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
        if self.set.status.available_replicas < replicas {
            return Some(format!("a pod of StatefulSet {name} has not been ready for its minReadySeconds"));
        }
        None
    }
}
