//! Implements the metadata store on an etcd cluster, with keys laid out as Pulsar stores them there.
//!
//! Every role of a cluster calls it through [`MetadataStore`]. It must never wait without a timeout, never
//! retry a write that etcd may have received, and never report an unreachable cluster as empty.

mod combiner;
mod config;
mod failure;
mod history;
mod lease;
mod link;
mod login;
mod members;
mod progress;
mod range;
mod size;
mod space;
mod tls;
mod transaction;
mod version;
mod watch;

pub use config::{EtcdConfig, EtcdTls, EtcdUrlError, EtcdUser};

use super::lease::Lease;
use super::ops::{Op, Value, Version};
use super::tree::check_key;
use super::watch::Watch;
use super::{MetadataError, MetadataStore, Result, Space};
use crate::clock::SharedClock;
use crate::net::tls::TlsClientConfig;
use crate::shutdown::Signal;
use combiner::{Combiner, Part, Sending, wrong_response};
use etcd_client::{KvClient, ResponseHeader, TxnOpResponse, TxnResponse};
use failure::Retry;
use futures::future::BoxFuture;
use link::Link;
use progress::Watches;
use size::SizeReader;
use std::time::Duration;
use transaction::Plan;

/// A client of an etcd cluster. Dropping it ends its watches. Leases end when their own handles are dropped.
///
/// A write whose response is lost is not retried, and returns [`MetadataError::Unavailable`] because its
/// outcome is unknown. Reads are linearizable, and are retried on other members within [`EtcdConfig::limit`].
#[derive(Debug)]
pub struct EtcdStore {
    link: Link,
    reads: Combiner,
    writes: Combiner,
    watches: Watches,
    size: SizeReader,
    closed: Signal,
    /// The runtime that runs the tasks of watches and leases, regardless of which runtime the caller uses.
    runtime: tokio::runtime::Handle,
}

impl EtcdStore {
    /// Connects to any member of the cluster. Fails after about [`EtcdConfig::limit`] if no member responds.
    /// Must be called in a tokio runtime with time and IO enabled.
    #[crate::boxed]
    pub async fn connect(config: &EtcdConfig, clock: SharedClock) -> Result<Self> {
        Self::connect_with_files(config, None, clock).await
    }

    /// Connects like [`connect`](Self::connect). If `tls_files` are given, they take the place of [`EtcdConfig::tls`], and
    /// are reread for each new connection.
    #[crate::boxed]
    pub async fn connect_with_files(
        config: &EtcdConfig,
        tls_files: Option<TlsClientConfig>,
        clock: SharedClock,
    ) -> Result<Self> {
        let size = SizeReader::new(config.endpoints.clone(), tls_files.clone());
        let link = Link::connect(config, members::Members::new(config, tls_files)?, clock).await?;
        let closed = Signal::new();
        let runtime = tokio::runtime::Handle::current();
        let watched = link.clone();
        let end = closed.clone();
        let watches = Watches::new(&link);
        let checks = watches.clone().keep_checking(link.clone());
        runtime.spawn(async move {
            tokio::select! {
                () = space::watch(watched) => {}
                () = checks => {}
                () = end.triggered() => {}
            }
        });
        let reads = Combiner::start(link.clone(), Retry::Always);
        let writes = Combiner::start(link.clone(), Retry::IfNotApplied);
        Ok(Self { link, reads, writes, watches, size, closed, runtime })
    }

    fn start_watch(&self, scope: watch::Scope) -> Watch {
        watch::start(self.link.clone(), &self.watches, scope, self.closed.clone(), &self.runtime)
    }

    async fn commit(&self, ops: Vec<Op>) -> Result<Vec<Option<Version>>> {
        if ops.is_empty() {
            return Ok(Vec::new());
        }
        let plan = Plan::new(ops)?;
        let request = plan.request();
        let send = |mut kv: KvClient| {
            let request = request.clone();
            async move { kv.txn(request).await }
        };
        // Some versions of etcd do not apply their size quota to the parts of a transaction.
        let was_full = self.link.space().is_full();
        let part = || if was_full { None } else { Part::write(plan.ops(), &request) };
        let (response, revision) = match self.writes.send(part).await? {
            Sending::Alone { _permit } => {
                let response: TxnResponse = self.link.send(Retry::IfNotApplied, send).await?;
                let revision = response.header().map(ResponseHeader::revision);
                (response, revision)
            }
            Sending::Combined { response, revision } => match *response {
                TxnOpResponse::Txn(response) => (response, Some(revision)),
                _ => return Err(wrong_response()),
            },
        };
        if response.succeeded() {
            if was_full && plan.ops().iter().any(|op| matches!(op, Op::Put { .. })) {
                self.link.space().accepted_put();
            }
            let missing = || MetadataError::Corrupt("etcd: a transaction response has no revision".into());
            Ok(plan.versions(revision.ok_or_else(missing)?))
        } else {
            Err(plan.failure_reason(response.op_responses()))
        }
    }

    async fn read(&self, key: &str) -> Result<Option<Value>> {
        check_key(key)?;
        let read = |mut kv: KvClient| async move { kv.get(key, None).await };
        let mut response = match self.reads.send(|| Some(Part::read(key))).await? {
            Sending::Alone { _permit } => self.link.send(Retry::Always, read).await?,
            Sending::Combined { response, .. } => match *response {
                TxnOpResponse::Get(response) => response,
                _ => return Err(wrong_response()),
            },
        };
        Ok(response.take_kvs().pop().map(range::value_of))
    }
}

impl Drop for EtcdStore {
    fn drop(&mut self) {
        self.closed.trigger();
    }
}

impl MetadataStore for EtcdStore {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Value>>> {
        Box::pin(self.read(key))
    }

    fn children<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(range::children(&self.link, &self.reads, key))
    }

    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, Value)>>> {
        Box::pin(range::scan(&self.link, &self.reads, prefix, start_after, limit))
    }

    fn count<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(size::count(&self.link, prefix))
    }

    fn space(&self) -> BoxFuture<'_, Result<Option<Space>>> {
        Box::pin(self.size.read(&self.link))
    }

    fn transact(&self, ops: Vec<Op>) -> BoxFuture<'_, Result<Vec<Option<Version>>>> {
        Box::pin(self.commit(ops))
    }

    fn next_sequence<'a>(&'a self, parent: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            check_key(parent)?;
            let request = transaction::counted(parent);
            let send = |mut kv: KvClient| {
                let request = request.clone();
                async move { kv.txn(request).await }
            };
            // Retrying is safe, because a number whose response was lost is simply skipped.
            let response: TxnResponse = self.link.send(Retry::Always, send).await?;
            let missing = || {
                MetadataError::Corrupt(format!(
                    "etcd: the response to a put of {parent} does not contain that key"
                ))
            };
            transaction::count(response.op_responses()).ok_or_else(missing)
        })
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.start_watch(watch::Scope::Prefix(prefix.into()))
    }

    fn watch_deletions(&self, keys: std::ops::Range<&str>) -> Watch {
        self.start_watch(watch::Scope::Deletions(keys.start.into()..keys.end.into()))
    }

    fn sync_watches<'a>(&'a self, prefixes: &'a [&'a str]) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.watches.sync(&self.link, |prefix| prefixes.contains(&prefix)))
    }

    fn detected_restores(&self) -> Option<&crate::restore_mode::DetectedRestores> {
        Some(self.link.history().detected_restores())
    }

    fn grant_lease(&self, ttl: Duration) -> BoxFuture<'_, Result<Lease>> {
        Box::pin(lease::grant(self.link.clone(), ttl, &self.runtime))
    }
}
