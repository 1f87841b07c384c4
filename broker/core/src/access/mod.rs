//! Authentication and authorization: who is calling, and whether the caller has a [`Permission`]. The default is to refuse.
//!
//! Protocol handlers use this module through a session, which also repeats the checks while a connection is open. This module must
//! never know commands or paths.

pub mod audit;
mod permission;

use magnetar_common::identity::{Authenticator, Credentials, Identity, Rejected, Roles, check_role};
use magnetar_common::net::Link;

pub use self::permission::{Permission, Scope, Subscriptions};
use crate::namespace::{PolicyCache, StoreError};

/// An admitted peer. Without authentication its role is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    role: String,
    /// Whom a proxy, or another broker, acts for.
    original: Option<String>,
}

impl Caller {
    /// Whose wish it is, if that is known.
    pub fn principal(&self) -> Option<&str> {
        Some(self.original.as_deref().unwrap_or(&self.role)).filter(|role| !role.is_empty())
    }

    /// Who passed it on.
    pub fn proxy(&self) -> Option<&str> {
        self.original.as_ref().map(|_| self.role.as_str())
    }
}

/// What a peer says of itself.
#[derive(Clone, Debug)]
pub struct Login {
    pub credentials: Credentials,
    /// The role that it claims to act for.
    pub original: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum Denied {
    #[error("role {role:?} may not {permission}")]
    Forbidden { role: String, permission: Box<Permission> },
    /// The grants cannot be read: neither yes nor no.
    #[error(transparent)]
    Unknown(#[from] StoreError),
}

/// See the module.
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

    /// False: everyone may do everything.
    pub fn is_on(&self) -> bool {
        self.authenticator.is_some()
    }

    /// Who the peer is, and until when (milliseconds since 1970). Marks the link as admitted. Cancel-safe.
    pub async fn admit(&self, login: &Login, link: &Link) -> Result<(Caller, Option<u64>), Rejected> {
        if self.tls_required && !link.is_encrypted {
            return Err(Rejected::Invalid("this broker requires TLS; use pulsar+ssl:// or https://"));
        }
        let Some(authenticator) = &self.authenticator else { return Ok((Caller::default(), None)) };
        let Identity { role, expires_ms } = authenticator.authenticate(&login.credentials, link).await?;
        let caller = Caller { role, original: login.original.clone().filter(|role| !role.is_empty()) };
        check_proxy(&caller, authenticator.roles())?;
        link.admitted.give();
        Ok((caller, expires_ms))
    }

    /// Behind a proxy both roles need the permission. Cancel-safe.
    pub async fn check(&self, caller: &Caller, permission: &Permission) -> Result<(), Denied> {
        let Some(authenticator) = &self.authenticator else { return Ok(()) };
        for role in caller.original.iter().chain([&caller.role]) {
            if !permission.is_of(role, authenticator.roles(), &self.policies).await? {
                return Err(Denied::Forbidden { role: role.clone(), permission: permission.clone().into() });
            }
        }
        Ok(())
    }
}

/// A superuser may act for others as well, as brokers do when they pass a call on: it gains nothing by that.
fn check_proxy(caller: &Caller, roles: &Roles) -> Result<(), Rejected> {
    let is_proxy = roles.proxies.contains(&caller.role);
    match &caller.original {
        None if is_proxy => Err(Rejected::Invalid("a proxy must name its original principal")),
        None => Ok(()),
        Some(_) if !is_proxy && !roles.superusers.contains(&caller.role) => {
            Err(Rejected::Invalid("only a proxy may name an original principal"))
        }
        Some(original) if roles.proxies.contains(original) => {
            Err(Rejected::Invalid("the original principal must not be a proxy"))
        }
        Some(original) => check_role(original),
    }
}
