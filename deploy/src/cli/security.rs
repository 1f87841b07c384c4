//! The flags of TLS and authentication: one set for every role.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use magnetar_broker::config::TlsPorts;
use magnetar_common::identity::keys::{self, Algorithm};
use magnetar_common::identity::{AuthConfig, Roles, TokenConfig};
use magnetar_common::net::tls::{TlsClientConfig, TlsConfig, TlsIdentity};

use crate::security::Security;

/// See the module.
#[derive(Debug, clap::Args)]
#[group(id = "security")]
#[command(next_help_heading = "TLS and authentication")]
pub(super) struct Args {
    /// PEM file of this process's certificate: turns TLS on. All files here are read again when they change
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file of that certificate's key
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file of the authorities of clients' certificates; without --auth-tls every client of TLS must have one
    #[arg(long, value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
    /// PEM file of the authorities of other brokers and bookies: they are then dialled with TLS, and shown --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Take requests over TLS only, but for probes
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    tls_required: bool,
    /// Take the common name of a client's certificate for its role
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    auth_tls: bool,
    /// Take the users of this file of htpasswd (bcrypt or MD5)
    #[arg(long, value_name = "FILE")]
    auth_passwords: Option<PathBuf>,
    /// Take tokens that are signed with the secret in one of these files
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    auth_token_secret: Vec<PathBuf>,
    /// Take tokens that one of these public keys verifies (RSA or EC; PEM or DER)
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    auth_token_public_key: Vec<PathBuf>,
    /// Take tokens that a key of this JSON Web Key Set verifies; the URL of an OpenID Connect issuer works too
    #[arg(long, value_name = "FILE|URL")]
    auth_token_jwks: Option<String>,
    /// The only algorithms that tokens may have; a key verifies those of its own kind [default: HS256,RS256,ES256]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = keys::algorithm)]
    auth_token_algorithms: Vec<Algorithm>,
    /// The audience that tokens must name
    #[arg(long, value_name = "NAME")]
    auth_token_audience: Option<String>,
    /// The issuer that tokens must name; if it is a URL and no key is given, its keys are discovered
    #[arg(long, value_name = "NAME")]
    auth_token_issuer: Option<String>,
    /// The claim of a token that names its role
    #[arg(long, value_name = "NAME", default_value_t = TokenConfig::default().role_claim)]
    auth_token_claim: String,
    /// Roles that may do everything: operators, brokers and bookies
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    superusers: Vec<String>,
    /// Roles of proxies, which act for the clients that they name
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    proxy_roles: Vec<String>,
    /// Roles that may read metrics and health
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    metrics_roles: Vec<String>,
    /// Role of clients without credentials [default: they are refused]
    #[arg(long, value_name = "ROLE")]
    anonymous_role: Option<String>,
}

/// The further ports of a broker that has a certificate.
#[derive(Debug, clap::Args)]
#[group(id = "tls-ports")]
pub(super) struct Ports {
    /// Port of the Pulsar protocol with TLS, served with --tls-cert; 0 takes any free one
    #[arg(long, default_value_t = 6651)]
    broker_tls_port: u16,
    /// Port of the REST API with TLS, served with --tls-cert; 0 takes any free one
    #[arg(long, default_value_t = 8443)]
    https_port: u16,
    /// Serve the Pulsar protocol over QUIC too, on the UDP port with the number of --broker-tls-port
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    quic: bool,
}

impl Args {
    /// Refuses half a configuration, which would serve everyone. Clap's own rules do not see environment and file.
    pub(super) fn checked(self) -> Result<Security> {
        ensure!(
            self.tls_cert.is_some() == self.tls_key.is_some(),
            "--tls-cert and --tls-key go together: give both"
        );
        ensure!(
            self.tls_cert.is_some() || !(self.tls_required || self.tls_client_ca.is_some()),
            "--tls-required and --tls-client-ca need --tls-cert and --tls-key"
        );
        ensure!(!self.auth_tls || self.tls_client_ca.is_some(), "--auth-tls needs --tls-client-ca");
        let auth = self.auth()?;
        let identity =
            self.tls_cert.zip(self.tls_key).map(|(certificate, key)| TlsIdentity { certificate, key });
        let served =
            |TlsIdentity { certificate, key }| TlsConfig { certificate, key, client_ca: self.tls_client_ca };
        Ok(Security {
            tls: identity.clone().map(served),
            tls_required: self.tls_required,
            peer_tls: self.tls_ca.map(|ca| TlsClientConfig { ca, identity }),
            auth,
        })
    }

