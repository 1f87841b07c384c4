//! Sends requests to the etcd cluster with timeouts and retries on other members, and tracks the revisions in
//! the responses.

use super::super::{MetadataError, Result};
use super::config::EtcdConfig;
use super::failure::{self, Retry, compacted, describe};
use super::history::{ClusterView, History};
use super::login::Login;
use super::members::{Member, Members};
use super::space::SpaceAlarm;
use crate::backoff::Backoff;
use crate::clock::SharedClock;
use etcd_client::{
    Channel, Client, ConnectOptions, Error, GetOptions, GetResponse, KvClient, ResponseHeader, TxnResponse,
};
use std::fmt;
use std::pin::pin;
use std::time::Duration;
use tower::util::BoxCloneSyncService;

/// Timeout for one attempt. After it, a request that may be retried is sent to another member.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// The backoff between two attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// Maximum size of an etcd response. Fits a page of values at etcd's default limit of 1.5 MiB each, and a
/// thousand missed changes, which etcd sends to a watch in one message.
pub(super) const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// The key that is read to learn the current revision. It does not need to exist.
const ROOT: &str = "/";

/// A connected etcd client with failover, login and retry handling. Clones share the same connection.
#[derive(Clone)]
pub(super) struct Link {
    client: Client,
    kv: KvClient,
    members: Members,
    login: Login,
    history: History,
    space: SpaceAlarm,
    clock: SharedClock,
    limit: Duration,
}

/// A response from etcd that may carry the cluster's current revision.
pub(super) trait EtcdResponse {
    /// Returns the response header if the response is linearizable, so that its revision is the cluster's
    /// newest.
    fn newest(&self) -> Option<&ResponseHeader>;
}

impl EtcdResponse for GetResponse {
    fn newest(&self) -> Option<&ResponseHeader> {
        self.header()
    }
}

impl EtcdResponse for TxnResponse {
    fn newest(&self) -> Option<&ResponseHeader> {
        self.header()
    }
}

/// The client's state when a request was sent, which is needed to interpret the request's outcome.
#[derive(Clone, Copy)]
pub(super) struct RequestContext {
    member: Member,
    logins: u64,
    known: ClusterView,
}

impl RequestContext {
    pub(super) fn member(self) -> Member {
        self.member
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Link").field("known", &self.history.known()).finish_non_exhaustive()
    }
}

