//! Defines the authentication settings.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use super::keys::Algorithm;
use crate::reloaded::FileReadError;

/// The enabled authentication methods. Files are reread for each check, so replacing one needs no restart.
#[derive(Clone, Debug, Default)]
pub struct AuthConfig {
    /// The settings for JSON Web Tokens, or `None` to disable token authentication.
    pub tokens: Option<TokenConfig>,
    /// Path of an `htpasswd` file for password authentication. The user name becomes the role.
    pub passwords: Option<PathBuf>,
    /// Whether the common name of a verified client certificate is accepted as a role.
    pub certificates: bool,
    /// The roles that get their permissions from the configuration.
    pub roles: Roles,
}

/// The keys and rules for accepting tokens. A key verifies only the algorithms of its own family.
#[derive(Clone, Debug)]
pub struct TokenConfig {
    /// Paths of files whose raw bytes are an HMAC secret.
    pub secrets: Vec<PathBuf>,
    /// Paths of files with RSA or EC public keys. A PEM file may hold several keys, and a DER file one.
    pub public_keys: Vec<PathBuf>,
    /// The path or URL of a JSON Web Key Set, or the URL of an OpenID Connect issuer or of its discovery
    /// document.
    pub key_set: Option<String>,
    /// The allowed signature algorithms. A token with any other algorithm is rejected.
    pub algorithms: Vec<Algorithm>,
    /// The audience that a token's `aud` claim must contain, if set.
    pub audience: Option<String>,
    /// The required value of a token's `iss` claim. If unset, keys found through discovery accept only the
    /// issuer in their discovery document.
    pub issuer: Option<String>,
    /// The claim that contains the role. If its value is a list, the first element is used.
    pub role_claim: String,
}

impl Default for TokenConfig {
    fn default() -> Self {
        Self {
            secrets: Vec::new(),
            public_keys: Vec::new(),
            key_set: None,
            algorithms: vec![Algorithm::HS256, Algorithm::RS256, Algorithm::ES256],
            audience: None,
            issuer: None,
            role_claim: "sub".into(),
        }
    }
}

/// The roles whose permissions come from the configuration instead of from grants.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    /// Roles that may perform every operation, used by operators, brokers and bookies.
    pub superusers: Vec<String>,
    /// Proxy roles, which may act on behalf of other clients.
    pub proxies: Vec<String>,
    /// Roles that may read metrics.
    pub metrics: Vec<String>,
    /// The role of peers that send no credentials. If `None`, such peers are rejected.
    pub anonymous: Option<String>,
}

/// The error for an unusable key or password file, or key set URL. The message explains what to correct.
#[derive(Debug, thiserror::Error)]
#[error("{location}: {reason}")]
pub struct ConfigError {
    location: String,
    reason: String,
}

impl ConfigError {
    pub(super) fn new(location: impl AsRef<Path>, reason: impl Display) -> Self {
        Self { location: location.as_ref().display().to_string(), reason: reason.to_string() }
    }
}

impl From<FileReadError> for ConfigError {
    fn from(FileReadError { path, source }: FileReadError) -> Self {
        Self::new(path, format!("cannot read the file: {source}"))
    }
}
