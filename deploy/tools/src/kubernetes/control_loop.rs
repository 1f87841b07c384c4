//! Repeats the controller's work at an interval: a step of the rollout, the growth of volumes, and a round of sizing.
//!
//! The loop remembers only what it has logged, so it can be restarted at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use magnetar_common::clock::SharedClock;
use magnetar_controller::{Controller, Group, State, safe_to_stop};
use magnetar_ledger::Client;
use tokio::sync::watch;
use ureq::http::StatusCode;

use super::api::{Api, has_status};
use super::backend::{self, Kubernetes};
use super::rollout::{self, Step};
use super::sets::{self, Role, Set};
use super::volumes;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const UP_TO_DATE: &str = "every pod is up to date and ready";

/// The client for the cluster, or the reason why there is none.
type Cluster = Result<Client, String>;

/// The settings of the controller on Kubernetes.
pub struct ControlLoop {
    pub api: Api,
    /// The label selector of the StatefulSets.
    pub selector: String,
    pub interval: Duration,
    pub clock: SharedClock,
}

/// The result of a step of the rollout: a change, or the reason to wait.
struct Progress {
    description: String,
    /// Whether the next pod is a bookie that is not safe to stop.
    is_blocked: bool,
}

impl ControlLoop {
    /// Runs until it is cancelled. `connect` is called until it succeeds. The loop does not wait for that, because broken
    /// pods must be replaced and minimums reached while etcd is down.
    pub async fn run<F: Future<Output = Result<Client>>>(&self, connect: impl Fn() -> F) {
        let (sender, receiver) = watch::channel(Err("the connection is still being made".to_owned()));
        tokio::join!(self.connect(connect, &sender), self.repeat(receiver));
    }

    /// Changes nothing, and returns once another process has completed the rollout and brought each group within its limits.
    pub async fn wait(&self) {
        let mut logged = String::new();
        loop {
            let read = sets::read(&self.api, &self.selector).await;
            let Some(reason) = read.and_then(|sets| why_unfinished(&sets)).transpose() else { break };
            log_change(&mut logged, reason.map(|reason| format!("waiting, because {reason}")));
            self.clock.sleep(self.interval).await;
        }
        tracing::info!("{UP_TO_DATE}, and every pool is within its limits");
    }

    async fn connect<F>(&self, connect: impl Fn() -> F, cluster: &watch::Sender<Cluster>)
    where
        F: Future<Output = Result<Client>>,
    {
        let mut logged = String::new();
        loop {
            let attempt = tokio::select! {
                attempt = connect() => attempt,
                () = self.clock.sleep(CONNECT_TIMEOUT) => Err(anyhow!("the metadata store does not respond")),
            };
            match attempt {
                Ok(client) => {
                    tracing::info!("connected to the cluster");
                    cluster.send_modify(|cluster| *cluster = Ok(client));
                    return;
                }
                Err(error) => {
                    cluster.send_modify(|cluster| *cluster = Err(format!("{error:#}")));
                    log_change(&mut logged, Err(error.context("could not connect to the cluster")));
                }
            }
            self.clock.sleep(self.interval).await;
        }
    }

    async fn repeat(&self, connection: watch::Receiver<Cluster>) {
        let mut controller = Controller::new(self.clock.clone());
        let mut logged = String::new();
        let mut logged_failures = BTreeSet::new();
        loop {
            let cluster = connection.borrow().clone();
            let progress = match sets::read(&self.api, &self.selector).await {
                Ok(sets) => {
                    let progress = self.advance_rollout(&sets, &cluster).await;
                    let mut failures = volumes::grow_to_declared_sizes(&self.api, &sets).await;
                    failures.extend(self.take_over(&sets).await.err().map(|error| format!("{error:#}")));
                    for failure in failures.difference(&logged_failures) {
                        tracing::warn!("{failure}; the controller keeps trying");
                    }
                    logged_failures = failures;
                    progress
                }
                Err(error) => Err(error),
            };
            let is_rollout_blocked = progress.as_ref().is_ok_and(|progress| progress.is_blocked);
            let report = progress.map(|progress| format!("rollout: {}", progress.description));
            log_change(&mut logged, report.context("rollout"));
            let mut backend = Kubernetes::new(&self.api, &self.selector, is_rollout_blocked);
            controller.round(&mut backend, cluster.as_ref().map_err(String::clone)).await;
            self.clock.sleep(self.interval).await;
        }
    }

    /// Becomes an owner of each size that it manages, so that the size survives a manifest that drops the field.
    async fn take_over(&self, sets: &[Set]) -> Result<()> {
        for set in sets {
            if set.is_sized() && !set.object.is_taken_over() {
                match self.api.own_replicas(&set.object).await {
                    // The status of a new StatefulSet changes often, and the next round tries again.
                    Err(error) if has_status(&error, StatusCode::CONFLICT) => {}
                    outcome => outcome?,
                }
            }
        }
        Ok(())
    }

    /// Stops at most one pod.
    async fn advance_rollout(&self, sets: &[Set], cluster: &Cluster) -> Result<Progress> {
        let description = match rollout::next_step(sets) {
            Step::Done => UP_TO_DATE.to_owned(),
            Step::Wait(reason) => format!("waiting, because {reason}"),
            Step::Replace(pod) => {
                self.api.delete(pod).await?;
                format!("replacing pod {}, which is outdated and not ready", pod.name())
            }
            Step::Restart(role, pod) => {
                if role == Role::Bookie {
                    let checked = bookie_obstacle(cluster).await;
                    if let Some(reason) = checked.context("cannot check whether a bookie is safe to stop")? {
                        let description =
                            format!("waiting, because it is not safe to stop a bookie: {reason}");
                        return Ok(Progress { description, is_blocked: true });
                    }
                }
                self.api.evict(pod).await?;
                format!("restarting pod {}", pod.name())
            }
        };
        Ok(Progress { description, is_blocked: false })
    }
}

async fn bookie_obstacle(cluster: &Cluster) -> Result<Option<String>> {
    let client = cluster.as_ref().map_err(|reason| anyhow!("{reason}"))?;
    Ok(safe_to_stop::obstacle(client).await?)
}

fn why_unfinished(sets: &[Set]) -> Result<Option<String>> {
    let reason = match rollout::next_step(sets) {
        Step::Wait(reason) => Some(reason),
        Step::Replace(pod) | Step::Restart(_, pod) => Some(format!("pod {} is outdated", pod.name())),
        Step::Done => {
            let fleet = backend::fleet(sets)?;
            fleet.groups.iter().find_map(why_unsettled).or(fleet.disruption)
        }
    };
    Ok(reason)
}

fn why_unsettled(group: &Group) -> Option<String> {
    // A stopped bookie does not count, because the controller keeps the volumes of one that the cluster has never known.
    if let Some(server) = group.servers.iter().find(|server| server.state == State::Stopping) {
        return Some(format!("the removal of {} is not complete", server.name));
    }
    let count = group.running().count();
    let limits = group.limits.min..=group.limits.max;
    let layer = group.layer_name();
    (!limits.contains(&count)).then(|| {
        format!(
            "the pool {} has {count} {layer}, and must have {} to {}",
            group.pool,
            limits.start(),
            limits.end()
        )
    })
}

/// Logs a state or a failure, unless it is the one that was logged last.
fn log_change(logged: &mut String, outcome: Result<String>) {
    let is_failure = outcome.is_err();
    let line = outcome.unwrap_or_else(|error| format!("{error:#}; retrying"));
    if line == *logged {
        return;
    }
    if is_failure {
        tracing::warn!("{line}");
    } else {
        tracing::info!("{line}");
    }
    *logged = line;
}