impl Link {
    /// Connects to the cluster, logs in if etcd requires it, and reads the current revision.
    pub(super) async fn connect(config: &EtcdConfig, members: Members, clock: SharedClock) -> Result<Self> {
        let channel = Channel::Custom(BoxCloneSyncService::new(members.clone()));
        // With this option, a member that is partitioned from the leader fails requests and watches at once
        // instead of hanging.
        let options = ConnectOptions::new().with_require_leader(true);
        let client = Client::from_channel(channel, Some(options)).await.map_err(describe)?;
        let kv = client.kv_client().max_decoding_message_size(RESPONSE_BYTES_MAX);
        let login = Login::new(config, client.clone(), clock.clone());
        let history = History::default();
        let space = SpaceAlarm::default();
        let link = Self { client, kv, members, login, history, space, clock, limit: config.limit };
        link.learn_revision().await?;
        Ok(link)
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn clock(&self) -> &SharedClock {
        &self.clock
    }

    pub(super) fn history(&self) -> &History {
        &self.history
    }

    pub(super) fn space(&self) -> &SpaceAlarm {
        &self.space
    }

    /// Returns the total timeout of an operation, including retries.
    pub(super) fn limit(&self) -> Duration {
        self.limit
    }

    /// Reads and returns the cluster's current revision.
    pub(super) async fn learn_revision(&self) -> Result<i64> {
        Ok(self.newest_header().await?.revision())
    }

    /// Returns the header of a linearizable read.
    pub(super) async fn newest_header(&self) -> Result<ResponseHeader> {
        self.send(Retry::Always, read_newest).await?.take_header().ok_or_else(no_header)
    }

    /// Makes one attempt at a linearizable read, which succeeds only once the member has caught up.
    pub(super) async fn read_newest(&self) -> std::result::Result<(), Error> {
        let context = self.context();
        let response = read_newest(self.kv.clone()).await?;
        self.learn(context, &response);
        Ok(())
    }

    /// Sends a request, and retries until it succeeds, fails permanently or times out. The closure makes one
    /// attempt.
    ///
    /// A request's future has several KiB, so it is boxed here. Most callers never send one, because they share another's.
    pub(super) async fn send<T: EtcdResponse, F>(
        &self,
        retry: Retry,
        request: impl Fn(KvClient) -> F,
    ) -> Result<T>
    where
        F: Future<Output = std::result::Result<T, Error>>,
    {
        Box::pin(self.send_with_retries(retry, request)).await.map_err(RequestFailure::into_metadata_error)
    }

    /// Sends a read at a fixed revision like [`send`](Self::send). Returns `None` if that revision has been
    /// compacted.
    pub(super) async fn send_at_revision<T: EtcdResponse, F>(
        &self,
        request: impl Fn(KvClient) -> F,
    ) -> Result<Option<T>>
    where
        F: Future<Output = std::result::Result<T, Error>>,
    {
        match Box::pin(self.send_with_retries(Retry::Always, request)).await {
            Ok(response) => Ok(Some(response)),
            Err(RequestFailure::Error(error)) if compacted(&error) => Ok(None),
            Err(failed) => Err(failed.into_metadata_error()),
        }
    }

    /// Captures the client's current state. Call this before each attempt.
    pub(super) fn context(&self) -> RequestContext {
        RequestContext {
            member: self.members.current(),
            logins: self.login.count(),
            known: self.history.known(),
        }
    }

    fn learn(&self, context: RequestContext, response: &impl EtcdResponse) {
        if let Some(header) = response.newest() {
            self.history.observe(context.known, header);
        }
    }

    /// Prepares a retry by logging in again or switching to the next member. Returns `Ok` with the original
    /// error, or `Err` with the login's error if the login failed.
    pub(super) async fn prepare_retry(
        &self,
        context: RequestContext,
        error: Error,
    ) -> std::result::Result<Error, Error> {
        self.space.failed(&error);
        let outcome = if self.login.helps_after(&error) {
            self.login.relogin(context.logins).await.map(|()| error)
        } else {
            Ok(error)
        };
        let (Ok(last) | Err(last)) = &outcome;
        if failure::may_be_members_fault(last) {
            self.members.fail_over(context.member);
        }
        outcome
    }

    /// Switches to the next member after the one in `context` did not respond.
    pub(super) fn fail_over(&self, context: RequestContext) {
        self.members.fail_over(context.member);
    }

    /// Retries a request until the operation's timeout. Then returns the last error, which is more
    /// informative than a plain timeout.
    async fn send_with_retries<T: EtcdResponse, F>(
        &self,
        retry: Retry,
        request: impl Fn(KvClient) -> F,
    ) -> std::result::Result<T, RequestFailure>
    where
        F: Future<Output = std::result::Result<T, Error>>,
    {
        let end = self.clock.now() + self.limit;
        let mut failed = RequestFailure::TimedOut(self.limit);
        let mut backoff = BACKOFF;
        loop {
            let left = end.saturating_sub(self.clock.now());
            if left.is_zero() {
                return Err(failed);
            }
            let context = self.context();
            match self.attempt(context, retry, left, request(self.kv.clone())).await {
                Some(Ok(response)) => {
                    self.learn(context, &response);
                    return Ok(response);
                }
                Some(Err(error)) => match self.prepare_retry(context, error).await {
                    Ok(error) if retry.after(&error) || self.login.helps_after(&error) => {
                        failed = RequestFailure::Error(error);
                    }
                    Err(error) if failure::transient(&error) => failed = RequestFailure::Error(error),
                    Ok(error) | Err(error) => return Err(RequestFailure::Error(error)),
                },
                None if retry == Retry::IfNotApplied => return Err(failed),
                None => {}
            }
            self.clock.sleep(backoff.after_failure().min(left)).await;
        }
    }

    /// Runs one attempt, and returns `None` on timeout. A request that may be retried times out after
    /// [`ATTEMPT_TIMEOUT`]; any other gets all the remaining time.
    async fn attempt<T>(
        &self,
        context: RequestContext,
        retry: Retry,
        left: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let mut request = pin!(request);
        let outcome = with_timeout(&*self.clock, left.min(ATTEMPT_TIMEOUT), request.as_mut()).await;
        if outcome.is_some() {
            return outcome;
        }
        self.fail_over(context);
        match retry {
            Retry::Always => None,
            Retry::IfNotApplied => {
                with_timeout(&*self.clock, left.saturating_sub(ATTEMPT_TIMEOUT), request).await
            }
        }
    }
}

async fn read_newest(mut kv: KvClient) -> std::result::Result<GetResponse, Error> {
    kv.get(ROOT, Some(GetOptions::new().with_count_only())).await
}

pub(super) fn no_header() -> MetadataError {
    MetadataError::Corrupt("etcd: a response has no header".into())
}

/// The reason why all attempts of a request failed.
enum RequestFailure {
    /// The error of the last failed attempt.
    Error(Error),
    /// Every attempt timed out. The value is the total timeout.
    TimedOut(Duration),
}

impl RequestFailure {
    fn into_metadata_error(self) -> MetadataError {
        match self {
            RequestFailure::Error(error) => describe(error),
            RequestFailure::TimedOut(limit) => {
                MetadataError::Unavailable(format!("etcd: no response within {limit:?}"))
            }
        }
    }
}

/// Runs `future` with a timeout, and returns `None` if `limit` elapses first.
pub(super) async fn with_timeout<T>(
    clock: &dyn crate::clock::Clock,
    limit: Duration,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        outcome = future => Some(outcome),
        () = clock.sleep(limit) => None,
    }
}
