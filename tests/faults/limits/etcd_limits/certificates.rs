//! Tests an etcd that requires client certificates. The old certificates become useless because etcd changes to another
//! authority, so that no test waits for an expiry.

use std::fs;

use anyhow::Result;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, EtcdTls, MetadataStore as _};
use magnetar_tests::etcd::{Etcd, program_or_skip};
use magnetar_tests::secured::Secrets;
use magnetar_tests::{http, wait};
use serde_json::json;

use super::{STEP_TIMEOUT, clock};

/// Starts an etcd that presents `other.pem`, and trusts the authority in `clients.pem`.
fn secured_etcd(secrets: &Secrets) -> Result<Option<Etcd>> {
    let Some(program) = program_or_skip("limits/certificates") else {
        return Ok(None);
    };
    fs::copy(secrets.path("ca.pem"), secrets.path("clients.pem"))?;
    let mut flags = vec!["--client-cert-auth".to_owned()];
    for (flag, file) in [("cert", "other.pem"), ("key", "other.key"), ("trusted-ca", "clients.pem")] {
        flags.push(format!("--{flag}-file={}", secrets.path(file).display()));
    }
    Etcd::start_with(program, "https", &flags).map(Some)
}

/// Returns etcd's URL with the host name that its certificate has.
fn url(etcd: &Etcd) -> String {
    etcd.url().replace("127.0.0.1", "localhost")
}

#[test]
fn a_broker_reconnects_with_its_renewed_client_certificate_and_authority() -> Result<()> {
    let secrets = Secrets::new()?;
    let renewed = Secrets::new()?;
    let Some(mut etcd) = secured_etcd(&secrets)? else { return Ok(()) };
    let broker = secrets.start(&format!(
        "broker --metadata {} --metadata-ca ca.pem --metadata-cert member.pem --metadata-key member.key \
         --bind 127.0.0.1 --broker-port 0 --http-port 0",
        url(&etcd)
    ))?;
    let http_url = broker.ready_field("http").expect("the ready line has the HTTP address");
    let until_it_writes = |tenant: &str| {
        let url = format!("{http_url}/admin/v2/tenants/{tenant}");
        let record = json!({ "allowedClusters": ["standalone"] });
        wait::until(&format!("a write with the {tenant}"), STEP_TIMEOUT, || {
            http::put(&url, Some(&record)).ok().filter(|response| matches!(response.status, 204 | 409))
        });
    };
    until_it_writes("first-certificate");

    for file in ["member.pem", "member.key"] {
        fs::copy(renewed.path(file), secrets.path(file))?;
    }
    fs::copy(renewed.path("ca.pem"), secrets.path("clients.pem"))?;
    etcd.restart()?;
    until_it_writes("renewed-certificate");

    for file in ["other.pem", "other.key", "ca.pem"] {
        fs::copy(renewed.path(file), secrets.path(file))?;
    }
    etcd.restart()?;
    until_it_writes("renewed-authority");

    let metrics = http::get(&format!("{http_url}/metrics/"))?.body;
    for labels in [r#"{file="member.pem",kind="own"}"#, r#"{file="ca.pem",kind="authority"}"#] {
        assert!(metrics.contains(&format!("magnetar_certificate_expiry_seconds{labels} ")), "{metrics}");
    }
    Ok(())
}

#[tokio::test]
async fn a_store_connects_with_certificates_that_are_given_as_bytes() -> Result<()> {
    let secrets = Secrets::new()?;
    let Some(etcd) = secured_etcd(&secrets)? else { return Ok(()) };
    let tls = Some(EtcdTls::read(&secrets.tls(Some("member")))?);
    let config = EtcdConfig { tls, limit: STEP_TIMEOUT, ..EtcdConfig::parse(&url(&etcd))? };
    let store = EtcdStore::connect(&config, clock()).await?;
    assert_eq!(store.get("/missing").await, Ok(None));
    Ok(())
}
