//! Declares the TLS and authentication flags that broker, bookie and standalone share.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use magnetar_broker_metadata::config::TlsPorts;
use magnetar_broker_metadata::principals::PrincipalRules;
use magnetar_broker_metadata::secret_keys::SecretKeys;
use magnetar_common::address::HostPort;
use magnetar_common::identity::keys::{self, Algorithm};
use magnetar_common::identity::sign_on::SignOnConfig;
use magnetar_common::identity::{AuthConfig, Roles, TokenConfig};
use magnetar_common::net::AllowedHosts;
use magnetar_common::net::tls::{Subject, TlsClientConfig, TlsConfig, TlsIdentity};
use magnetar_tools::credentials::{Folder, SERVER_ROLE};

use crate::broker::first_user;
use crate::security::{Logins, Security};

/// The TLS and authentication flags of a server.
#[derive(Debug, clap::Args)]
#[group(id = "security")]
#[command(next_help_heading = "TLS and authentication")]
pub(super) struct Args {
    /// This server's folder from `magnetar credentials`; it turns on TLS, authentication and the encryption of stored
    /// secrets, for clients, other servers and etcd. A standalone creates a missing directory with all credentials
    #[arg(long, value_name = "DIR")]
    credentials: Option<PathBuf>,
    /// Start even though anyone who can reach this server, or its etcd, can read and delete every message; without
    /// authentication, this is required for any --bind address other than loopback
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    insecure: bool,
    /// Host names that HTTP requests may use without authentication, comma-separated, or * for all; IP addresses,
    /// localhost and the advertised hosts are always allowed
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = allowed_host)]
    allowed_hosts: Vec<String>,
    /// PEM file with this server's certificate; enables TLS. All certificate, key and password files in this
    /// section are reloaded when they change [default: TLS is off]
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// PEM file with the CA certificates that client certificates are verified against; without --auth-tls,
    /// every TLS client must present a certificate
    #[arg(long, value_name = "FILE")]
    tls_client_ca: Option<PathBuf>,
    /// PEM file with the CA certificates of other brokers and bookies; this process then connects to them
    /// over TLS and presents --tls-cert [default: connect without TLS]
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Reject requests that do not use TLS, except health probes [default: true with --credentials, otherwise false]
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    tls_required: Option<bool>,
    /// Authenticate clients by certificate, using its common name (CN) as the role; requires --tls-client-ca
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    auth_tls: bool,
    /// Authenticate clients by user name and password from this htpasswd file (bcrypt or MD5)
    #[arg(long, value_name = "FILE")]
    auth_passwords: Option<PathBuf>,
    /// Accept tokens that are signed with the secret in one of these files, comma-separated
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    auth_token_secret: Vec<PathBuf>,
    /// Accept tokens that one of these public keys verifies, comma-separated (RSA or EC; PEM or DER)
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    auth_token_public_key: Vec<PathBuf>,
    /// Accept tokens that a key in this JSON Web Key Set verifies; the value may also be the URL of an OpenID
    /// Connect issuer
    #[arg(long, value_name = "FILE|URL")]
    auth_token_jwks: Option<String>,
    /// Allowed token signature algorithms, comma-separated; each key verifies only algorithms of its own type
    /// [default: HS256,RS256,ES256]
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = keys::algorithm)]
    auth_token_algorithms: Vec<Algorithm>,
    /// Audience (aud claim) that tokens must have; required if keys are fetched from a URL [default: not
    /// checked]
    #[arg(long, value_name = "NAME")]
    auth_token_audience: Option<String>,
    /// Issuer (iss claim) that tokens must have; if it is a URL and no key is configured, the keys are
    /// fetched by OpenID Connect discovery [default: not checked]
    #[arg(long, value_name = "NAME")]
    auth_token_issuer: Option<String>,
    /// Token claim that contains the client's role
    #[arg(long, value_name = "NAME", default_value_t = TokenConfig::default().role_claim)]
    auth_token_claim: String,
    /// Roles with all permissions, comma-separated: operators, brokers and bookies; required if
    /// authentication is on
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    superusers: Vec<String>,
    /// Roles of trusted proxies, comma-separated; a proxy may act on behalf of the client that it names
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    proxy_roles: Vec<String>,
    /// Roles that may read metrics and health status, comma-separated
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    metrics_roles: Vec<String>,
    /// Role assigned to clients without credentials [default: such clients are rejected]
    #[arg(long, value_name = "ROLE")]
    anonymous_role: Option<String>,
}

