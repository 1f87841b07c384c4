//! Imports the users, permissions, policies and limits from a file of definitions.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use magnetar_broker_metadata::access::users::check_not_reserved;
use magnetar_broker_queue::topology::{PolicyKind, PolicyRecord, has_effect};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Call;
use super::policies::{DescribedPolicy, limit_of};
use super::users::{DescribedPermission, DescribedUser};
use crate::exception::{Code, Exception};

/// The user with a well-known password that every RabbitMQ has. RabbitMQ accepts it only on loopback, and Magnetar has
/// no such restriction.
const GUEST: &str = "guest";

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listed {
    users: Vec<DescribedUser>,
    permissions: Vec<DescribedPermission>,
    topic_permissions: Vec<Value>,
    policies: Vec<Value>,
    parameters: Vec<Value>,
}

/// The numbers of the entries that are left out.
#[derive(Default, Serialize)]
pub(super) struct Skipped {
    users: usize,
    permissions: usize,
    policies: usize,
    parameters: usize,
}

/// A checked policy, after the name of its virtual host.
type PlannedPolicy = (String, PolicyKind, PolicyRecord);

/// The checked entries. Each but a user has the name of its virtual host first.
#[derive(Default)]
pub(super) struct Plan {
    users: Vec<DescribedUser>,
    permissions: Vec<(String, DescribedPermission)>,
    policies: Vec<PlannedPolicy>,
    limits: Vec<(String, String, Option<u64>)>,
    skipped: Skipped,
}

impl Plan {
    /// Returns the limit on the queues of a virtual host, if the file sets or removes it.
    pub(super) fn queues_max(&self, host: &str) -> Option<Option<u64>> {
        let found = self.limits.iter().rfind(|(limited, name, _)| limited == host && name == "max-queues");
        found.map(|(.., max)| *max)
    }

    pub(super) fn policy_names(&self, host: &str, kind: PolicyKind) -> BTreeSet<&str> {
        let own = self.policies.iter().filter(|(of_host, of_kind, _)| of_host == host && *of_kind == kind);
        own.map(|(.., record)| record.name.as_str()).collect()
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = String> {
        let of_permissions = self.permissions.iter().map(|(host, _)| host);
        let of_policies = self.policies.iter().map(|(host, ..)| host);
        of_permissions.chain(of_policies).chain(self.limits.iter().map(|(host, ..)| host)).cloned()
    }
}

fn invalid(reason: impl std::fmt::Display) -> Exception {
    Code::PreconditionFailed.because(reason)
}

fn changes_behaviour(policy: &Value) -> bool {
    policy["definition"].as_object().is_some_and(|definition| definition.keys().any(|key| has_effect(key)))
}

impl Call {
    /// Checks the entries. Those that the caller cannot store are skipped, unless that would lose or keep
    /// messages against the file's intention.
    pub(super) async fn plan_settings(&self, only_host: Option<&str>) -> Result<Plan, Exception> {
        let listed: Listed = self.json()?;
        let host_name = |named: Option<&str>| only_host.or(named).unwrap_or("/").to_owned();
        let mut plan = Plan::default();
        let takes_users =
            only_host.is_none() && !self.flag("skip-users") && self.administers(self.home.tenant()).await?;
        if takes_users && !listed.topic_permissions.is_empty() {
            return Err(invalid(
                "Magnetar has no topic_permissions, so the users could do more than before; remove them, or add ?skip-users=true",
            ));
        }
        for user in listed.users {
            if takes_users && user.name != GUEST && !self.is_superuser_name(&user.name).await? {
                user.check(&user.name)?;
                if user.has_limits() {
                    return Err(invalid(format_args!(
                        "user '{}' has limits, which Magnetar does not enforce; remove them, or add ?skip-users=true",
                        user.name
                    )));
                }
                if self.role_of(&user.name).await?.is_none() {
                    self.check_name_is_free(&user.name).await?;
                }
                plan.users.push(user);
            } else {
                plan.skipped.users += 1;
            }
        }
        let imported = HashSet::<String>::from_iter(plan.users.iter().map(|user| user.name.clone()));
        for permission in listed.permissions {
            let is_imported = imported.contains(&permission.user);
            if is_imported || (takes_users && self.role_of(&permission.user).await?.is_some()) {
                permission
                    .grant_to(&permission.user)
                    .check()
                    .map_err(|reason| invalid(format_args!("user '{}': {reason}", permission.user)))?;
                plan.permissions.push((host_name(permission.vhost.as_deref()), permission));
            } else {
                plan.skipped.permissions += 1;
            }
        }
        // A policy that only tunes RabbitMQ still shields its queues from the policies with a lower priority.
        let needs_policies = listed.policies.iter().any(changes_behaviour);
        let needs_operator_policies =
            listed.parameters.iter().any(|parameter| changes_behaviour(&parameter["value"]));
        for policy in &listed.policies {
            let host = host_name(policy["vhost"].as_str());
            let planned = self.plan_policy(PolicyKind::Regular, &policy["name"], policy);
            match self.unless_optional(planned, needs_policies, &host).await? {
                Some(record) => plan.policies.push((host, PolicyKind::Regular, record)),
                None => plan.skipped.policies += 1,
            }
        }
        for parameter in &listed.parameters {
            let host = host_name(parameter["vhost"].as_str());
            if parameter["component"] == "operator_policy" {
                let planned = self.plan_policy(PolicyKind::Operator, &parameter["name"], &parameter["value"]);
                match self.unless_optional(planned, needs_operator_policies, &host).await? {
                    Some(record) => plan.policies.push((host, PolicyKind::Operator, record)),
                    None => plan.skipped.parameters += 1,
                }
            } else if parameter["component"] == "vhost-limits"
                && self.administers(self.named_host(&host)?.namespace.tenant()).await?
            {
                for (name, value) in parameter["value"].as_object().into_iter().flatten() {
                    if !["max-connections", "max-queues"].contains(&name.as_str()) {
                        return Err(invalid(format_args!("vhost '{host}' has the unknown limit '{name}'")));
                    }
                    plan.limits.push((host.clone(), name.clone(), limit_of(value)?));
                }
            } else {
                plan.skipped.parameters += 1;
            }
        }
        Ok(plan)
    }

