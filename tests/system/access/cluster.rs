//! Tests a cluster of two brokers and three bookies that require TLS and authentication.

use anyhow::{Context, Result};
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::process::free_ports;
use magnetar_tests::role::Role;
use magnetar_tests::secured::{FLAGS, Secrets, Secured, TOPIC};
use magnetar_tests::{http, wait};

use super::{STEP_TIMEOUT, assert_refused};

pub(crate) fn start_bookie(secrets: &Secrets, etcd: &Etcd, flags: &str) -> Result<Role> {
    let port = free_ports()?.0;
    let metadata = etcd.url();
    secrets.start(&format!(
        "bookie --metadata {metadata} --journal-dir journal-{port} --ledger-dir ledgers-{port} --bind 127.0.0.1 --port {port} \
         --advertise localhost:{port} --http-port 0 {FLAGS} {flags}"
    ))
}

#[test]
fn servers_authenticate_to_each_other_and_do_not_pass_their_permissions_to_callers() -> Result<()> {
    let Ok(program) = etcd::program().inspect_err(|why| println!("SKIPPED interop access/cluster: {why}"))
    else {
        return Ok(());
    };
    let etcd = Etcd::start(program)?;
    let secrets = Secrets::new()?;
    let _bookies =
        (0..3).map(|_| start_bookie(&secrets, &etcd, "--tls-required")).collect::<Result<Vec<_>>>()?;
    let line = format!("broker --metadata {} --tls-required", etcd.url());
    assert_refused(
        secrets.run(&format!("{line} {FLAGS} --auth-own-token tenant.jwt")),
        "add that role to --superusers",
    );
    let mut second = secrets.start_broker(&format!("{line} --auth-own-token superuser.jwt"))?;
    let first = Secured::start_with(secrets, &line)?;
    let secrets = &first.secrets;
    let of_second = second.ready_field("https").context("an address")?.to_owned();
    assert_refused(first.connect("superuser"), "requires TLS");
    assert_eq!(http::get(&format!("{}/status.html", first.url("http")))?.status, 200);

    // Requests for a partitioned topic are forwarded to the owner of each partition.
    first.admin("tenant", &format!("topics create-partitioned-topic {TOPIC} -p 16"))?;
    first.admin("consume", &format!("topics create-subscription {TOPIC} -s billing"))?;
    let client = |role: &str, url: &str, line: &str| {
        secrets.run(&format!("client {line} {TOPIC} --service-url {url} --token-file {role}.jwt"))
    };
    client("produce", first.url("quic"), "produce -m paid -n 32")?;
    assert_eq!(first.admin("metrics", "brokers top")?.matches(TOPIC).count(), 16);
    let policy =
        format!("{of_second}/admin/v2/persistent/acme/shop/orders/subscription/billing/deadLetterPolicy");
    let elsewhere = r#"{"maxRedeliverCount":1,"deadLetterTopic":"rival/shop/orders"}"#;
    assert_eq!(secrets.call(Some("tenant"), "POST", &policy, elsewhere)?.status, 403);

    // One of the two brokers is not the owner. It redirects, or forwards the request if the caller addressed
    // it by another host name.
    let mut redirects = Vec::new();
    for base in [first.url("https"), &of_second] {
        let url = format!(
            "{base}/admin/v2/persistent/acme/shop/orders-partition-0/subscription/billing/deadLetterPolicy"
        );
        redirects.extend(secrets.call(Some("tenant"), "GET", &url, "")?.location);
        let forwarded = |method| {
            http::call(method, &url, &[("host", "balancer")], elsewhere, Some(&secrets.tls(Some("tenant"))))
        };
        assert_eq!((forwarded("GET")?.status, forwarded("POST")?.status), (204, 403));
    }
    assert!(matches!(&redirects[..], [only] if only.starts_with("https://")), "{redirects:?}");

    first.admin("tenant", &format!("topics revoke-permission {TOPIC} --role produce"))?;
    let partitions = format!("{of_second}/admin/v2/persistent/acme/shop/orders/partitions");
    wait::until("the other broker refuses too", STEP_TIMEOUT, || {
        secrets.call(Some("produce"), "GET", &partitions, "").ok().filter(|response| response.status == 403)
    });

    assert!(second.terminate(STEP_TIMEOUT)?.success());
    assert_eq!(
        client("consume", first.url("broker-tls"), "consume -s billing -n 32")?.matches("paid").count(),
        32
    );
    Ok(())
}