/// The authentication flags of a broker that a bookie does not have.
#[derive(Debug, clap::Args)]
#[group(id = "logins")]
#[command(next_help_heading = "TLS and authentication")]
pub(super) struct LoginArgs {
    /// Turn authentication on, make the role "admin" a superuser, and create the user "admin" unless it exists. Its
    /// password is the first line of this file, which is written with a random password if it is missing
    #[arg(long, value_name = "FILE")]
    auth_admin_password: Option<PathBuf>,
    /// Token claim that lists further roles of the client, such as groups or realm_access.roles [default: a token has
    /// one role]
    #[arg(long, value_name = "NAME")]
    auth_token_groups_claim: Option<String>,
    /// Rules that derive a role from the subject of a client certificate, written as Kafka's ssl.principal.mapping.rules;
    /// requires --auth-tls [default: the role is the common name]
    #[arg(long, value_name = "RULES")]
    auth_tls_principal_rules: Option<PrincipalRules>,
    /// Files with the keys that encrypt the secrets in etcd and in backups, comma-separated; the first one encrypts, and
    /// all decrypt. They are read only at the start [default: secrets are stored unencrypted]
    #[arg(long, value_name = "FILE", value_delimiter = ',')]
    secrets_key: Vec<PathBuf>,
    /// Id of the console's client at the OpenID provider that --auth-token-issuer names; enables single sign-on
    #[arg(long, value_name = "ID")]
    console_client_id: Option<String>,
    /// File with the secret of the console's client [default: the client is public]
    #[arg(long, value_name = "FILE")]
    console_client_secret: Option<PathBuf>,
    /// Scopes that the console asks the provider for, comma-separated
    #[arg(long, value_name = "NAME", value_delimiter = ',', default_value = "openid")]
    console_scopes: Vec<String>,
}

/// The additional ports that a broker opens when TLS is enabled.
#[derive(Debug, clap::Args)]
#[group(id = "tls-ports")]
pub(super) struct Ports {
    /// Port for the Pulsar protocol over TLS, opened only with --tls-cert; 0 picks a free port
    #[arg(long, default_value_t = 6651)]
    broker_tls_port: u16,
    /// Port for the REST API over TLS, opened only with --tls-cert; 0 picks a free port
    #[arg(long, default_value_t = 8443)]
    https_port: u16,
    /// Serve the Pulsar protocol over QUIC as well, on the UDP port with the same number as
    /// --broker-tls-port; requires --tls-cert
    #[arg(long, default_value_t = false, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    quic: bool,
}

/// Returns the TLS port that takes over from a port without TLS. Port 0 stays any free port.
pub(super) fn tls_port_beside(plain: Option<u16>, usual: u16) -> Option<u16> {
    plain.map(|plain| if plain == 0 { 0 } else { usual })
}

fn allowed_host(text: &str) -> Result<String, String> {
    match text.trim() {
        "*" => Ok("*".to_owned()),
        name => name
            .parse::<HostPort>()
            .map(|address| address.host.to_string())
            .map_err(|error| error.to_string()),
    }
}

impl Args {
    /// Returns the path that --credentials names, unless `false` turns it off.
    pub(super) fn credentials(&self) -> Option<&Path> {
        self.credentials.as_deref().filter(|path| *path != "false")
    }

    /// Returns the folder that --credentials names.
    pub(super) fn folder(&self) -> Result<Option<Folder>> {
        self.credentials().map(Folder::of_server).transpose()
    }

    /// Validates the flags of a bookie, and returns the security config. Rejects an incomplete
    /// configuration, which would leave the server open to everyone. Clap's `requires` rules cannot do this, because
    /// they ignore values from the environment and the config file.
    pub(super) fn checked(mut self) -> Result<Security> {
        let folder = self.folder()?;
        if let Some(folder) = &folder {
            self.adopt(folder)?;
        }
        self.checked_with_users(false, folder)
    }

    /// Completes the flags with the files of a server's folder.
    fn adopt(&mut self, folder: &Folder) -> Result<()> {
        ensure!(
            self.tls_cert.is_none() && self.tls_key.is_none(),
            "--credentials has this server's certificate; omit --tls-cert and --tls-key, or omit --credentials"
        );
        let TlsIdentity { certificate, key } = folder.identity();
        self.tls_cert = Some(certificate);
        self.tls_key = Some(key);
        self.tls_ca.get_or_insert_with(|| folder.servers());
        self.tls_client_ca.get_or_insert_with(|| folder.clients());
        self.tls_required.get_or_insert(true);
        self.auth_tls = true;
        self.superusers.extend([SERVER_ROLE, magnetar_tools::credentials::FIRST_USER].map(String::from));
        Ok(())
    }

