//! Authenticates callers and checks whether they have a [`Permission`]. Access is denied by default.
//!
//! Protocol handlers use this module through a session, which also repeats the checks while a connection is
//! open. This module must never depend on protocol commands or HTTP paths.

pub mod audit;
mod permission;

use magnetar_common::identity::{Authenticator, Credentials, Identity, Rejected, Roles, check_role};
use magnetar_common::net::Link;

pub use self::permission::{Permission, REPLICATION, Scope, Subscriptions};
use crate::namespace::{PolicyCache, StoreError};

/// An authenticated client. Its role is empty if authentication is disabled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    role: String,
    /// The original principal: the role on whose behalf a proxy or another broker acts.
    original: Option<String>,
}

impl Caller {
    /// Returns the role that the request is made for: the original principal if there is one, otherwise the
    /// caller's own role. Returns `None` if authentication is disabled.
    pub fn principal(&self) -> Option<&str> {
        Some(self.original.as_deref().unwrap_or(&self.role)).filter(|role| !role.is_empty())
    }

    /// Returns the role of the proxy or broker that forwarded the request, if it was forwarded.
    pub fn proxy(&self) -> Option<&str> {
        self.original.as_ref().map(|_| self.role.as_str())
    }
}

/// The credentials that a client presents, before they are verified.
#[derive(Clone, Debug)]
pub struct Login {
    pub credentials: Credentials,
    /// The original principal: the role on whose behalf the client claims to act.
    pub original: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Denied {
    #[error("role {role:?} may not {permission}")]
    Forbidden { role: String, permission: Box<Permission> },
    /// The grants could not be read, so the request is neither allowed nor forbidden.
    #[error(transparent)]
    Unknown(#[from] StoreError),
}

/// The broker's authenticator and permission checker.
pub struct Access {
    authenticator: Option<Authenticator>,
    tls_required: bool,
    policies: PolicyCache,
}

impl Access {
    pub(crate) fn new(
        authenticator: Option<Authenticator>,
        tls_required: bool,
        policies: PolicyCache,
    ) -> Self {
        Self { authenticator, tls_required, policies }
    }

    /// Returns whether authentication is enabled. If it is not, every client has all permissions.
    pub fn is_on(&self) -> bool {
        self.authenticator.is_some()
    }

    /// Returns whether a superuser is acting for itself.
    pub(crate) fn is_superuser(&self, caller: &Caller) -> bool {
        let Some((authenticator, role)) = self.authenticator.as_ref().zip(caller.principal()) else {
            return false;
        };
        authenticator.roles().superusers.iter().any(|superuser| superuser == role)
    }

    /// Authenticates a client and marks its link as admitted. Returns the caller and the expiry time of its
    /// credentials, in ms since the Unix epoch. Cancel-safe.
    pub async fn admit(&self, login: &Login, link: &Link) -> Result<(Caller, Option<u64>), Rejected> {
        self.check_transport(link)?;
        let Some(authenticator) = &self.authenticator else { return Ok((Caller::default(), None)) };
        let Identity { role, expires_ms } = authenticator.authenticate(&login.credentials, link).await?;
        let caller = Caller { role, original: login.original.clone().filter(|role| !role.is_empty()) };
        check_proxy(&caller, authenticator.roles())?;
        link.admitted.give();
        Ok((caller, expires_ms))
    }

    /// Returns the caller for a role whose secret the protocol checks itself, as with a signed request. The protocol marks
    /// the link as admitted once it has done so.
    pub fn caller_with_role(&self, role: &str, link: &Link) -> Result<Caller, Rejected> {
        self.check_transport(link)?;
        let caller = Caller { role: role.to_owned(), original: None };
        self.authenticator
            .iter()
            .try_for_each(|authenticator| check_proxy(&caller, authenticator.roles()))?;
        Ok(caller)
    }

    fn check_transport(&self, link: &Link) -> Result<(), Rejected> {
        if self.tls_required && !link.is_encrypted {
            return Err(Rejected::Invalid("this broker requires TLS; use pulsar+ssl:// or https://"));
        }
        Ok(())
    }

    /// Checks that the caller has the permission. For a proxied request, both the proxy's role and the
    /// original principal need it. Cancel-safe.
    pub async fn check(&self, caller: &Caller, permission: &Permission) -> Result<(), Denied> {
        check_not_internal(caller, permission)?;
        let Some(authenticator) = &self.authenticator else { return Ok(()) };
        for role in caller.original.iter().chain([&caller.role]) {
            if !permission.is_granted_to(role, authenticator.roles(), &self.policies).await? {
                return Err(Denied::Forbidden { role: role.clone(), permission: permission.clone().into() });
            }
        }
        Ok(())
    }
}

/// Fails for a permission to write or read an internal topic. This is the only check if authentication is disabled.
pub fn check_not_internal(caller: &Caller, permission: &Permission) -> Result<(), Denied> {
    if permission.internal_topic().is_some() {
        let role = caller.principal().unwrap_or("anonymous").to_owned();
        return Err(Denied::Forbidden { role, permission: permission.clone().into() });
    }
    Ok(())
}

/// Checks that a proxy names an original principal, and that no other role does. A superuser may also name
/// one, as brokers do when they forward a request, because that gains it no permissions.
fn check_proxy(caller: &Caller, roles: &Roles) -> Result<(), Rejected> {
    let is_proxy = roles.proxies.contains(&caller.role);
    match &caller.original {
        None if is_proxy => Err(Rejected::Invalid("a proxy must name its original principal")),
        None => Ok(()),
        Some(_) if !is_proxy && !roles.superusers.contains(&caller.role) => {
            Err(Rejected::Invalid("only a proxy role or a superuser may name an original principal"))
        }
        Some(original) if roles.proxies.contains(original) => {
            Err(Rejected::Invalid("the original principal must not be a proxy"))
        }
        Some(original) => check_role(original),
    }
}
