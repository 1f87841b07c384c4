//! TLS and authentication of one process, and what is checked of them before it serves.
//!
//! Called by: the roles. Must never know: how credentials are verified.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use magnetar_common::Environment;
use magnetar_common::identity::{AuthConfig, Authenticator, CredentialsFrom, Rejected};
use magnetar_common::net::Link;
use magnetar_common::net::tls::{Certificate, TlsClientConfig, TlsConfig};

/// What a user may set.
#[derive(Clone, Debug)]
pub(crate) struct Security {
    pub(crate) tls: Option<TlsConfig>,
    pub(crate) tls_required: bool,
    /// Towards other brokers and bookies.
    pub(crate) peer_tls: Option<TlsClientConfig>,
    pub(crate) auth: Option<AuthConfig>,
}

impl Security {
    pub(crate) fn warn_if_open(&self, bind: IpAddr) {
        if self.auth.is_none() && !bind.is_loopback() {
            tracing::warn!(%bind, "authentication is off: all who reach this address may do everything; see docs/security.md");
        }
    }

    /// Refuses a member of a cluster that others with the same settings would not serve: it would fail much later, and in parts.
    pub(crate) async fn check_own_role(&self, own: &CredentialsFrom, env: &Environment) -> Result<()> {
        let Some(auth) = &self.auth else { return Ok(()) };
        let mut link = Link::default();
        if let Some(identity) = self.peer_tls.as_ref().and_then(|tls| tls.identity.as_ref()) {
            link.certificate = Certificate::read(&identity.certificate)?;
        }
        let role = match Authenticator::load(auth.clone(), env.clock.clone())?.authenticate(&own.read()?, &link).await {
            Err(Rejected::Unavailable(_)) => return Ok(()),
            identity => identity.context("this process proves itself to the others with --auth-tls and --tls-ca, a broker also with --auth-own-token")?.role,
        };
        ensure!(
            auth.roles.superusers.contains(&role),
            "to the others this process is role {role:?}: name it in --superusers"
        );
        Ok(())
    }
}
