//! Holds a server's TLS and authentication settings and checks them before it starts serving.
//!
//! All server roles use this module. Credentials are verified elsewhere.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use magnetar_broker_metadata::principals::PrincipalRules;
use magnetar_broker_metadata::secret_keys::SecretKeys;
use magnetar_common::Environment;
use magnetar_common::address::Host;
use magnetar_common::identity::sign_on::SignOnConfig;
use magnetar_common::identity::{AuthConfig, Authenticator, CredentialsFrom, Rejected};
use magnetar_common::net::tls::{Certificate, Naming, Subject, TlsClientConfig, TlsConfig};
use magnetar_common::net::{AllowedHosts, Link};
use magnetar_tools::credentials::{Folder, certificate_name};

use crate::bookie::address;
use crate::broker::first_user;

/// The TLS and authentication settings of a server.
#[derive(Clone, Debug)]
pub(crate) struct Security {
    pub(crate) tls: Option<TlsConfig>,
    pub(crate) tls_required: bool,
    /// TLS settings for outgoing connections to other brokers and bookies.
    pub(crate) peer_tls: Option<TlsClientConfig>,
    pub(crate) auth: Option<AuthConfig>,
    pub(crate) allowed_hosts: AllowedHosts,
    /// Whether the operator accepts that this server, or its etcd, is open to the network.
    pub(crate) is_insecure: bool,
    /// The folder of `--credentials`.
    pub(crate) folder: Option<Folder>,
}

/// The authentication settings that only a broker has.
#[derive(Clone, Debug, Default)]
pub(crate) struct Logins {
    pub(crate) first_user: Option<first_user::Settings>,
    pub(crate) groups_claim: Option<String>,
    pub(crate) principal_rules: PrincipalRules,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) sign_on: Option<SignOnConfig>,
}

impl Security {
    /// Fails if the server would be open to the network at `bind` without its operator's consent.
    pub(crate) fn check_exposure(&self, bind: IpAddr) -> Result<()> {
        if self.auth.is_none() && !bind.to_canonical().is_loopback() {
            ensure!(
                self.is_insecure,
                "authentication is off, so anyone who can reach {bind} could read and delete every message; give this server \
                 --credentials from `magnetar credentials create`, or accept that with --insecure. For this machine alone, \
                 use --bind 127.0.0.1"
            );
            tracing::warn!(%bind, "authentication is off, so every client that can reach this address has full access");
        }
        Ok(())
    }

    pub(crate) fn refuses_open_etcd(&self) -> bool {
        self.auth.is_some() && !self.is_insecure
    }

    /// Returns the `host[:port]` to advertise, given the value of `--advertise`. With `--credentials`, the default is a host
    /// of the certificate, and any other host is an error, because no peer would accept the server there.
    pub(crate) fn advertised(&self, advertise: Option<String>, bind: IpAddr) -> Result<Option<String>> {
        let Some(folder) = &self.folder else { return Ok(advertise) };
        let Some(advertise) = advertise else {
            return Ok(Some(match bind.to_string().parse::<Host>() {
                Ok(bound) if folder.is_valid_for(&bound)? => bound.to_string(),
                _ => folder.host()?.to_string(),
            }));
        };
        let host: Host = address::host(&address::bracketed(&advertise)).parse()?;
        ensure!(
            folder.is_valid_for(&host)?,
            "the certificate in {} is not valid for --advertise {host}; add the name with `magnetar credentials \
             add-server DIR {},{}`",
            folder.path().display(),
            certificate_name(&folder.host()?),
            certificate_name(&host)
        );
        Ok(Some(advertise))
    }

    /// Checks that this process's own credentials authenticate as a superuser under its own settings.
    /// Otherwise peers with the same settings would reject it, and only some operations would fail, much
    /// later.
    pub(crate) async fn check_own_role(
        &self,
        own: &CredentialsFrom,
        rules: &PrincipalRules,
        env: &Environment,
    ) -> Result<()> {
        let Some(auth) = &self.auth else { return Ok(()) };
        let mut link = Link::default();
        if let Some(identity) = self.peer_tls.as_ref().and_then(|tls| tls.identity.as_ref()) {
            link.certificate =
                Certificate::read_named(&identity.certificate, Naming::Subject)?.and_then(|own| {
                    Some(Certificate { name: rules.role_of(&Subject::parse(&own.name)?)?, ..own })
                });
        }
        let advice = match self.folder {
            Some(_) => "if its certificate has expired, use `magnetar credentials renew`",
            None => "configure --auth-tls and --tls-ca or, on a broker, --auth-own-token",
        };
        let role = match Authenticator::load(auth.clone(), env.clock.clone())?
            .authenticate(&own.read()?, &link)
            .await
        {
            Err(Rejected::Unavailable(_)) => return Ok(()),
            identity => {
                identity
                    .with_context(|| {
                        format!("this process cannot authenticate to other cluster members; {advice}")
                    })?
                    .role
            }
        };
        ensure!(
            auth.roles.superusers.contains(&role),
            "this process authenticates to other cluster members as role {role:?}; add that role to \
             --superusers"
        );
        Ok(())
    }
}
