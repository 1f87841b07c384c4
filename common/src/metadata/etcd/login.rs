//! Logs in to etcd whenever a request is rejected because it has no valid auth token.
//!
//! A token becomes invalid when it expires, when a member restarts, and, for a JWT, when any user is changed.
//! The password file is read for every login.

use super::config::{EtcdConfig, EtcdUser};
use super::failure;
use super::link::with_timeout;
use crate::clock::SharedClock;
use etcd_client::{Client, Error};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// Backoff after a rejected login. Each login costs etcd about 0.1 s of CPU time, and without a backoff every
/// caller would attempt one.
const LOGIN_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout for a login request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The credentials and login state of an etcd client. Clones share the same state.
#[derive(Clone)]
pub(super) struct Login {
    client: Client,
    user: Option<EtcdUser>,
    password_file: Option<PathBuf>,
    clock: SharedClock,
    /// Number of successful logins so far.
    count: Arc<AtomicU64>,
    /// The time and status of the last rejected login. The lock is held during a login.
    refused: Arc<Mutex<Option<(Duration, tonic::Status)>>>,
}

impl Login {
    pub(super) fn new(config: &EtcdConfig, client: Client, clock: SharedClock) -> Self {
        let user = config.user.clone();
        let password_file = config.password_file.clone();
        Self { client, user, password_file, clock, count: Arc::default(), refused: Arc::default() }
    }

    /// Returns the number of successful logins. Read it before sending a request, and pass it to
    /// [`relogin`](Self::relogin) if that request fails.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Returns whether logging in again may fix this error.
    pub(super) fn helps_after(&self, error: &Error) -> bool {
        self.user.is_some() && failure::logged_out(error)
    }

    /// Logs in, unless another caller has done so since the login count was `count`.
    pub(super) async fn relogin(&self, count: u64) -> Result<(), Error> {
        // The lock is taken in a task of its own. A caller that stopped polling would otherwise hold up every request.
        let login = self.clone();
        let outcome = tokio::spawn(async move { login.log_in_once(count).await }).await;
        outcome.unwrap_or_else(|error| {
            Err(tonic::Status::unavailable(format!("the login has ended: {error}")).into())
        })
    }

    async fn log_in_once(&self, count: u64) -> Result<(), Error> {
        let mut refused = self.refused.lock().await;
        if self.count() != count {
            return Ok(());
        }
        if let Some((at, status)) = &*refused
            && self.clock.now() < *at + LOGIN_BACKOFF
        {
            return Err(Error::GRpcStatus(status.clone()));
        }
        let user = self.user.as_ref().map(|user| (user.name.clone(), self.password(user)));
        // All clones of the client share the new token.
        let mut client = self.client.clone();
        let response = with_timeout(&*self.clock, REQUEST_TIMEOUT, client.update_user(user)).await;
        let outcome =
            response.unwrap_or_else(|| Err(tonic::Status::unavailable("the login request timed out").into()));
        *refused = match &outcome {
            Ok(()) => {
                self.count.fetch_add(1, Ordering::AcqRel);
                None
            }
            Err(Error::GRpcStatus(status)) if failure::wrong_password(status) => {
                if refused.is_none() {
                    tracing::error!("{}", failure::WRONG_PASSWORD);
                }
                Some((self.clock.now(), status.clone()))
            }
            Err(_) => None,
        };
        outcome
    }

    /// Returns the current content of the password file, or the configured password if there is no usable
    /// file.
    fn password(&self, user: &EtcdUser) -> String {
        let file = self.password_file.as_ref();
        let written = file.and_then(|file| std::fs::read(file).ok());
        let password = written.and_then(|bytes| crate::text::password(&bytes).ok());
        password.unwrap_or_else(|| user.password.clone())
    }
}
