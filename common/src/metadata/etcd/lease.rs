//! Keeps an etcd lease alive in a background task, until the lease is revoked or may have expired.

use super::super::error::MetadataError;
use super::super::lease::{Lease, LeaseId};
use super::failure::{Retry, describe};
use super::history::ClusterView;
use super::link::{EtcdResponse, Link, RequestContext, with_timeout};
use crate::shutdown::Signal;
use etcd_client::{Error, LeaseGrantResponse, LeaseKeepAliveStream, LeaseKeeper, ResponseHeader};
use std::time::Duration;
use tokio::sync::watch;

/// Minimum lease TTL in seconds. etcd supports only whole seconds.
const TTL_MIN_S: i64 = 1;
/// Number of renewals per TTL. The lease survives the loss of two in a row.
const RENEWALS_PER_TTL: u32 = 3;
/// Delay before a failed renewal or revocation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Timeout for revoking a lease. If etcd is unavailable for longer, the lease is left to expire.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A lease grant and the time at which its request was sent. etcd starts the TTL no earlier than that.
struct Granted {
    sent: Duration,
    response: LeaseGrantResponse,
}

impl EtcdResponse for Granted {
    /// Returns `None`, because the member that granted the lease may lag behind the cluster.
    fn newest(&self) -> Option<&ResponseHeader> {
        None
    }
}

/// Grants a lease and keeps it alive on `runtime`.
pub(super) async fn grant(
    link: Link,
    ttl: Duration,
    runtime: &tokio::runtime::Handle,
) -> Result<Lease, MetadataError> {
    let seconds = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX).max(TTL_MIN_S);
    let known = link.history().known();
    // Retrying is safe, because a lease whose response was lost simply expires. The TTL counts from the
    // attempt that succeeded.
    let grant = |_| {
        let sent = link.clock().now();
        let mut leases = link.client().lease_client();
        async move { Ok(Granted { sent, response: leases.grant(seconds, None).await? }) }
    };
    let Granted { sent, response: granted } = link.send(Retry::Always, grant).await?;
    let ttl = Duration::from_secs(u64::try_from(granted.ttl()).unwrap_or(0));
    let (ended, lost) = watch::channel(false);
    let revoked = Signal::new();
    let keeper = LeaseRenewer { link, id: granted.id(), ttl, renewed: sent, known };
    runtime.spawn(keeper.run(revoked.clone(), ended));
    Ok(Lease::new(LeaseId(granted.id()), lost, move || revoked.trigger()))
}

/// The background task that renews one lease.
struct LeaseRenewer {
    link: Link,
    id: i64,
    ttl: Duration,
    /// Time at which the last successful renewal was sent. etcd restarted the TTL no earlier than that.
    renewed: Duration,
    /// The view of the cluster when the lease was granted, used to detect a restore.
    known: ClusterView,
}

impl LeaseRenewer {
    async fn run(mut self, revoked: Signal, ended: watch::Sender<bool>) {
        let history = self.link.history().clone();
        tokio::select! {
            () = revoked.triggered() => self.revoke().await,
            // After a restore, the lease may be missing or may lack keys that were written after the backup.
            // Its holder must write all keys again under a new lease.
            () = history.restored_since(self.known) => self.revoke().await,
            () = self.keep_renewing() => if revoked.is_triggered() {
                self.revoke().await;
            }
        }
        let _ = ended.send(true);
    }

    /// Returns the time for which the lease is guaranteed to stay alive. After that, another process may hold
    /// its keys.
    fn left(&self) -> Duration {
        (self.renewed + self.ttl).saturating_sub(self.link.clock().now())
    }

