//! Tests access from outside a cluster, by operators and load balancers that know one address and cannot
//! reach the brokers' advertised addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{CommandGetTopicsOfNamespace, command_get_topics_of_namespace::Mode};
use magnetar_tests::checker::owner;
use magnetar_tests::cluster::{Broker, Cluster, Layout};
use magnetar_tests::raw::Connection;
use magnetar_tests::{etcd, http, wait};
use serde_json::{Value, json};

/// Timeout for steps that take a second on an idle machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts a cluster whose leases are long enough to survive a slow disk. Prints the reason and returns `None`
/// if etcd is unavailable.
fn cluster(brokers: usize) -> Result<Option<Cluster>> {
    let Some(program) = etcd::program_or_skip("limits/outside") else {
        return Ok(None);
    };
    let layout = Layout { broker_flags: &["--lease", "30"], ..Layout::local(brokers) };
    Cluster::start(program, &layout).map(Some)
}

/// Returns an external URL of `broker`, which differs from the address that it advertises.
fn from_outside(broker: &Broker) -> String {
    broker.http.replace("127.0.0.1", "localhost")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_topic_is_reachable_through_any_one_broker() -> Result<()> {
    let Some(cluster) = cluster(2)? else { return Ok(()) };
    let any = &cluster.brokers[0].address;
    let mut owners = BTreeSet::new();
    let mut connections = Vec::new();
    let mut volatile = BTreeSet::new();
    for number in 0..8 {
        for domain in ["persistent", "non-persistent"] {
            let topic = format!("{domain}://public/default/t{number}");
            let at = owner(any, &topic).await?;
            let mut connection = Connection::connect(&at)?;
            connection.create_producer(1, &topic)?;
            connections.push(connection);
            owners.insert(at);
            if domain == "non-persistent" {
                volatile.insert(topic);
            }
        }
    }
    ensure!(owners.len() == 2, "all topics at {owners:?}");

    for broker in &cluster.brokers {
        let url = from_outside(broker);
        let topic = |number: u32| format!("persistent/public/default/t{number}");
        for number in 0..8 {
            // The broker must forward instead of redirecting, because the owner's address is unreachable from
            // outside.
            let stats = http::get(&format!("{url}/admin/v2/{}/stats", topic(number)))?;
            ensure!(stats.status == 200, "t{number}: {stats:?}");
            ensure!(stats.json()?["publishers"].as_array().is_some_and(|all| all.len() == 1), "{stats:?}");
            let lookup = http::get(&format!("{url}/lookup/v2/topic/{}", topic(number)))?;
            ensure!(lookup.status == 200 && lookup.json()?["brokerUrl"].is_string(), "{lookup:?}");
        }
        // Forwarding also preserves a request body and an error response from the owner.
        let subscription = format!("{url}/admin/v2/{}/subscription/{}", topic(1), broker.role.pid());
        let created = http::put(&subscription, Some(&json!("earliest")))?;
        ensure!(created.status == 204, "{created:?}");
        ensure!(
            http::put(&subscription, None)?.status == 409,
            "creating the subscription twice must be a conflict"
        );

        // Non-persistent topics have no metadata, so the brokers list them by querying each other.
        let names = |listed: &Value| -> BTreeSet<String> {
            let names = listed.as_array().into_iter().flatten();
            names.filter_map(|name| name.as_str().map(str::to_owned)).collect()
        };
        let listed = http::get(&format!("{url}/admin/v2/non-persistent/public/default"))?.json()?;
        ensure!(names(&listed) == volatile, "{listed}");
        let mut connection = Connection::connect(&broker.address)?;
        let request_id = connection.request_id();
        connection.send(CommandGetTopicsOfNamespace {
            request_id,
            namespace: "public/default".into(),
            mode: Some(Mode::NonPersistent as i32),
            topics_pattern: Some("public/default/t.*".into()),
            ..Default::default()
        })?;
        let listed = connection.expect(|frame| match frame.command {
            Command::GetTopicsOfNamespaceResponse(listed) => Some(listed.topics),
            _ => None,
        })?;
        ensure!(listed.into_iter().collect::<BTreeSet<_>>() == volatile, "a client's pattern at {url}");
    }

    namespace_wide_operations_reach_every_broker(&from_outside(&cluster.brokers[0]))
}

fn namespace_wide_operations_reach_every_broker(url: &str) -> Result<()> {
    let topics = format!("{url}/admin/v2/persistent/public/default");
    let subscriptions = |topic: &str| -> Result<String> {
        let response = http::get(&format!("{topics}/{topic}/subscriptions"))?;
        ensure!(response.status == 200, "{topic}: {response:?}");
        Ok(response.body)
    };
    for number in 0..8 {
        let created = http::put(&format!("{topics}/t{number}/subscription/everywhere"), None)?;
        ensure!(created.status == 204, "{created:?}");
    }
    for call in ["clearBacklog", "clearBacklog/everywhere", "unsubscribe/everywhere"] {
        let done = http::post(&format!("{url}/admin/v2/namespaces/public/default/{call}"), None)?;
        ensure!(done.status == 204, "{call}: {done:?}");
    }
    for number in 0..8 {
        let left = subscriptions(&format!("t{number}"))?;
        ensure!(!left.contains("everywhere"), "t{number}: {left}");
    }

    ensure!(http::put(&format!("{topics}/split/partitions"), Some(&json!(1)))?.status == 204);
    ensure!(http::put(&format!("{topics}/split/subscription/a%20b"), None)?.status == 204);
    let added = http::post(&format!("{topics}/split/partitions"), Some(&json!(8)))?;
    ensure!(added.status == 204, "{added:?}");
    for partition in 0..8 {
        ensure!(subscriptions(&format!("split-partition-{partition}"))? == r#"["a b"]"#, "{partition}");
    }
    Ok(())
}

#[test]
fn the_health_check_fails_while_no_message_can_be_stored_and_then_recovers() -> Result<()> {
    let Some(mut cluster) = cluster(1)? else { return Ok(()) };
    let admin = format!("{}/admin/v2/brokers", cluster.brokers[0].http);
    let health = |status: u16| {
        let check =
            || http::get(&format!("{admin}/health")).ok().filter(|response| response.status == status);
        wait::until(&format!("the health check returns {status}"), STEP_TIMEOUT, check)
    };
    ensure!(health(200).body == "ok");
    cluster.bookies.iter_mut().try_for_each(|bookie| bookie.kill())?;
    let reason = health(503).json()?["reason"].as_str().context("a reason")?.to_owned();
    ensure!(reason.contains("no message can be stored"), "{reason}");
    // A broker that can still deliver stays ready, so that it keeps its clients.
    ensure!(http::get(&format!("{admin}/ready"))?.status == 200);
    ensure!(http::get(&format!("{}/status.html", cluster.brokers[0].http))?.status == 200);
    cluster.bookies.iter_mut().try_for_each(|bookie| bookie.restart())?;
    health(200);
    Ok(())
}
