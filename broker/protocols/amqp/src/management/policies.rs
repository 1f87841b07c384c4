//! Shows and changes the policies and the limits of virtual hosts.

use magnetar_broker_queue::topology::{
    ApplyTo, Arguments, HostLimits, Policy, PolicyKind, PolicyRecord, Tool,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::administration::{deleted, missing};
use super::listing::Listing;
use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::host::Host;

/// A policy in a request or in a file of definitions.
#[derive(Deserialize)]
pub(super) struct DescribedPolicy {
    pattern: String,
    #[serde(default, rename = "apply-to")]
    apply_to: Option<ApplyTo>,
    /// RabbitMQ's command-line tool may send a string.
    #[serde(default)]
    priority: Value,
    definition: Arguments,
    #[serde(default)]
    created_by: Option<Tool>,
}

fn whole_number(value: &Value, what: &str) -> Result<i64, Exception> {
    let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    number.ok_or_else(|| Code::PreconditionFailed.because(format_args!("{what} must be a whole number")))
}

/// Parses the value of a limit. A negative number means that there is none.
pub(super) fn limit_of(value: &Value) -> Result<Option<u64>, Exception> {
    Ok(u64::try_from(whole_number(value, "the value of a limit")?).ok())
}

impl DescribedPolicy {
    pub(super) fn checked(self, kind: PolicyKind, name: &str) -> Result<PolicyRecord, Exception> {
        let record = PolicyRecord {
            name: name.into(),
            pattern: self.pattern,
            apply_to: self.apply_to.unwrap_or_default(),
            priority: if self.priority.is_null() { 0 } else { whole_number(&self.priority, "the priority")? },
            definition: self.definition,
            created_by: self.created_by,
        };
        let checked = Policy::new(kind, record.clone());
        checked
            .map_err(|reason| Code::PreconditionFailed.because(format_args!("policy '{name}': {reason}")))?;
        Ok(record)
    }
}

pub(super) fn policy_views(host: &Host, kind: PolicyKind) -> Vec<Value> {
    let mut views = Vec::new();
    for policy in
        host.amqp.layer.topology().read(&host.namespace, |found| found.policies.of_kind(kind).to_vec())
    {
        let mut view = json!(policy.record);
        view["vhost"] = host.name().into();
        views.push(view);
    }
    views
}

/// Lists the operator policies and the limits as parameters, which is how a file of definitions has them.
pub(super) async fn push_parameters(listing: &mut Listing, host: &Host) -> Result<(), Exception> {
    for policy in policy_views(host, PolicyKind::Operator) {
        let value = json!({
            "pattern": policy["pattern"], "apply-to": policy["apply-to"], "priority": policy["priority"], "definition": policy["definition"],
        });
        listing.push(&json!({ "component": "operator_policy", "vhost": host.name(), "name": policy["name"], "value": value })).await?;
    }
    let limits = host.limits()?;
    if limits != HostLimits::default() {
        listing.push(&json!({ "component": "vhost-limits", "vhost": host.name(), "name": "limits", "value": limits })).await?;
    }
    Ok(())
}

impl Call {
    pub(super) async fn list_policies(&self, kind: PolicyKind, host: Option<&str>) -> Answered {
        let hosts = self.members(host).await?;
        let mut listing = self.listing(&hosts, "[");
        for host in &hosts {
            for view in policy_views(host, kind) {
                listing.push(&view).await?;
            }
        }
        listing.write("]");
        Ok(Answer::Listed(listing))
    }

    pub(super) async fn show_policy(&self, kind: PolicyKind, host: &str, name: &str) -> Answered {
        let views = policy_views(&self.listable_host(host).await?, kind);
        views
            .into_iter()
            .find(|view| view["name"] == name)
            .map(Answer::Json)
            .ok_or_else(|| missing("policy", name))
    }

    pub(super) async fn put_policy(&self, kind: PolicyKind, host: &str, name: &str) -> Answered {
        let host = self.administered(host).await?;
        let record = self.json::<DescribedPolicy>()?.checked(kind, name)?;
        Ok(Answer::Done { is_created: !host.set_policy(kind, name, Some(record)).await? })
    }

    pub(super) async fn delete_policy(&self, kind: PolicyKind, host: &str, name: &str) -> Answered {
        deleted(self.administered(host).await?.set_policy(kind, name, None).await?, "policy", name)
    }

    pub(super) async fn list_limits(&self, host: Option<&str>) -> Answered {
        let mut views = Vec::new();
        for host in self.members(host).await? {
            let limits = host.limits()?;
            if limits != HostLimits::default() {
                views.push(json!({ "vhost": host.name(), "value": limits }));
            }
        }
        Ok(Answer::Json(views.into()))
    }

    pub(super) async fn put_limit(&self, host: &str, name: &str) -> Answered {
        let host = self.administered(host).await?;
        host.set_limit(name, limit_of(&self.json::<Value>()?["value"])?).await?;
        Ok(Answer::Done { is_created: false })
    }

    pub(super) async fn delete_limit(&self, host: &str, name: &str) -> Answered {
        self.administered(host).await?.set_limit(name, None).await?;
        Ok(Answer::Done { is_created: false })
    }
}
