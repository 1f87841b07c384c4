//! Checks that each etcd member has a supported version.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore};
use magnetar_common::net::tls::TlsClientConfig;
use serde_json::Value;

use super::Finding;
use crate::metadata::Settings;

const SUBJECT: &str = "etcd";
const TIMEOUT: Duration = Duration::from_secs(4);
const UPGRADE: &str = "upgrade etcd to 3.5.7 or later, or to 3.4.23 or later within 3.4; earlier versions can crash when a \
     read is cancelled";

/// Returns a finding for each member in `--metadata`. Returns none for invalid settings, which the check of etcd's reads
/// reports.
pub async fn check(settings: &Settings) -> Vec<Finding> {
    let Ok(config) = settings.config("check of etcd") else { return Vec::new() };
    let Ok(tls) = settings.tls_files() else { return Vec::new() };
    let check_member =
        async |member: &String| finding(member, version_of(member, &config, tls.clone()).await);
    join_all(config.endpoints.iter().map(check_member)).await
}

/// Asks over HTTP first, which needs no permission and which a learner answers too. The status call is for a member that
/// serves HTTP on another port.
async fn version_of(member: &str, cluster: &EtcdConfig, tls: Option<TlsClientConfig>) -> Result<String> {
    let url = format!("{member}/version");
    if let Ok(version) = tokio::task::spawn_blocking(move || version_over_http(&url, tls)).await? {
        return Ok(version);
    }
    let config = EtcdConfig { endpoints: vec![member.to_owned()], limit: TIMEOUT, ..cluster.clone() };
    let store = EtcdStore::connect(&config, Arc::new(SystemClock::default())).await?;
    Ok(store.member_version().await?)
}

fn version_over_http(url: &str, tls: Option<TlsClientConfig>) -> Result<String> {
    let http =
        ureq::Agent::config_builder().max_redirects(0).proxy(None).timeout_global(Some(TIMEOUT)).build();
    let agent = match tls {
        Some(tls) => tls.https_agent(http)?,
        None => http.into(),
    };
    let versions: Value = agent.get(url).call()?.into_body().read_json()?;
    Ok(versions["etcdserver"].as_str().context("the response has no version")?.to_owned())
}

fn finding(member: &str, version: Result<String>) -> Finding {
    let version = match version {
        Ok(version) => version,
        Err(error) => {
            return Finding::new(SUBJECT, format!("the version of member {member} is unknown: {error:#}"))
                .warn_if(true, "check that member with `etcdctl endpoint status`");
        }
    };
    let finding = Finding::new(SUBJECT, format!("member {member} runs version {version}"));
    match is_supported(&version) {
        Some(true) => finding,
        Some(false) => finding.fail(UPGRADE),
        None => {
            finding.warn_if(true, "this is no version number of etcd; check that the server is supported")
        }
    }
}

/// Returns `None` if the text is no version. Reads are combined into transactions, and earlier versions can panic when a
/// read-only transaction is cancelled. They also refuse one while their database is full.
fn is_supported(version: &str) -> Option<bool> {
    let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse::<u32>().ok());
    let version = [numbers.next()??, numbers.next()??, numbers.next()??];
    Some(version >= [3, 5, 7] || ([3, 4, 23]..[3, 5, 0]).contains(&version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_series_of_etcd_has_its_own_minimum_version() {
        for version in ["3.4.23", "3.4.37", "3.5.7", "3.5.21", "3.6.0-rc.1", "4.0.0"] {
            assert_eq!(is_supported(version), Some(true), "{version}");
        }
        for version in ["3.3.27", "3.4.22", "3.5.0", "3.5.6"] {
            assert_eq!(is_supported(version), Some(false), "{version}");
        }
        for version in ["", "3.5", "unknown"] {
            assert_eq!(is_supported(version), None, "{version}");
        }
    }
}