    fn auth(&self) -> Result<Option<AuthConfig>> {
        let tokens = self.tokens()?;
        let is_on = tokens.is_some() || self.auth_passwords.is_some() || self.auth_tls;
        let names_roles = self.anonymous_role.is_some()
            || [&self.superusers, &self.proxy_roles, &self.metrics_roles]
                .iter()
                .any(|roles| !roles.is_empty());
        ensure!(
            is_on || !names_roles,
            "roles mean nothing without authentication: give a key of tokens, --auth-passwords or --auth-tls"
        );
        ensure!(
            !is_on || !self.superusers.is_empty(),
            "authentication needs --superusers: they make the tenants"
        );
        let trimmed = |roles: &[String]| roles.iter().map(|role| role.trim().to_owned()).collect();
        let roles = Roles {
            superusers: trimmed(&self.superusers),
            proxies: trimmed(&self.proxy_roles),
            metrics: trimmed(&self.metrics_roles),
            anonymous: self.anonymous_role.clone(),
        };
        Ok(is_on.then(|| AuthConfig {
            tokens,
            passwords: self.auth_passwords.clone(),
            certificates: self.auth_tls,
            roles,
        }))
    }

    fn tokens(&self) -> Result<Option<TokenConfig>> {
        let has_key_files = !self.auth_token_secret.is_empty() || !self.auth_token_public_key.is_empty();
        let issuer_url =
            self.auth_token_issuer.clone().filter(|issuer| !has_key_files && issuer.contains("://"));
        let key_set = self.auth_token_jwks.clone().or(issuer_url);
        if !has_key_files && key_set.is_none() {
            ensure!(
                self.auth_token_audience.is_none()
                    && self.auth_token_issuer.is_none()
                    && self.auth_token_algorithms.is_empty(),
                "tokens need a key: give --auth-token-secret, --auth-token-public-key or --auth-token-jwks"
            );
            return Ok(None);
        }
        ensure!(
            self.auth_token_audience.is_some() || !key_set.as_ref().is_some_and(|set| set.contains("://")),
            "a provider signs tokens for other services too: name this one's in --auth-token-audience"
        );
        Ok(Some(TokenConfig {
            secrets: self.auth_token_secret.clone(),
            public_keys: self.auth_token_public_key.clone(),
            key_set,
            algorithms: match self.auth_token_algorithms.is_empty() {
                true => TokenConfig::default().algorithms,
                false => self.auth_token_algorithms.clone(),
            },
            audience: self.auth_token_audience.clone(),
            issuer: self.auth_token_issuer.clone(),
            role_claim: self.auth_token_claim.clone(),
        }))
    }
}

impl Ports {
    pub(super) fn with(self, security: &Security) -> Result<Option<TlsPorts>> {
        let Self { broker_tls_port: broker_port, https_port, quic } = self;
        ensure!(!quic || security.tls.is_some(), "--quic needs --tls-cert and --tls-key");
        Ok(security.tls.clone().map(|files| TlsPorts {
            files,
            broker_port,
            https_port,
            quic,
            required: security.tls_required,
        }))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    fn key_set(flags: &str) -> Result<Option<String>> {
        let command = Args::augment_args(clap::Command::new("test").no_binary_name(true));
        let args = Args::from_arg_matches(&command.try_get_matches_from(flags.split(' '))?)?;
        Ok(args.tokens()?.and_then(|tokens| tokens.key_set))
    }

    #[test]
    fn an_issuer_url_is_discovered_only_if_no_key_is_given() {
        let issuer = "--auth-token-issuer https://issuer.invalid";
        assert!(key_set(issuer).unwrap_err().to_string().contains("--auth-token-audience"));
        let discovered = key_set(&format!("{issuer} --auth-token-audience a")).unwrap();
        assert_eq!(discovered.as_deref(), Some("https://issuer.invalid"));
        assert_eq!(key_set(&format!("{issuer} --auth-token-public-key key")).unwrap(), None);
    }
}
