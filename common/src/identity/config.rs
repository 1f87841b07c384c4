//! What an operator sets of authentication.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use super::keys::Algorithm;
use crate::reloaded::Unreadable;

/// The methods that are taken. Files are read for each check, so that replaced ones need no restart.
#[derive(Clone, Debug, Default)]
pub struct AuthConfig {
    /// JSON Web Tokens.
    pub tokens: Option<TokenConfig>,
    /// A file of `htpasswd`; the user is the role.
    pub passwords: Option<PathBuf>,
    /// The common name of a verified client certificate is a role.
    pub certificates: bool,
    /// Roles with rights of their own.
    pub roles: Roles,
}

/// Which tokens are taken. A key verifies only the algorithms of its own kind.
#[derive(Clone, Debug)]
pub struct TokenConfig {
    /// Files whose bytes are a secret key.
    pub secrets: Vec<PathBuf>,
    /// Files with public keys, RSA or EC: any number as PEM, or one as DER.
    pub public_keys: Vec<PathBuf>,
    /// File or URL of a JSON Web Key Set, or the URL of an OpenID Connect issuer or of its discovery document.
    pub key_set: Option<String>,
    /// No other is taken, whatever a token says.
    pub algorithms: Vec<Algorithm>,
    /// Must be among a token's `aud`.
    pub audience: Option<String>,
    /// Must be a token's `iss`. If unset, discovered keys accept only the issuer of their discovery document.
    pub issuer: Option<String>,
    /// The claim that names the role; of a list the first counts.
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

/// Roles that have their rights from the configuration, and not from grants.
#[derive(Clone, Debug, Default)]
pub struct Roles {
    /// May do everything: operators, brokers and bookies.
    pub superusers: Vec<String>,
    /// Act for the clients that they name.
    pub proxies: Vec<String>,
    /// May read metrics.
    pub metrics: Vec<String>,
    /// Of peers without credentials; `None`: they are refused.
    pub anonymous: Option<String>,
}

/// A file or URL of keys or passwords cannot be used. The text says what to correct.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {reason}")]
pub struct ConfigError {
    place: String,
    reason: String,
}

impl ConfigError {
    pub(super) fn new(place: impl AsRef<Path>, reason: impl Display) -> Self {
        Self { place: place.as_ref().display().to_string(), reason: reason.to_string() }
    }
}

impl From<Unreadable> for ConfigError {
    fn from(Unreadable { path, source }: Unreadable) -> Self {
        Self::new(path, format!("cannot be read: {source}"))
    }
}
