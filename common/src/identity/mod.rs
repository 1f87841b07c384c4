//! Authenticates peers by mapping their credentials to a role. Tokens, passwords and client certificates can
//! be enabled together.
//!
//! Every port of brokers and bookies calls this module. It must never know a role's permissions, and never
//! puts a secret into an error or a log.

mod apr1;
mod config;
mod credentials;
mod key_set;
pub mod keys;
mod passwords;
mod provider;
mod published;
mod recent;
pub mod sign_on;
mod signatures;
#[cfg(test)]
mod tests;
pub mod tokens;

use std::sync::Arc;

use tokio::sync::Semaphore;

pub use self::config::{AuthConfig, ConfigError, Roles, TokenConfig};
pub use self::credentials::{Credentials, CredentialsFrom};
use self::passwords::Passwords;
pub use self::recent::RecentFailures;
use self::tokens::Tokens;
use crate::clock::SharedClock;
use crate::net::Link;

/// Maximum number of credential checks that run concurrently, each on a blocking thread.
const CONCURRENT_CHECKS_MAX: usize = 8;
/// Maximum length of a role name, in bytes. Roles appear in logs and headers.
const ROLE_BYTES_MAX: usize = 1024;

/// The identity of an authenticated peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The role to which permissions are granted.
    pub role: String,
    /// Time at which the credentials expire, in ms since the Unix epoch, or `None` if they never do.
    pub expires_ms: Option<u64>,
}

/// The reason why a peer was not authenticated. The message is sent to the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The peer sent no credentials for an enabled method. The value lists the enabled methods.
    #[error("authentication is required: use {0}")]
    Missing(String),
    /// The credentials are invalid, so retrying with them cannot succeed.
    #[error("authentication failed: {0}")]
    Invalid(&'static str),
    /// The credentials may be valid, but cannot be checked now. Report this as a retriable error, and keep
    /// existing sessions open.
    #[error("credentials cannot be checked now: {0}; try again")]
    Unavailable(&'static str),
}

/// The verifier of peers' credentials. All ports of a process share one.
pub struct Authenticator {
    tokens: Option<Arc<Tokens>>,
    passwords: Option<Arc<Passwords>>,
    certificates: bool,
    roles: Roles,
    clock: SharedClock,
    checks: Arc<Semaphore>,
    /// The single permit for password hashing, which is deliberately slow. Password guessing can therefore
    /// use only one core, and does not delay other methods.
    hashes: Arc<Semaphore>,
}

impl Authenticator {
    /// Creates an authenticator and loads the configured key and password files. Blocks on file IO.
    pub fn load(config: AuthConfig, clock: SharedClock) -> Result<Self, ConfigError> {
        let tokens = config.tokens.map(|tokens| Tokens::load(tokens, clock.clone())).transpose()?;
        Ok(Self {
            tokens: tokens.map(Arc::new),
            passwords: config.passwords.map(Passwords::load).transpose()?.map(Arc::new),
            certificates: config.certificates,
            roles: config.roles,
            clock,
            checks: Arc::new(Semaphore::new(CONCURRENT_CHECKS_MAX)),
            hashes: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the roles that get their permissions from the configuration.
    pub fn roles(&self) -> &Roles {
        &self.roles
    }

    /// Returns a password as a token, if it has that form and tokens are enabled. Nothing is verified.
    pub fn token_in(&self, password: &[u8]) -> Option<Credentials> {
        (self.tokens.is_some() && tokens::is_token(password))
            .then(|| Credentials::of_method("token", password))
    }

    /// Verifies a peer's credentials and returns its identity. Invalid credentials are rejected, and never
    /// treated as anonymous. Cancel-safe.
    #[crate::boxed]
    pub async fn authenticate(&self, credentials: &Credentials, link: &Link) -> Result<Identity, Rejected> {
        let identity = match (credentials.clone(), self.tokens.clone(), self.passwords.clone()) {
            (Credentials::Token(token), Some(tokens), _) => tokens.verify(&token, &self.checks).await?,
            (Credentials::Basic(login), _, Some(passwords)) => {
                let attempt = run_blocking(&self.checks, move || passwords.attempt(&login)).await??;
                match attempt.verify_cached() {
                    Some(outcome) => outcome?,
                    None => run_blocking(&self.hashes, move || attempt.verify()).await??,
                }
            }
            _ => self.authenticate_link(link)?,
        };
        check_role(&identity.role)?;
        Ok(identity)
    }

    fn authenticate_link(&self, link: &Link) -> Result<Identity, Rejected> {
        match (link.certificate.as_ref().filter(|_| self.certificates), &self.roles.anonymous) {
            (Some(certificate), _) if certificate.expires_ms <= self.clock.unix_ms() => {
                Err(Rejected::Invalid("the certificate has expired"))
            }
            (Some(certificate), _) => {
                Ok(Identity { role: certificate.name.clone(), expires_ms: Some(certificate.expires_ms) })
            }
            (None, Some(role)) => Ok(Identity { role: role.clone(), expires_ms: None }),
            (None, None) => {
                let methods = [
                    self.tokens.is_some().then_some("a token"),
                    self.passwords.is_some().then_some("a password"),
                    self.certificates.then_some("a client certificate with a common name"),
                ];
                Err(Rejected::Missing(methods.into_iter().flatten().collect::<Vec<_>>().join(" or ")))
            }
        }
    }
}

/// Validates a role name.
pub fn check_role(role: &str) -> Result<(), Rejected> {
    if (1..=ROLE_BYTES_MAX).contains(&role.len()) && role.trim() == role && !role.contains(char::is_control) {
        Ok(())
    } else {
        Err(Rejected::Invalid(
            "a role must have 1 to 1024 printable characters and no leading or trailing whitespace",
        ))
    }
}

/// Runs `work` on a blocking thread under one of `permits`. The permit is held until the work ends, even if
/// the caller is cancelled.
async fn run_blocking<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Rejected> {
    let permit = permits.clone().acquire_owned().await;
    let done = tokio::task::spawn_blocking(move || (work(), permit).0).await;
    done.map_err(|_| Rejected::Unavailable("the check was interrupted"))
}
