//! Checks that a caller administers a tenant, and writes the changes of administrators to the audit log.

use magnetar_broker_metadata::access::users::UserError;
use magnetar_broker_metadata::access::{Permission, audit};
use magnetar_broker_metadata::namespace::{SYSTEM_TENANT, StoreError, Target, recording};

use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::host::Host;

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
        self.amqp.layer.check_namespace(&host.namespace).await?;
        Ok(host)
    }

    /// Returns the named virtual host like [`Self::administered`], or else all that the caller administers.
    pub(super) async fn all_administered(&self, name: Option<&str>) -> Result<Vec<Host>, Exception> {
        if let Some(name) = name {
            return Ok(vec![self.administered(name).await?]);
        }
        self.amqp.layer.started().triggered().await;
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
    pub(super) async fn delete_virtual_host(&self, name: &str) -> Answered {
        let service = &self.amqp.service;
        let host = self.administered(name).await?;
        service.access.check_has_no_users(&host.namespace).await?;
        host.check_has_only_queues().await?;
        let target = Target::Namespace(host.access.namespace);
        service.access.check_may_delete(&self.caller, &target).await?;
        match service.deletions.delete(&target, true).await {
            Ok(()) => Ok(Answer::Done { is_created: false }),
            Err(error) if error.is_not_found() => Err(missing("vhost", name)),
            Err(error) => Err(Code::InternalError.because(error)),
        }
    }
}
