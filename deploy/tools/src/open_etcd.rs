//! Finds a member of etcd that serves everyone on the network.
//!
//! etcd holds all users and permissions, so a server with authentication must not depend on such a member.

use std::time::Duration;

use anyhow::{Result, bail};
use etcd_client::{Certificate, Client, ConnectOptions, Member, TlsOptions};
use futures::future::join_all;
use magnetar_common::layout;
use magnetar_common::metadata::EtcdConfig;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a member beyond loopback answers a client that has neither a certificate nor a password.
pub async fn refuse(config: &EtcdConfig) -> Result<()> {
    let answers = join_all(config.endpoints.iter().map(|endpoint| open_address(endpoint, config))).await;
    if let Some(endpoint) = answers.into_iter().flatten().next() {
        bail!(
            "etcd at {endpoint} serves clients without credentials, and anyone who can write to it controls the cluster; \
             start etcd with TLS and --client-cert-auth (docs/operate/credentials.md), or accept this with --insecure"
        );
    }
    Ok(())
}

/// Returns an address beyond loopback at which this endpoint's cluster serves everyone.
async fn open_address(endpoint: &str, config: &EtcdConfig) -> Option<String> {
    let find = async {
        let mut client = read_anonymously(endpoint, config).await.ok()?;
        if !is_loopback(endpoint).await {
            return Some(endpoint.to_owned());
        }
        // A member that this process reaches on loopback may listen on the network too.
        let list = client.member_list().await.ok()?;
        for url in list.members().iter().flat_map(Member::client_urls) {
            if !is_loopback(url).await && read_anonymously(url, config).await.is_ok() {
                return Some(url.clone());
            }
        }
        None
    };
    tokio::time::timeout(TIMEOUT, find).await.ok().flatten()
}

async fn is_loopback(endpoint: &str) -> bool {
    let address = endpoint.split_once("://").map_or(endpoint, |(_, address)| address);
    let found = tokio::net::lookup_host(address).await;
    found.is_ok_and(|mut found| found.all(|address| address.ip().is_loopback()))
}

async fn read_anonymously(endpoint: &str, config: &EtcdConfig) -> Result<Client> {
    let mut options = ConnectOptions::new();
    if let Some(files) = &config.tls {
        options = options.with_tls(TlsOptions::new().ca_certificate(Certificate::from_pem(&files.authority)));
    }
    let mut client = Client::connect([endpoint], Some(options)).await?;
    client.get(layout::INSTANCE_ID, None).await?;
    Ok(client)
}
