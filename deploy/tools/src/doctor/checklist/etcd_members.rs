//! Counts the members of etcd by their ids, because several addresses can lead to one member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore};

use crate::metadata::Settings;

const TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the number of voting members that respond, or the reason why it is unknown.
pub(super) async fn count(settings: &Settings) -> Result<usize, String> {
    if settings.url.is_none() {
        return Err("give this command a broker's --config or --metadata".to_owned());
    }
    let config = settings.config("check of etcd").map_err(|error| format!("{error:#}"))?;
    let ask = async |endpoint: &String| {
        tokio::time::timeout(TIMEOUT, voter_at(endpoint, &config)).await.context("the request timed out")?
    };
    let answers = join_all(config.endpoints.iter().map(ask)).await;
    if answers.iter().all(Result::is_err) {
        return Err("no member responds; the check of etcd above says why".to_owned());
    }
    Ok(BTreeSet::from_iter(answers.into_iter().flatten()).len())
}

/// Returns the id of the member at this address. Fails for a learner, which serves no linearizable read.
async fn voter_at(endpoint: &str, cluster: &EtcdConfig) -> Result<u64> {
    let config = EtcdConfig { endpoints: vec![endpoint.to_owned()], ..cluster.clone() };
    let store = EtcdStore::connect(&config, Arc::new(SystemClock::default())).await?;
    Ok(store.member_id().await?)
}