    /// Works like [`Self::checked`], for a broker with this folder of credentials.
    pub(super) fn checked_with(
        mut self,
        mut logins: LoginArgs,
        folder: Option<Folder>,
    ) -> Result<(Security, Logins)> {
        let is_generated = logins.auth_admin_password.is_none();
        if let Some(folder) = &folder {
            self.adopt(folder)?;
            logins.auth_admin_password.get_or_insert_with(|| folder.admin_password());
            // Keys of the operator's come first, so they encrypt, and the generated one still decrypts.
            logins.secrets_key.push(folder.secrets_key());
        }
        ensure!(
            logins.auth_token_groups_claim.is_none() || self.tokens()?.is_some(),
            "--auth-token-groups-claim needs token authentication; set --auth-token-issuer or a token key"
        );
        ensure!(
            logins.auth_tls_principal_rules.is_none() || self.auth_tls,
            "--auth-tls-principal-rules needs --auth-tls"
        );
        let mut sign_on = None;
        if let Some(client_id) = logins.console_client_id {
            let issuer = self.auth_token_issuer.clone().filter(|issuer| issuer.contains("://"));
            let issuer = issuer
                .context("--console-client-id needs the URL of the OpenID provider as --auth-token-issuer")?;
            let scope = logins.console_scopes.join(" ");
            sign_on =
                Some(SignOnConfig { issuer, client_id, client_secret: logins.console_client_secret, scope });
        } else {
            ensure!(
                logins.console_client_secret.is_none(),
                "--console-client-secret needs --console-client-id"
            );
        }
        for roles in [&self.superusers, &self.proxy_roles, &self.metrics_roles] {
            let is_split = roles.windows(2).any(|pair| Subject::parse(&pair.join(",")).is_some());
            ensure!(
                !is_split || logins.auth_tls_principal_rules.is_none(),
                "a comma separates roles, so {:?} would not be one subject; map it to a name with \
                 --auth-tls-principal-rules, as in RULE:CN=ops,O=Acme/ops/,DEFAULT",
                roles.join(",")
            );
        }
        let admin_password = logins.auth_admin_password;
        if admin_password.is_some() && folder.is_none() {
            self.superusers.push(magnetar_tools::credentials::FIRST_USER.into());
        }
        let credentials = self.credentials().map(Path::to_owned);
        let security = self.checked_with_users(admin_password.is_some(), folder)?;
        let logins = Logins {
            first_user: admin_password.map(|password_file| first_user::Settings {
                password_file,
                is_generated,
                credentials,
            }),
            groups_claim: logins.auth_token_groups_claim,
            principal_rules: logins.auth_tls_principal_rules.unwrap_or_default(),
            secret_keys: SecretKeys::load(&logins.secrets_key)?,
            sign_on,
        };
        Ok((security, logins))
    }

    fn checked_with_users(self, has_users: bool, folder: Option<Folder>) -> Result<Security> {
        let tls_required = self.tls_required.unwrap_or(false);
        ensure!(
            self.tls_cert.is_some() == self.tls_key.is_some(),
            "--tls-cert and --tls-key must be given together"
        );
        ensure!(
            self.tls_cert.is_some() || !(tls_required || self.tls_client_ca.is_some()),
            "--tls-required and --tls-client-ca need --tls-cert and --tls-key"
        );
        ensure!(!self.auth_tls || self.tls_client_ca.is_some(), "--auth-tls needs --tls-client-ca");
        let auth = self.auth(has_users)?;
        let identity =
            self.tls_cert.zip(self.tls_key).map(|(certificate, key)| TlsIdentity { certificate, key });
        let served =
            |TlsIdentity { certificate, key }| TlsConfig { certificate, key, client_ca: self.tls_client_ca };
        Ok(Security {
            tls: identity.clone().map(served),
            tls_required,
            allowed_hosts: AllowedHosts::default().with(self.allowed_hosts.iter().map(String::as_str)),
            is_insecure: self.insecure,
            folder,
            peer_tls: self.tls_ca.map(|ca| TlsClientConfig { ca, identity }),
            auth,
        })
    }

    fn auth(&self, has_users: bool) -> Result<Option<AuthConfig>> {
        let tokens = self.tokens()?;
        let is_on = has_users || tokens.is_some() || self.auth_passwords.is_some() || self.auth_tls;
        let names_roles = self.anonymous_role.is_some()
            || [&self.superusers, &self.proxy_roles, &self.metrics_roles]
                .iter()
                .any(|roles| !roles.is_empty());
        ensure!(
            is_on || !names_roles,
            "--superusers, --proxy-roles, --metrics-roles and --anonymous-role have no effect without \
             authentication; configure a token key, --auth-passwords or --auth-tls"
        );
        ensure!(
            !is_on || !self.superusers.is_empty(),
            "authentication needs --superusers, because only superusers can create tenants"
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
                "token authentication needs a key; set --auth-token-secret, --auth-token-public-key or \
                 --auth-token-jwks"
            );
            return Ok(None);
        }
        ensure!(
            self.auth_token_audience.is_some() || !key_set.as_ref().is_some_and(|set| set.contains("://")),
            "--auth-token-audience is required when token keys are fetched from a URL, because an identity \
             provider also signs tokens for other services"
        );
        Ok(Some(TokenConfig {
            secrets: self.auth_token_secret.clone(),
            public_keys: self.auth_token_public_key.clone(),
            key_set,
            algorithms: if self.auth_token_algorithms.is_empty() {
                TokenConfig::default().algorithms
            } else {
                self.auth_token_algorithms.clone()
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
