//! Tests two `magnetar broker` processes on one etcd from the viewpoint of operators and clients.

use super::support::{STEP_TIMEOUT, ran};
use anyhow::{Context, Result, ensure};
use magnetar_tests::checker::owner;
use magnetar_tests::cluster::{Broker, Cluster, Layout};
use magnetar_tests::etcd::program_or_skip;
use magnetar_tests::http::{self, HttpResponse};
use magnetar_tests::process::binary;
use magnetar_tests::raw::Connection;
use magnetar_tests::role::failed_start;
use magnetar_tests::wait;
use serde_json::json;
use std::collections::BTreeSet;

/// Sends a request and follows redirects manually, as pulsarctl does. Returns the final response.
fn call(method: &str, url: &str, body: Option<&serde_json::Value>) -> Result<HttpResponse> {
    let mut url = url.to_owned();
    for _ in 0..5 {
        let response = match method {
            "GET" => http::get(&url)?,
            "PUT" => http::put(&url, body)?,
            "POST" => http::post(&url, body)?,
            _ => http::delete(&url)?,
        };
        if response.status != 307 {
            return Ok(response);
        }
        url = response.location.context("the redirect has no Location header")?;
    }
    anyhow::bail!("too many redirects: {url}")
}

fn ok(response: HttpResponse) -> Result<HttpResponse> {
    ensure!(response.status < 300, "{} {}", response.status, response.body);
    Ok(response)
}

