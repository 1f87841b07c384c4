//! Restarts the outdated pods of a cluster on Kubernetes, one at a time and only while the cluster is whole.
//!
//! `magnetar bookie rollout` calls this module. It keeps no state between two checks, so it can be restarted at any time.
//!
//! A StatefulSet cannot do this by itself. With the policy `Parallel` it stops a pod although another one is down. With
//! `OrderedReady` a new etcd never gets its quorum, and a broken pod is never replaced. Neither knows about replicas.

mod api;
mod plan;

use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_common::clock::SharedClock;

pub use self::plan::Component;
use self::plan::{Group, Step};
use crate::kubernetes::Api;

/// The settings of a rollout.
pub struct Rollout {
    pub api: Api,
    /// The names of the StatefulSets, in the order in which their pods are restarted.
    pub stateful_sets: Vec<(Component, String)>,
    pub interval: Duration,
    /// Whether this process only watches the rollout that another one performs.
    pub only_waits: bool,
    pub clock: SharedClock,
}

impl Rollout {
    /// Checks the pods at each interval, and logs each change of the state. Returns only with `only_waits`, once the
    /// rollout is complete. `bookie_obstacle` returns the reason why no bookie may be stopped, if there is one.
    pub async fn run<F>(&self, bookie_obstacle: impl Fn() -> F)
    where
        F: Future<Output = Result<Option<String>>>,
    {
        let mut last_report = String::new();
        loop {
            let outcome = self.advance(&bookie_obstacle).await;
            let report = match &outcome {
                Ok(Some(progress)) => progress.clone(),
                Ok(None) => "every pod is up to date and ready".to_owned(),
                Err(error) => format!("{error:#}; the rollout waits and retries"),
            };
            if report != last_report {
                if outcome.is_ok() {
                    tracing::info!("{report}");
                } else {
                    tracing::warn!("{report}");
                }
                last_report = report;
            }
            if self.only_waits && matches!(outcome, Ok(None)) {
                return;
            }
            self.clock.sleep(self.interval).await;
        }
    }

    /// Stops at most one pod. Returns what was done or is awaited, or `None` if the rollout is complete.
    async fn advance<F>(&self, bookie_obstacle: &impl Fn() -> F) -> Result<Option<String>>
    where
        F: Future<Output = Result<Option<String>>>,
    {
        let groups = self.read_groups().await?;
        let progress = match plan::next_step(&groups) {
            Step::Done => return Ok(None),
            Step::Wait(reason) => format!("waiting, because {reason}"),
            Step::Replace(pod) | Step::Restart(_, pod) if self.only_waits => {
                format!("waiting, because pod {} is outdated", pod.name())
            }
            Step::Replace(pod) => {
                self.api.delete(pod).await?;
                format!("replacing pod {}, which is outdated and not ready", pod.name())
            }
            Step::Restart(component, pod) => {
                if component == Component::Bookies {
                    let obstacle =
                        bookie_obstacle().await.context("cannot check whether a bookie is safe to stop")?;
                    if let Some(reason) = obstacle {
                        return Ok(Some(format!(
                            "waiting, because it is not safe to stop a bookie: {reason}"
                        )));
                    }
                }
                self.api.evict(pod).await?;
                format!("restarting pod {}", pod.name())
            }
        };
        Ok(Some(progress))
    }

    async fn read_groups(&self) -> Result<Vec<Group>> {
        let mut groups = Vec::new();
        for (component, name) in &self.stateful_sets {
            let set = self.api.stateful_set(name).await?;
            let pods = self.api.pods_of(&set).await?;
            groups.push(Group { component: *component, set, pods });
        }
        Ok(groups)
    }
}
