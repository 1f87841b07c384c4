//! Makes the controller an owner of a StatefulSet's `spec.replicas`.
//!
//! Release 0.3.0 sets that field in its manifests. Kubernetes resets a field that its only owner no longer sets, so an
//! upgrade would otherwise stop all pods but one.

use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use ureq::http::StatusCode;

use super::api::{Api, has_status};

/// The annotation from which `kubectl apply` and Argo CD learn which fields a new manifest has dropped.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum number of attempts while others change the StatefulSet.
const ATTEMPTS_MAX: usize = 10;

/// A StatefulSet to take over, which is written as `NAME` or `NAME=REPLICAS_MAX`.
#[derive(Clone, Debug)]
pub struct TakeOver {
    name: String,
    /// The number of pods that a rollback is about to set.
    replicas_max: Option<usize>,
}

impl FromStr for TakeOver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((name, count)) = text.split_once('=') else {
            return Ok(TakeOver { name: text.to_owned(), replicas_max: None });
        };
        let count = count.parse::<usize>().map_err(|_| "use NAME, or NAME=NUMBER".to_owned())?;
        Ok(TakeOver { name: name.to_owned(), replicas_max: Some(count) })
    }
}

impl TakeOver {
    /// Changes no StatefulSet's size. Succeeds if the StatefulSet does not exist, and is safe to repeat.
    pub async fn run(&self, api: &Api) -> Result<()> {
        let mut attempts = 1;
        loop {
            match self.attempt(api).await {
                Err(error) if has_status(&error, StatusCode::NOT_FOUND) => return Ok(()),
                Err(error) if has_status(&error, StatusCode::CONFLICT) && attempts < ATTEMPTS_MAX => {
                    attempts += 1
                }
                outcome => return outcome,
            }
        }
    }

    async fn attempt(&self, api: &Api) -> Result<()> {
        let name = &self.name;
        let set = api.stateful_set(name).await?;
        let replicas = set.spec.replicas;
        if let Some(max) = self.replicas_max {
            ensure!(
                replicas <= max,
                "StatefulSet {name} has {replicas} pods, and this rollback would leave {max}; use helm upgrade"
            );
        }
        api.own_replicas(&set).await?;

        let set = api.stateful_set(name).await?;
        let Some(text) = set.annotation(LAST_APPLIED) else { return Ok(()) };
        let mut applied = serde_json::from_str::<Value>(text)
            .with_context(|| format!("the annotation {LAST_APPLIED} of StatefulSet {name} is invalid"))?;
        let spec = applied.get_mut("spec").and_then(Value::as_object_mut);
        if spec.and_then(|spec| spec.remove("replicas")).is_some() {
            api.annotate(&set, LAST_APPLIED, &applied.to_string()).await?;
        }
        Ok(())
    }
}