    /// Returns whether a stored user of this name is a superuser, whose password an import must not replace.
    async fn is_superuser_name(&self, name: &str) -> Result<bool, Exception> {
        let Some(role) = self.role_of(name).await? else { return Ok(false) };
        Ok(self.amqp.service.config.auth.as_ref().is_some_and(|auth| auth.roles.superusers.contains(&role)))
    }

    /// Returns the planned policy. One that is not needed is left out if it cannot be stored.
    async fn unless_optional(
        &self,
        planned: Result<Option<PolicyRecord>, Exception>,
        is_needed: bool,
        host: &str,
    ) -> Result<Option<PolicyRecord>, Exception> {
        if is_needed {
            return planned;
        }
        let may_store = self.administers(self.named_host(host)?.namespace.tenant()).await?;
        Ok(if may_store { planned.unwrap_or(None) } else { None })
    }

    /// Returns `None` if the request skips policies.
    fn plan_policy(
        &self,
        kind: PolicyKind,
        name: &Value,
        policy: &Value,
    ) -> Result<Option<PolicyRecord>, Exception> {
        if self.flag("skip-policies") {
            return Ok(None);
        }
        let described = DescribedPolicy::deserialize(policy)
            .map_err(|error| invalid(format_args!("policy {name}: {error}")));
        let checked =
            described.and_then(|described| described.checked(kind, name.as_str().unwrap_or_default()));
        checked.map(|record| Some(PolicyRecord { created_by: None, ..record })).map_err(|error| {
            invalid(format_args!("{}. Change the policy, or add ?skip-policies=true", error.reason))
        })
    }

    /// Takes the policies of the virtual hosts that have queues out of the plan. They act on stored messages at once, so
    /// they must wait until the targets of their dead letters exist.
    pub(super) async fn take_late_policies(&self, plan: &mut Plan) -> Result<Vec<PlannedPolicy>, Exception> {
        let mut late = Vec::new();
        for (host, kind, record) in std::mem::take(&mut plan.policies) {
            let namespace = self.named_host(&host)?.access.namespace;
            let has_queues = self.amqp.layer.topology().read(&namespace, |known| !known.queues.is_empty());
            if has_queues {
                late.push((host, kind, record));
            } else {
                plan.policies.push((host, kind, record));
            }
        }
        Ok(late)
    }

    /// Stores policies in the order of their precedence, so that none applies for a moment in the place of another.
    pub(super) async fn apply_policies(&self, mut policies: Vec<PlannedPolicy>) -> Result<(), Exception> {
        policies.sort_by_cached_key(|(_, kind, record)| {
            (matches!(kind, PolicyKind::Operator), Reverse(record.priority), record.name.clone())
        });
        for (host, kind, record) in policies {
            let name = record.name.clone();
            let set = async {
                let administered = self.administered(&host).await?;
                administered.set_policy(kind, &name, Some(record)).await.map_err(Exception::from)
            };
            self.audited(&format!("import policy {host} {name}"), set).await?;
        }
        Ok(())
    }

    pub(super) async fn apply_settings(&self, plan: Plan) -> Result<Skipped, Exception> {
        self.apply_policies(plan.policies).await?;
        for (host, name, max) in plan.limits {
            let set = async {
                self.administered(&host).await?.set_limit(&name, max).await.map_err(Exception::from)
            };
            self.audited(&format!("import limit {host} {name}"), set).await?;
        }
        for user in plan.users {
            self.audited(&format!("import user {}", user.name), self.put_user(&user.name, &user)).await?;
        }
        for (host, permission) in plan.permissions {
            let put = async {
                self.put_permission(&self.administered(&host).await?, &permission.user, &permission).await
            };
            self.audited(&format!("import permissions {host} {}", permission.user), put).await?;
        }
        Ok(plan.skipped)
    }

    /// Fails if the caller's tenant cannot give this name to a new user.
    async fn check_name_is_free(&self, name: &str) -> Result<(), Exception> {
        check_not_reserved(name, self.home.tenant())
            .map_err(|reason| invalid(format_args!("user '{name}': {reason}")))?;
        if self.amqp.service.access.has_user(name).await? {
            return Err(invalid(format_args!(
                "another tenant has a user '{name}'; rename it, or add ?skip-users=true"
            )));
        }
        Ok(())
    }
}
