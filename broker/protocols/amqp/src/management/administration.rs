//! Routes the requests that need an administrator of the tenant, and writes their changes to the audit log.

use magnetar_broker_metadata::access::users::UserError;
use magnetar_broker_metadata::access::{Permission, audit};
use magnetar_broker_metadata::namespace::{SYSTEM_TENANT, StoreError, Target, recording};

use super::users::DescribedUser;
use super::{Answer, Answered, Call, unknown_route};
use crate::exception::{Code, Exception};
use crate::host::Host;
use crate::topology::PolicyKind;

impl From<UserError> for Exception {
    fn from(error: UserError) -> Self {
        match error {
            UserError::Forbidden(reason) => Code::AccessRefused.because(reason),
            UserError::Store(error) => error.into(),
        }
    }
}

/// Returns the answer to a deletion.
pub(super) fn deleted(existed: bool, what: &str, name: &str) -> Answered {
    if existed { Ok(Answer::Done { is_created: false }) } else { Err(missing(what, name)) }
}

pub(super) fn missing(what: &str, name: &str) -> Exception {
    Code::NotFound.because(format_args!("no {what} '{name}'"))
}

impl Call {
    pub(super) async fn administer(&self, method: &str, path: &[&str]) -> Answered {
        if method == "GET" {
            return self.read_settings(path).await;
        }
        self.audited(&format!("{method} {}", path.join(" ")), self.change_settings(method, path)).await
    }

    pub(super) async fn audited<T>(
        &self,
        call: &str,
        change: impl Future<Output = Result<T, Exception>>,
    ) -> Result<T, Exception> {
        let (outcome, written) = recording(change).await;
        let word = outcome.as_ref().map_or_else(|error| format!("{:?}", error.code), |_| "done".into());
        audit::log(&self.caller, &self.peer, &format!("AMQP {call}"), &word, &written);
        outcome
    }

    async fn read_settings(&self, path: &[&str]) -> Answered {
        match *path {
            ["users"] => self.list_users().await,
            ["users", user] => self.show_user(user).await,
            ["users", user, "permissions"] => self.list_permissions(None, Some(user)).await,
            ["permissions"] => self.list_permissions(None, None).await,
            ["vhosts", host, "permissions"] => self.list_permissions(Some(host), None).await,
            ["topic-permissions"] => self.list_topic_permissions(None, None).await,
            ["users", user, "topic-permissions"] => self.list_topic_permissions(None, Some(user)).await,
            ["vhosts", host, "topic-permissions"] => self.list_topic_permissions(Some(host), None).await,
            ["permissions", host, user] => self.show_permission(host, user).await,
            [kind @ ("policies" | "operator-policies"), host, name] => {
                self.show_policy(kind_of(kind), host, name).await
            }
            [kind @ ("policies" | "operator-policies"), ref host @ ..] => {
                self.list_policies(kind_of(kind), host.first().copied()).await
            }
            ["vhost-limits", ref host @ ..] => self.list_limits(host.first().copied()).await,
            ["connections"] => self.list_connections(None).await,
            ["vhosts", host, "connections"] => self.list_connections(Some(host)).await,
            ["connections", name] => self.show_connection(name).await,
            _ => Err(unknown_route()),
        }
    }

    async fn change_settings(&self, method: &str, path: &[&str]) -> Answered {
        match (method, path) {
            ("DELETE", ["vhosts", host]) => self.delete_virtual_host(host).await,
            ("PUT", ["users", name]) => {
                self.check_administrator().await?;
                let user = self.json::<DescribedUser>()?.clearing_password_on_empty_hash();
                Ok(Answer::Done { is_created: self.put_user(name, &user).await? })
            }
            ("DELETE", ["users", name]) => {
                self.check_administrator().await?;
                self.amqp.service.deletions.delete_user(&self.caller, name).await?;
                Ok(Answer::Done { is_created: false })
            }
            ("PUT", ["permissions", host, user]) => {
                let host = self.administered(host).await?;
                Ok(Answer::Done { is_created: self.put_permission(&host, user, &self.json()?).await? })
            }
            ("DELETE", ["permissions", host, user]) => self.delete_permission(host, user).await,
            ("PUT", [kind @ ("policies" | "operator-policies"), host, name]) => {
                self.put_policy(kind_of(kind), host, name).await
            }
            ("DELETE", [kind @ ("policies" | "operator-policies"), host, name]) => deleted(
                self.administered(host).await?.set_policy(kind_of(kind), name, None).await?,
                "policy",
                name,
            ),
            ("PUT", ["vhost-limits", host, name]) => self.put_limit(host, name).await,
            ("DELETE", ["vhost-limits", host, name]) => {
                self.administered(host).await?.set_limit(name, None).await?;
                Ok(Answer::Done { is_created: false })
            }
            ("DELETE", ["connections", name]) => self.close_connection(name).await,
            _ => Err(unknown_route()),
        }
    }

    /// Checks that the caller administers the tenant in which it would create users.
    pub(super) async fn check_administrator(&self) -> Result<(), Exception> {
        Ok(self
            .amqp
            .service
            .access
            .check(&self.caller, &Permission::Administer(self.home.tenant().into()))
            .await?)
    }

    pub(super) async fn administers(&self, tenant: &str) -> Result<bool, StoreError> {
        self.amqp.service.access.administered_by(&self.caller).includes(Some(tenant)).await
    }

    pub(super) async fn administered(&self, name: &str) -> Result<Host, Exception> {
        let host = self.named_host(name)?;
        host.check(Permission::Administer(host.namespace.tenant().into())).await?;
        self.amqp.check_virtual_host(&host.namespace).await?;
        Ok(host)
    }

    /// Returns the named virtual host like [`Self::administered`], or else all that the caller administers.
    pub(super) async fn all_administered(&self, name: Option<&str>) -> Result<Vec<Host>, Exception> {
        if let Some(name) = name {
            return Ok(vec![self.administered(name).await?]);
        }
        self.amqp.state.layer.started.triggered().await;
        let mut administered = self.amqp.service.access.administered_by(&self.caller);
        let mut hosts = Vec::new();
        for namespace in self.amqp.service.store.all_namespaces().await? {
            if namespace.tenant() != SYSTEM_TENANT && administered.includes(Some(namespace.tenant())).await? {
                hosts.push(self.host_of(namespace));
            }
        }
        Ok(hosts)
    }

    /// Deletes a namespace with its queues and exchanges.
    async fn delete_virtual_host(&self, name: &str) -> Answered {
        let service = &self.amqp.service;
        let host = self.administered(name).await?;
        service.access.check_has_no_users(&host.namespace).await?;
        host.check_has_only_queues().await?;
        match service.deletions.delete(&Target::Namespace(host.namespace), true).await {
            Ok(()) => Ok(Answer::Done { is_created: false }),
            Err(error) if error.is_not_found() => Err(missing("vhost", name)),
            Err(error) => Err(Code::InternalError.because(error)),
        }
    }
}

fn kind_of(collection: &str) -> PolicyKind {
    if collection == "policies" { PolicyKind::Regular } else { PolicyKind::Operator }
}
