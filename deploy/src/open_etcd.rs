//! Finds a member of etcd that serves everyone on the network.
//!
//! etcd holds all users and permissions, so a server with authentication must not depend on such a member.

use std::time::Duration;

use anyhow::{Result, bail};
use etcd_client::{Certificate, Client, ConnectOptions, TlsOptions};
use futures::future::join_all;
use magnetar_common::layout;
use magnetar_common::metadata::EtcdConfig;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a member beyond loopback answers a client that has neither a certificate nor a password.
pub(crate) async fn refuse(config: &EtcdConfig) -> Result<()> {
    let is_open = async |endpoint: &String| {
        let read = async { !is_loopback(endpoint).await && read_anonymously(endpoint, config).await.is_ok() };
        tokio::time::timeout(TIMEOUT, read).await.unwrap_or(false)
    };
    let answers = join_all(config.endpoints.iter().map(is_open)).await;
    if let Some((endpoint, _)) = config.endpoints.iter().zip(answers).find(|(_, is_open)| *is_open) {
        bail!(
            "etcd at {endpoint} serves clients without credentials, and anyone who can write to it controls the cluster; \
             start etcd with TLS and --client-cert-auth (docs/operate/credentials.md), or accept this with --insecure"
        );
    }
    Ok(())
}

async fn is_loopback(endpoint: &str) -> bool {
    let address = endpoint.split_once("://").map_or(endpoint, |(_, address)| address);
    let found = tokio::net::lookup_host(address).await;
    found.is_ok_and(|mut found| found.all(|address| address.ip().is_loopback()))
}

async fn read_anonymously(endpoint: &str, config: &EtcdConfig) -> Result<()> {
    let mut options = ConnectOptions::new();
    if let Some(files) = &config.tls {
        options = options.with_tls(TlsOptions::new().ca_certificate(Certificate::from_pem(&files.authority)));
    }
    Client::connect([endpoint], Some(options)).await?.get(layout::INSTANCE_ID, None).await?;
    Ok(())
}
