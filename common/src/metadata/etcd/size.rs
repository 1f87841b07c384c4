//! Measures what etcd stores: the number of keys below a prefix, and the size and the quota of its database.
//!
//! etcd's status has the quota only since 3.6, and in 3.6.0 to 3.6.11 only `root` may read it. The metrics that every member
//! serves at its client address supply what the status lacks.

use std::time::Duration;

use etcd_client::{GetOptions, GetResponse, KvClient};
use parking_lot::Mutex;

use super::failure::{self, Retry};
use super::link::{Link, with_timeout};
use crate::metadata::{MetadataError, Result, Space};
use crate::net::tls::TlsClientConfig;

/// Timeout for reading the status, and for reading the metrics.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the quota from the metrics is reused, because they take about 150 KB.
const QUOTA_AGE_MAX: Duration = Duration::from_secs(60);
const USED_METRIC: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
const QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes";

/// Implements [`MetadataStore::count`](crate::metadata::MetadataStore::count). etcd counts in its index, and reads no value.
pub(super) async fn count(link: &Link, prefix: &str) -> Result<u64> {
    let options = || GetOptions::new().with_prefix().with_count_only();
    let read = |mut kv: KvClient| async move { kv.get(prefix, Some(options())).await };
    let response: GetResponse = link.send(Retry::Always, read).await?;
    Ok(u64::try_from(response.count()).unwrap_or(0))
}

/// Reads the size and the quota of the member that currently receives a store's requests.
#[derive(Debug)]
pub(super) struct SizeReader {
    endpoints: Vec<String>,
    tls_files: Option<TlsClientConfig>,
    cached_quota: Mutex<Option<CachedQuota>>,
}

#[derive(Clone, Copy, Debug)]
struct CachedQuota {
    bytes: i64,
    expires_at: Duration,
}

/// The figures as etcd reports them. A negative quota means that there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Size {
    used_bytes: i64,
    quota_bytes: i64,
}

impl SizeReader {
    pub(super) fn new(endpoints: Vec<String>, tls_files: Option<TlsClientConfig>) -> Self {
        Self { endpoints, tls_files, cached_quota: Mutex::default() }
    }

    /// Implements [`MetadataStore::space`](crate::metadata::MetadataStore::space).
    pub(super) async fn read(&self, link: &Link) -> Result<Option<Space>> {
        let mut maintenance = link.client().maintenance_client();
        let status = with_timeout(&**link.clock(), REQUEST_TIMEOUT, maintenance.status()).await;
        let size = match status {
            Some(Ok(status)) => {
                let quota_bytes = match status.db_size_quota() {
                    0 => self.quota_from_metrics(link).await?,
                    bytes => bytes,
                };
                Size { used_bytes: status.raft_used_db_size(), quota_bytes }
            }
            Some(Err(error)) if failure::denied(&error) => self.read_metrics(link).await?,
            Some(Err(error)) => return Err(failure::describe(error)),
            None => return Err(MetadataError::Unavailable("etcd: the status request timed out".into())),
        };
        let used_bytes = u64::try_from(size.used_bytes).unwrap_or(0);
        Ok(u64::try_from(size.quota_bytes).ok().map(|quota_bytes| Space { used_bytes, quota_bytes }))
    }

    async fn quota_from_metrics(&self, link: &Link) -> Result<i64> {
        let now = link.clock().now();
        let cached = *self.cached_quota.lock();
        if let Some(cached) = cached.filter(|cached| now < cached.expires_at) {
            return Ok(cached.bytes);
        }
        let bytes = self.read_metrics(link).await?.quota_bytes;
        *self.cached_quota.lock() = Some(CachedQuota { bytes, expires_at: now + QUOTA_AGE_MAX });
        Ok(bytes)
    }

    async fn read_metrics(&self, link: &Link) -> Result<Size> {
        let url = format!("{}/metrics", self.endpoints[link.context().member().0]);
        let failed = |reason: String| MetadataError::Refused(format!("etcd: cannot read {url}: {reason}"));
        let fetched_url = url.clone();
        let tls_files = self.tls_files.clone();
        let fetched = tokio::task::spawn_blocking(move || fetch(&fetched_url, tls_files)).await;
        let text =
            fetched.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
        parse(&text).ok_or_else(|| failed("the metrics have no size or no quota".into()))
    }
}

/// Returns the text at a URL. Blocks.
fn fetch(url: &str, tls_files: Option<TlsClientConfig>) -> std::result::Result<String, tower::BoxError> {
    let http = ureq::Agent::config_builder()
        .max_redirects(0)
        .proxy(None)
        .timeout_global(Some(REQUEST_TIMEOUT))
        .build();
    let agent: ureq::Agent = match tls_files {
        Some(files) => files.https_agent(http)?,
        None if url.starts_with("https://") => return Err("the TLS settings name no files".into()),
        None => http.into(),
    };
    Ok(agent.get(url).call()?.into_body().read_to_string()?)
}

fn parse(metrics: &str) -> Option<Size> {
    let gauge = |name: &str| {
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.trim().parse::<f64>().ok().map(|value| value as i64)
    };
    Some(Size {
        used_bytes: gauge(USED_METRIC)?,
        quota_bytes: gauge(QUOTA_METRIC).filter(|bytes| *bytes != 0)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_give_the_size_only_together_with_the_quota() {
        let used = format!("# TYPE {USED_METRIC} gauge\n{USED_METRIC} 16384\n");
        let both = format!("{used}{QUOTA_METRIC} 4.294967296e+09\n");
        assert_eq!(parse(&both), Some(Size { used_bytes: 16_384, quota_bytes: 4 << 30 }));
        assert_eq!(parse(&used), None);
        assert_eq!(parse(&format!("{used}{QUOTA_METRIC} 0\n")), None);
    }
}
