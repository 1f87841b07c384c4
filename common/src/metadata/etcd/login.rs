//! Logging in to etcd, whenever a request is refused for want of a valid token.
//!
//! Tokens end with their time, with a restart of a member, and (JWT) with any change of any user. The
//! password is read from its file each time.

use super::config::{EtcdConfig, EtcdUser};
use super::failure;
use super::link::within;
use crate::clock::SharedClock;
use etcd_client::{Client, Error};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

/// After a refused login. Each costs etcd a tenth of a second of CPU, and every caller would try.
const PAUSE: Duration = Duration::from_secs(1);

/// For the answer of a member.
const ANSWER_MAX: Duration = Duration::from_secs(4);

/// How this process proves who it is. Clones share it.
#[derive(Clone)]
pub(super) struct Login {
    client: Client,
    user: Option<EtcdUser>,
    password_file: Option<PathBuf>,
    clock: SharedClock,
    /// Successful logins so far.
    times: Arc<AtomicU64>,
    /// Locked during a login: when the last one was refused, and why.
    refused: Arc<Mutex<Option<(Duration, tonic::Status)>>>,
}

impl Login {
    pub(super) fn new(config: &EtcdConfig, client: Client, clock: SharedClock) -> Self {
        let (user, password_file) = (config.user.clone(), config.password_file.clone());
        Self { client, user, password_file, clock, times: Arc::default(), refused: Arc::default() }
    }

    /// Successful logins so far. Take it before a request that [`again`](Self::again) may follow.
    pub(super) fn times(&self) -> u64 {
        self.times.load(Ordering::Acquire)
    }

    /// Whether a login may help after this error.
    pub(super) fn helps_after(&self, error: &Error) -> bool {
        self.user.is_some() && failure::logged_out(error)
    }

    /// Logs in, unless another caller has since the count was `times`.
    pub(super) async fn again(&self, times: u64) -> Result<(), Error> {
        let mut refused = self.refused.lock().await;
        if self.times() != times {
            return Ok(());
        }
        if let Some((at, said)) = &*refused
            && self.clock.now() < *at + PAUSE
        {
            return Err(Error::GRpcStatus(said.clone()));
        }
        let user = self.user.as_ref().map(|user| (user.name.clone(), self.password(user)));
        // It is kept by all clones of the client.
        let mut client = self.client.clone();
        let answer = within(&*self.clock, ANSWER_MAX, client.update_user(user)).await;
        let outcome =
            answer.unwrap_or_else(|| Err(tonic::Status::unavailable("no answer to a login").into()));
        *refused = match &outcome {
            Ok(()) => {
                self.times.fetch_add(1, Ordering::AcqRel);
                None
            }
            Err(Error::GRpcStatus(said)) if failure::wrong_password(said) => {
                if refused.is_none() {
                    tracing::error!("{}", failure::WRONG_PASSWORD);
                }
                Some((self.clock.now(), said.clone()))
            }
            Err(_) => None,
        };
        outcome
    }

    /// The file may have been written since the start.
    fn password(&self, user: &EtcdUser) -> String {
        let file = self.password_file.as_ref();
        let written = file.and_then(|file| std::fs::read(file).ok());
        let written = written.as_deref().and_then(crate::text::decode);
        written.map_or_else(|| user.password.clone(), |text| text.trim_end_matches(['\r', '\n']).to_owned())
    }
}