fn publish(broker: &str, topic: &str, count: u64) -> Result<()> {
    let mut connection = Connection::connect(broker)?;
    connection.create_producer(1, topic)?;
    for number in 0..count {
        connection.publish(1, number, &number.to_be_bytes())?;
        connection.expect_receipt()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_brokers_share_a_namespace_and_each_answers_for_both() -> Result<()> {
    let Some(program) = program_or_skip("interop/etcd") else {
        return Ok(());
    };
    // No broker is killed in this test, so the lease is long enough to survive a slow disk.
    let layout = Layout { broker_flags: &["--lease", "30"], ..Layout::local(2) };
    let cluster = Cluster::start(program, &layout)?;
    let [a, b] = cluster.brokers.as_slice() else { anyhow::bail!("two brokers") };
    let admin = |broker: &Broker, path: &str| format!("{}/admin/v2/{path}", broker.http);

    // A partitioned topic is spread over both brokers, and one call to either broker reaches all partitions.
    let base = "persistent/public/default/parts";
    ok(call("PUT", &admin(a, &format!("{base}/partitions")), Some(&json!(8)))?)?;
    let mut owners = BTreeSet::new();
    for partition in 0..8 {
        let topic = format!("persistent://public/default/parts-partition-{partition}");
        let from_a = owner(&a.address, &topic).await?;
        let from_b = owner(&b.address, &topic).await?;
        ensure!(from_a == from_b, "{topic}: {from_a} and {from_b}");
        publish(&from_a, &topic, 3)?;
        owners.insert(from_a);
    }
    ensure!(owners.len() == 2, "all partitions at {owners:?}");
    ok(call("PUT", &admin(b, &format!("{base}/subscription/s")), None)?)?;
    for broker in [a, b] {
        let stats = ok(call("GET", &admin(broker, &format!("{base}/partitioned-stats")), None)?)?.json()?;
        ensure!(stats["msgInCounter"] == 24, "{stats}");
        ensure!(stats["partitions"].as_object().context("partitions")?.len() == 8, "{stats}");
        ensure!(stats["subscriptions"]["s"].is_object(), "{stats}");
    }

    // Both brokers resolve an HTTP lookup. A stats request to the broker that is not the owner is redirected.
    let topic = "persistent/public/default/parts-partition-0";
    let lookups = [a, b].map(|broker| http::get(&format!("{}/lookup/v2/topic/{topic}", broker.http)));
    for lookup in lookups {
        let found = lookup?;
        ensure!(found.status == 200 && found.json()?["brokerUrl"].is_string(), "{found:?}");
    }
    let statuses = [a, b].map(|broker| http::get(&admin(broker, &format!("{topic}/stats"))));
    let mut statuses: Vec<u16> = statuses
        .into_iter()
        .map(|response| response.map(|response| response.status))
        .collect::<Result<_>>()?;
    statuses.sort_unstable();
    ensure!(statuses == [200, 307], "{statuses:?}");

    // A split bundle stays on its broker and an unloaded bundle moves. Every bundle has one owner.
    let bundle = a.bundles()?.into_iter().next().context("a bundle of the first broker")?;
    ok(call("PUT", &admin(b, &format!("namespaces/{bundle}/split")), None)?)?;
    let halves: Vec<String> = a.bundles()?;
    ensure!(!halves.contains(&bundle), "{halves:?}");
    wait::until("the other broker sees the split", STEP_TIMEOUT, || {
        let cut = call("GET", &admin(b, "namespaces/public/default/bundles"), None)
            .and_then(ok)
            .ok()?
            .json()
            .ok()?;
        (cut["numBundles"] == 5).then_some(())
    });
    let moved = halves.first().context("a bundle")?;
    let to_b = format!("namespaces/{moved}/unload?destinationBroker={}", b.id());
    ok(call("PUT", &admin(b, &to_b), None)?)?;
    ensure!(b.bundles()?.contains(moved) && !a.bundles()?.contains(moved), "{moved} did not move");
    for partition in 0..8 {
        let topic = format!("persistent://public/default/parts-partition-{partition}");
        publish(&owner(&a.address, &topic).await?, &topic, 1)?;
    }

    // The command line lists the same bundles.
    let listed = std::process::Command::new(binary())
        .args(["admin", "bundles", "list", "--output", "json", "--admin-url", &a.http])
        .output()?;
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout)?;
    let listed = listed.as_object().context("a map")?;
    ensure!(listed.len() == a.bundles()?.len() + b.bundles()?.len(), "{listed:?}");

    // A namespace isolation policy that is set on one broker is visible on the other.
    let policy = json!({ "namespaces": ["public/alone"], "primary": ["no-such-host"], "secondary": [] });
    let policies = "clusters/standalone/namespaceIsolationPolicies/p";
    ok(call("POST", &admin(a, policies), Some(&policy))?)?;
    ensure!(ok(call("GET", &admin(b, policies), None)?)?.json()?["primary"] == json!(["no-such-host"]));
    ok(call("DELETE", &admin(a, policies), None)?)?;

    // Deleting the partitioned topic removes its partitions on both brokers.
    ok(call("DELETE", &admin(a, &format!("{base}/partitions?force=true")), None)?)?;
    let left = ok(call("GET", &admin(b, "persistent/public/default"), None)?)?.json()?;
    ensure!(left == json!([]), "{left}");

    // Namespaces of an anti-affinity group share no broker.
    let mut served = Vec::new();
    for name in ["apart-1", "apart-2"] {
        let namespace = admin(a, &format!("namespaces/public/{name}"));
        ok(call("PUT", &namespace, Some(&json!({"bundles": {"numBundles": 4}})))?)?;
        ok(call("POST", &format!("{namespace}/antiAffinity"), Some(&json!("apart")))?)?;
        let mut owners = BTreeSet::new();
        for n in 0..12 {
            owners.insert(owner(&b.address, &format!("persistent://public/{name}/t{n}")).await?);
        }
        served.push(owners);
    }
    ensure!(served.iter().all(|owners| owners.len() == 1) && served[0] != served[1], "{served:?}");
    ran("two brokers");
    Ok(())
}

/// These cases need no etcd.
#[test]
fn a_broker_that_cannot_start_prints_the_reason_in_one_line() -> Result<()> {
    let url = ["--metadata", "etcd://127.0.0.1:1"];
    let quorums = ["--ensemble", "2", "--write-quorum", "3"];
    for (words, expected) in [
        (vec![], "a broker needs --metadata etcd://host:2379"),
        (vec!["--metadata", "embedded"], "cannot be shared"),
        ([url, ["--ensemble", "2"]].concat(), "ensemble >= write quorum >= ack quorum"),
        ([url.as_slice(), &quorums].concat(), "ensemble >= write quorum >= ack quorum"),
    ] {
        let (printed, code) = failed_start(["broker"].into_iter().chain(words))?;
        assert!(printed.contains(expected) && code == Some(1), "{printed}");
        assert_eq!(printed.lines().count(), 1, "{printed}");
    }
    let (printed, code) = failed_start(["standalone", "--metadata", "etcd://127.0.0.1:1"])?;
    assert!(printed.contains("magnetar broker") && code == Some(1), "{printed}");
    Ok(())
}
