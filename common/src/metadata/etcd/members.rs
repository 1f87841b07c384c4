//! Selects the etcd member that receives requests. All requests go to one member until it fails, and then to
//! the next.
//!
//! The first failed request switches all later ones, so a dead member costs only one failed attempt. No
//! connections to the other members are opened in advance.

use super::super::{MetadataError, Result};
use super::config::EtcdConfig;
use super::tls;
use crate::net::tls::TlsClientConfig;
use futures::future::BoxFuture;
use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, Service, ServiceExt as _};

/// Timeout for connecting to a member, after which the next member is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of keep-alive pings on a connection with active requests or watches. etcd allows one ping per 5
/// s, and closes connections that ping more often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// Timeout for a keep-alive ping, after which the connection is closed.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The etcd members, presented to the etcd client as a single gRPC service. Clones share the same state.
#[derive(Clone, Debug)]
pub(super) struct Members {
    all: Arc<[Channel]>,
    current: Arc<AtomicUsize>,
}

/// The index of one etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Member(pub(super) usize);

impl Members {
    /// Creates a lazy channel to each member without connecting. Must be called in a tokio runtime.
    pub(super) fn new(config: &EtcdConfig, tls_files: Option<TlsClientConfig>) -> Result<Self> {
        check_schemes(&config.endpoints, tls_files.is_some() || config.tls.is_some())?;
        let client = tls::client(config, tls_files);
        let client = client.map_err(|error| MetadataError::Refused(format!("etcd: {error}")))?.map(Arc::new);
        let channel = |url: &String| -> std::result::Result<Channel, tonic::transport::Error> {
            let endpoint = Endpoint::from_shared(url.clone())?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                .keep_alive_while_idle(false);
            Ok(match &client {
                Some(client) => tls::channel(endpoint, Arc::clone(client)),
                None => endpoint.connect_lazy(),
            })
        };
        let all = config.endpoints.iter().map(channel).collect::<std::result::Result<Vec<_>, _>>();
        let all = all.map_err(|error| MetadataError::Refused(format!("etcd: {error}")))?;
        // A random first member spreads processes over the cluster. It does not come from `Random`, because
        // simulations need not reproduce it.
        let any = usize::try_from(RandomState::new().build_hasher().finish() >> 32).unwrap_or(0);
        let current = Arc::new(AtomicUsize::new(any % all.len().max(1)));
        Ok(Self { all: all.into(), current })
    }

    /// Returns the member that currently receives requests.
    pub(super) fn current(&self) -> Member {
        Member(self.current.load(Ordering::Relaxed))
    }

    /// Sends all later requests to the next member, unless another caller has already switched away from
    /// `member`.
    pub(super) fn fail_over(&self, member: Member) {
        let next = (member.0 + 1) % self.all.len();
        let _ = self.current.compare_exchange(member.0, next, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl Service<Request<Body>> for Members {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, std::result::Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.all[self.current().0].clone();
        Box::pin(async move { channel.oneshot(request).await.map_err(Into::into) })
    }
}

fn check_schemes(endpoints: &[String], has_tls: bool) -> Result<()> {
    let secure = endpoints.iter().filter(|endpoint| endpoint.starts_with("https://")).count();
    let refused = |reason: &str| Err(MetadataError::Refused(format!("etcd: {reason}")));
    if endpoints.is_empty() {
        return refused("no endpoint is configured");
    }
    if has_tls && secure < endpoints.len() {
        return refused("TLS is configured, so all endpoints must use https://");
    }
    if !has_tls && secure > 0 {
        return refused("https:// endpoints need a CA certificate; see --metadata-ca");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_failures_of_a_member_cause_one_failover() {
        let urls = ["a", "b", "c"].map(|host| format!("http://{host}:1"));
        let members = Members::new(&EtcdConfig::new(urls.to_vec()), None).expect("members");
        let first = members.current();
        members.fail_over(first);
        let second = members.current();
        members.fail_over(first);
        assert_eq!(members.current(), second);
        assert_ne!(first, second);
        members.fail_over(second);
        members.fail_over(members.current());
        assert_eq!(members.current(), first);
    }
}