    /// Renews the lease repeatedly, and returns once it has expired or may have.
    async fn keep_renewing(&mut self) {
        // A member that has just started responds to renewals before it has caught up, and does not know
        // recent leases. Its report of an expiry is trusted only after it has served a linearizable read.
        let mut caught_up = false;
        loop {
            let renewed = self.renewed;
            match self.renew_over_a_stream().await {
                StreamEnd::Expired if caught_up && self.renewed == renewed => {
                    return tracing::warn!(
                        lease = self.id,
                        "the etcd lease has expired; its ephemeral keys are lost"
                    );
                }
                StreamEnd::Expired => {
                    caught_up =
                        self.await_response(self.link.context(), self.link.read_newest()).await.is_ok()
                }
                StreamEnd::Broken(reason) => {
                    tracing::debug!(lease = self.id, reason, "could not renew the etcd lease; retrying");
                    caught_up = false;
                }
            }
            if self.left().is_zero() {
                return tracing::warn!(
                    lease = self.id,
                    "etcd was unavailable for longer than the lease's TTL; treating the lease as lost"
                );
            }
            self.link.clock().sleep(RETRY_DELAY.min(self.left())).await;
        }
    }

    /// Waits for the response to a renewal request, with a timeout that leaves time to retry on another
    /// member.
    async fn await_response<T>(
        &self,
        context: RequestContext,
        response: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, StreamEnd> {
        let limit = self.left().min(self.ttl / RENEWALS_PER_TTL);
        match with_timeout(&**self.link.clock(), limit, response).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(Error::LeaseKeepAliveError(_))) => Err(StreamEnd::Expired),
            Some(Err(error)) => {
                let (Ok(error) | Err(error)) = self.link.prepare_retry(context, error).await;
                Err(StreamEnd::Broken(describe(error).to_string()))
            }
            None => {
                self.link.fail_over(context);
                Err(StreamEnd::Broken("the renewal timed out".into()))
            }
        }
    }

    async fn renew_over_a_stream(&mut self) -> StreamEnd {
        let sent = self.link.clock().now();
        let context = self.link.context();
        let mut leases = self.link.client().lease_client();
        let (mut keeper, mut responses) = match self.await_response(context, leases.keep_alive(self.id)).await
        {
            Ok(stream) => stream,
            Err(ended) => return ended,
        };
        self.renewed = sent;
        loop {
            self.link.clock().sleep(self.ttl / RENEWALS_PER_TTL).await;
            if let Err(ended) = self.renew(context, &mut keeper, &mut responses).await {
                return ended;
            }
        }
    }

    async fn renew(
        &mut self,
        context: RequestContext,
        keeper: &mut LeaseKeeper,
        responses: &mut LeaseKeepAliveStream,
    ) -> Result<(), StreamEnd> {
        let sent = self.link.clock().now();
        let exchange = async {
            match keeper.keep_alive().await {
                Ok(()) => responses.message().await,
                // The stream is closed, which does not mean that the lease has expired.
                Err(_) => Ok(None),
            }
        };
        match self.await_response(context, exchange).await? {
            Some(response) if response.ttl() > 0 => {
                self.renewed = sent;
                Ok(())
            }
            Some(_) => Err(StreamEnd::Expired),
            None => Err(StreamEnd::Broken("the etcd member closed the keep-alive stream".into())),
        }
    }

    async fn revoke(&self) {
        let mut leases = self.link.client().lease_client();
        let revoke = async {
            loop {
                let context = self.link.context();
                let error = match leases.revoke(self.id).await {
                    // The responding member may lag behind others, so a lower revision does not indicate a
                    // restore.
                    Ok(response) => {
                        let revision = response.header().map_or(0, ResponseHeader::revision);
                        return self.link.history().raise(self.known, revision);
                    }
                    Err(error) => error,
                };
                let (Ok(error) | Err(error)) = self.link.prepare_retry(context, error).await;
                match describe(error) {
                    MetadataError::LeaseLost => return,
                    error => {
                        tracing::debug!(lease = self.id, %error, "could not revoke the etcd lease; retrying")
                    }
                }
                self.link.clock().sleep(RETRY_DELAY).await;
            }
        };
        if with_timeout(&**self.link.clock(), REVOKE_TIMEOUT, revoke).await.is_none() {
            tracing::warn!(
                lease = self.id,
                "timed out revoking the etcd lease; its keys are deleted when it expires"
            );
        }
    }
}

/// The reason why a keep-alive stream ended.
enum StreamEnd {
    /// etcd does not know the lease.
    Expired,
    /// The connection or the member failed.
    Broken(String),
}
