//! Counts the members of etcd by their ids, because several addresses can lead to one member.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use etcd_client::{Certificate, Client, ConnectOptions, Identity, TlsOptions};
use futures::future::join_all;
use magnetar_common::metadata::EtcdConfig;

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
    let mut voters = BTreeSet::new();
    for answer in answers {
        if let Ok(Some(id)) = answer {
            voters.insert(id);
        }
    }
    Ok(voters.len())
}

/// Returns the id of the member at this address, unless it is a learner.
async fn voter_at(endpoint: &str, config: &EtcdConfig) -> Result<Option<u64>> {
    let mut options = ConnectOptions::new();
    if let Some(user) = &config.user {
        options = options.with_user(&user.name, &user.password);
    }
    if let Some(files) = &config.tls {
        let mut tls = TlsOptions::new().ca_certificate(Certificate::from_pem(&files.authority));
        if let Some((certificate, key)) = &files.identity {
            tls = tls.identity(Identity::from_pem(certificate, key));
        }
        options = options.with_tls(tls);
    }
    let status = Client::connect([endpoint], Some(options)).await?.status().await?;
    let id = status.header().context("the response has no header")?.member_id();
    Ok((!status.is_learner()).then_some(id))
}
