//! Authentication: credentials in, a role out. Tokens, passwords and client certificates, several at once.
//!
//! Called by every port of brokers and bookies. It must never know what a role was granted, and never puts a secret into an error or
//! a log.

mod apr1;
mod config;
mod credentials;
mod key_set;
pub mod keys;
mod passwords;
mod provider;
mod published;
mod signatures;
#[cfg(test)]
mod tests;
pub mod tokens;

use std::sync::Arc;

use tokio::sync::Semaphore;

pub use self::config::{AuthConfig, ConfigError, Roles, TokenConfig};
pub use self::credentials::{Credentials, CredentialsFrom};
use self::passwords::Passwords;
use self::tokens::Tokens;
use crate::clock::SharedClock;
use crate::net::Link;

/// Credentials that are looked at at a time, each on a thread.
const CHECKS_MAX: usize = 8;
/// Roles stand in logs and headers.
const ROLE_BYTES_MAX: usize = 1024;

/// Who a peer has proved to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// What permissions are granted to.
    pub role: String,
    /// When the proof ends, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

/// Why a peer was not admitted. The text is for the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// It sent nothing that is taken here; with the methods that are.
    #[error("authentication is required: use {0}")]
    Missing(String),
    /// Trying the same again is of no use.
    #[error("authentication failed: {0}")]
    Invalid(&'static str),
    /// The credentials may be good, but cannot be checked now. Report this as a retriable error, and keep open sessions.
    #[error("credentials cannot be checked now: {0}; try again")]
    Unavailable(&'static str),
}

/// Checks credentials. Shared by all ports of a process.
pub struct Authenticator {
    tokens: Option<Arc<Tokens>>,
    passwords: Option<Arc<Passwords>>,
    certificates: bool,
    roles: Roles,
    clock: SharedClock,
    checks: Arc<Semaphore>,
    /// Hashing a password is slow on purpose: guesses get one core, and hold up no other method.
    hashes: Arc<Semaphore>,
}

impl Authenticator {
    /// Reads the files; an error tells what to correct. Blocks for as long as the file system does.
    pub fn load(config: AuthConfig, clock: SharedClock) -> Result<Self, ConfigError> {
        let tokens = config.tokens.map(|tokens| Tokens::load(tokens, clock.clone())).transpose()?;
        Ok(Self {
            tokens: tokens.map(Arc::new),
            passwords: config.passwords.map(Passwords::load).transpose()?.map(Arc::new),
            certificates: config.certificates,
            roles: config.roles,
            clock,
            checks: Arc::new(Semaphore::new(CHECKS_MAX)),
            hashes: Arc::new(Semaphore::new(1)),
        })
    }

    /// The roles that the configuration gives rights to.
    pub fn roles(&self) -> &Roles {
        &self.roles
    }

    /// Who the peer is. Wrong credentials are refused, and never taken for none. Cancel-safe.
    pub async fn authenticate(&self, credentials: &Credentials, link: &Link) -> Result<Identity, Rejected> {
        let identity = match (credentials.clone(), self.tokens.clone(), self.passwords.clone()) {
            (Credentials::Token(token), Some(tokens), _) => tokens.verify(&token, &self.checks).await?,
            (Credentials::Basic(login), _, Some(passwords)) => {
                let attempt = on_a_thread(&self.checks, move || passwords.attempt(&login)).await??;
                match attempt.remembered() {
                    Some(identity) => identity,
                    None => on_a_thread(&self.hashes, move || attempt.verify()).await??,
                }
            }
            _ => self.by_link(link)?,
        };
        check_role(&identity.role)?;
        Ok(identity)
    }

    fn by_link(&self, link: &Link) -> Result<Identity, Rejected> {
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

/// Refuses what cannot be the name of a role.
pub fn check_role(role: &str) -> Result<(), Rejected> {
    match (1..=ROLE_BYTES_MAX).contains(&role.len())
        && role.trim() == role
        && !role.contains(char::is_control)
    {
        true => Ok(()),
        false => {
            Err(Rejected::Invalid("a role has 1 to 1024 printable characters, and no space around them"))
        }
    }
}

/// The place is held until the work ends, also when the caller has left.
async fn on_a_thread<T: Send + 'static>(
    places: &Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Rejected> {
    let place = places.clone().acquire_owned().await;
    let done = tokio::task::spawn_blocking(move || (work(), place).0).await;
    done.map_err(|_| Rejected::Unavailable("the check was cut short"))
}
