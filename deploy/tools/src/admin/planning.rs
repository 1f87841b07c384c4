//! Asks a broker for the plan of a request.

use anyhow::{Result, bail};
use serde_json::Value;

use super::call::{Call, Rest};
use crate::plan::{Approval, Plan};

/// The parts of a field's name that mark its value as a secret.
const SECRETS: [&str; 5] = ["password", "secret", "token", "credential", "authenticationparameters"];

/// A broker's answer to a request for a plan.
pub enum Planned {
    Plan(Plan),
    /// The broker is Apache Pulsar or an earlier release.
    Unsupported,
    /// The broker would probably refuse the change.
    Refused(anyhow::Error),
    /// The broker could not find out what the change does.
    Unknown(anyhow::Error),
}

impl Call {
    /// Returns the plan to review. A change that has no plan stays possible with consent, because it may be the one that repairs the cluster.
    pub fn plan(&self, rest: &Rest, approval: Approval) -> Result<Plan> {
        let unplanned = |error: anyhow::Error| Plan {
            warnings: vec![format!("The change could not be planned: {error}.")],
            needs_consent: true,
            ..Plan::default()
        };
        let mut plan = match rest.plan(self)? {
            Planned::Plan(plan) => plan,
            Planned::Unsupported if approval.dry_run => {
                bail!(
                    "the broker cannot plan a change, because it is an earlier release or not Magnetar; nothing was changed"
                )
            }
            Planned::Refused(error) | Planned::Unknown(error) if approval.dry_run => return Err(error),
            Planned::Unsupported => Plan::default(),
            // The change itself reports its refusal.
            Planned::Refused(_) if !approval.asks() => Plan::default(),
            Planned::Refused(error) | Planned::Unknown(error) => unplanned(error),
        };
        if approval.dry_run && plan.effects.is_empty() {
            let body = self.body.as_ref().map(without_secrets);
            plan.effects.push(format!(
                "The request is {}",
                Call { method: self.method, path: self.path.clone(), body }
            ));
        }
        Ok(plan)
    }
}

fn without_secrets(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_secrets).collect(),
        Value::Object(fields) => {
            let mut shown = fields.clone();
            for (name, field) in &mut shown {
                let is_secret = SECRETS.iter().any(|part| name.to_lowercase().contains(part));
                *field = if is_secret && !field.is_null() { "…".into() } else { without_secrets(field) };
            }
            shown.into()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_printed_request_has_no_secret() {
        let body = json!({"name": "a", "password": "x", "keys": [{"secretKey": "y"}], "authenticationParameters": "token:z"});
        let shown = json!({"name": "a", "password": "…", "keys": [{"secretKey": "…"}], "authenticationParameters": "…"});
        assert_eq!(without_secrets(&body), shown);
    }
}
