//! Tests the admin REST API of a real standalone with the requests that pulsar-admin and pulsarctl send.

mod cli;
mod scalable;

use anyhow::{Result, ensure};
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, entry};
use magnetar_tests::http;
use magnetar_tests::process::Standalone;
use magnetar_tests::raw::Connection;
use serde_json::json;

#[test]
fn tenants_namespaces_and_topics_are_created_listed_and_deleted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    ensure!(http::get(&format!("{admin}/clusters"))?.json()? == json!(["standalone"]));
    ensure!(http::get(&format!("{admin}/brokers/health"))?.body.trim() == "ok");
    ensure!(http::get(&format!("{admin}/namespaces/public"))?.json()? == json!(["public/default"]));

    let tenant = json!({"adminRoles": ["me"], "allowedClusters": ["standalone"]});
    ensure!(http::put(&format!("{admin}/tenants/acme"), Some(&tenant))?.status == 204);
    ensure!(http::put(&format!("{admin}/tenants/acme"), Some(&tenant))?.status == 409);
    ensure!(http::get(&format!("{admin}/tenants/acme"))?.json()?["allowedClusters"] == json!(["standalone"]));
    ensure!(http::put(&format!("{admin}/namespaces/acme/orders"), None)?.status == 204);
    ensure!(http::put(&format!("{admin}/persistent/acme/orders/plain"), None)?.status == 204);
    ensure!(
        http::put(&format!("{admin}/persistent/acme/orders/split/partitions"), Some(&json!(3)))?.status
            == 204
    );
    ensure!(
        http::get(&format!("{admin}/persistent/acme/orders/split/partitions"))?.json()?["partitions"] == 3
    );
    ensure!(
        http::get(&format!("{admin}/persistent/acme/orders/plain/partitions"))?.json()?["partitions"] == 0
    );
    ensure!(
        http::get(&format!("{admin}/persistent/acme/orders/partitioned"))?.json()?
            == json!(["persistent://acme/orders/split"])
    );
    let topics = http::get(&format!("{admin}/persistent/acme/orders"))?.json()?;
    ensure!(
        topics.as_array().is_some_and(|names| names.contains(&json!("persistent://acme/orders/plain"))),
        "{topics}"
    );

    ensure!(http::delete(&format!("{admin}/tenants/acme"))?.status == 409);
    ensure!(http::delete(&format!("{admin}/persistent/acme/orders/plain"))?.status == 204);
    ensure!(http::delete(&format!("{admin}/persistent/acme/orders/split/partitions"))?.status == 204);
    ensure!(http::delete(&format!("{admin}/namespaces/acme/orders"))?.status == 204);
    ensure!(http::delete(&format!("{admin}/tenants/acme"))?.status == 204);
    ensure!(http::get(&format!("{admin}/tenants/acme"))?.status == 404);
    Ok(())
}

#[test]
fn a_subscription_creates_its_topic_if_auto_creation_is_allowed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    let topics = format!("{admin}/persistent/public/default");
    let automatic =
        |rule| http::post(&format!("{admin}/namespaces/public/default/autoTopicCreation"), Some(&rule));
    ensure!(http::put(&format!("{topics}/plain/subscription/a+b"), None)?.status == 204);
    ensure!(http::get(&format!("{topics}/plain/subscriptions"))?.json()? == json!(["a b"]));

    let split =
        json!({"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 2});
    ensure!(automatic(split)?.status == 204);
    ensure!(http::put(&format!("{topics}/split/subscription/s"), None)?.status == 204);
    let stats = http::get(&format!("{topics}/split-partition-1/stats"))?.json()?;
    ensure!(stats["subscriptions"]["s"].is_object(), "{stats}");

    ensure!(automatic(json!({"allowAutoTopicCreation": false}))?.status == 204);
    ensure!(http::put(&format!("{topics}/none/subscription/s"), None)?.status == 404);
    Ok(())
}

#[test]
fn messages_are_examined_counted_and_expired_by_position() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let topic = format!("{}/admin/v2/persistent/public/default/places", process.http_url());
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.subscribe(1, "persistent://public/default/places", "s", SubType::Shared)?;
    connection.create_producer(1, "persistent://public/default/places")?;
    for sequence_id in 0..10 {
        connection.publish(1, sequence_id, format!("message {sequence_id}").as_bytes())?;
        connection.expect_receipt()?;
    }
    for (end, n, number) in [("earliest", 1, 0), ("earliest", 4, 3), ("latest", 1, 9), ("latest", 10, 0)] {
        let path = format!("{topic}/examinemessage?initialPosition={end}&messagePosition={n}");
        let found = http::get(&path)?;
        ensure!(found.body == format!("message {number}"), "{end} {n}: {found:?}");
    }
    ensure!(http::get(&format!("{topic}/examinemessage?messagePosition=11"))?.status == 404);
    let ledgers = http::get(&format!("{topic}/internalStats?metadata=true"))?.json()?["ledgers"].take();
    ensure!(ledgers[0]["metadata"].to_string().contains("ensembleSize=1"), "{ledgers}");
    let three = json!({"bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2});
    let refused = http::post(&format!("{topic}/persistence"), Some(&three))?;
    ensure!(refused.status == 412 && refused.body.contains("--bookies 3"), "{refused:?}");

    let last = http::get(&format!("{topic}/lastMessageId"))?.json()?;
    let at = |entry: u64| json!({"ledgerId": last["ledgerId"], "entryId": entry});
    let size = |entry| {
        Ok::<_, anyhow::Error>(http::put(&format!("{topic}/backlogSize"), Some(&at(entry)))?.json()?.as_u64())
    };
    let all = size(0)?;
    let half = size(5)?;
    ensure!(half > Some(0) && half < all && size(10)? == Some(0), "{all:?} {half:?}");
    let expired = http::post(&format!("{topic}/subscription/s/expireMessages"), Some(&at(3)))?;
    ensure!(expired.status == 204, "{expired:?}");
    let stats = http::get(&format!("{topic}/stats"))?.json()?;
    ensure!(stats["subscriptions"]["s"]["msgBacklog"] == 6, "{stats}");
    Ok(())
}

#[test]
fn properties_stay_with_subscriptions_and_namespaces_and_unused_partitions_are_made() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    let namespace = format!("{admin}/namespaces/public/default");
    let topic = format!("{admin}/persistent/public/default/parts");
    ensure!(http::put(&format!("{topic}/partitions"), Some(&json!(2)))?.status == 204);
    ensure!(http::put(&format!("{topic}-partition-0/subscription/s"), None)?.status == 204);
    ensure!(http::post(&format!("{topic}/createMissedPartitions"), None)?.status == 204);
    ensure!(http::get(&format!("{topic}-partition-1/subscriptions"))?.json()? == json!(["s"]));

    let properties = format!("{topic}/subscription/s/properties");
    ensure!(http::get(&properties)?.json()? == json!({}));
    ensure!(http::put(&properties, Some(&json!({"a": "b"})))?.status == 204);
    for partition in 0..2 {
        let one = format!("{topic}-partition-{partition}");
        ensure!(http::put(&format!("{one}/unload"), None)?.status == 204);
        let found = http::get(&format!("{one}/subscription/s/properties"))?.json()?;
        ensure!(found == json!({"a": "b"}), "{found}");
        ensure!(http::post(&format!("{one}/trim"), None)?.status == 204);
    }

    ensure!(http::put(&format!("{namespace}/property/team/orders"), None)?.status == 204);
    ensure!(http::get(&format!("{namespace}/property/team"))?.body == "orders");
    ensure!(http::get(&format!("{namespace}/properties"))?.json()? == json!({"team": "orders"}));
    ensure!(http::delete(&format!("{namespace}/property/team"))?.status == 204);
    ensure!(http::get(&format!("{namespace}/property/team"))?.status == 404);
    Ok(())
}

#[test]
fn messages_are_published_over_http() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.subscribe(1, "persistent://public/default/http", "s", SubType::Exclusive)?;
    connection.flow(1, 10)?;
    let topic = format!("{}/topics/persistent/public/default/http", process.http_url());
    let schema = json!({"type": "STRING", "schema": "", "properties": {}}).to_string();
    let messages = json!([{"payload": "first", "key": "k", "properties": {"a": "b"}}, {"payload": "second"}]);
    let batch = json!({"producerName": "me", "valueSchema": schema, "messages": messages});
    let response = http::post(&topic, Some(&batch))?.json()?;
    let results = &response["messagePublishResults"];
    ensure!(
        results[0]["errorCode"] == 0
            && results[1]["messageId"].as_str().is_some_and(|id| id.ends_with(":1:-1")),
        "{response}"
    );
    for expected in ["first", "second"] {
        let stored = connection.expect(|frame| match frame.command {
            Command::Message(_) => frame.payload,
            _ => None,
        })?;
        ensure!(entry::split(&stored)?.payload == expected, "{stored:?}");
    }
    let avro = json!({"type": "AVRO", "schema": "\"string\"", "properties": {}}).to_string();
    let refused = http::post(
        &format!("{topic}-2"),
        Some(&json!({"valueSchema": avro, "messages": [{"payload": "x"}]})),
    )?;
    ensure!(refused.status == 412, "{refused:?}");
    Ok(())
}

#[test]
fn rates_are_returned_as_set_and_the_topic_limit_of_a_namespace_is_enforced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    let namespace = format!("{admin}/namespaces/public/default");
    let topics = format!("{admin}/persistent/public/default");
    ensure!(http::put(&format!("{topics}/first"), None)?.status == 204);
    for policy in ["publishRate", "dispatchRate", "subscriptionDispatchRate", "subscribeRate"] {
        for of in [&namespace, &format!("{topics}/first")] {
            let path = format!("{of}/{policy}");
            let rate = json!({"anyRate": 5, "ratePeriodInSecond": 2});
            ensure!(http::get(&path)?.status == 204);
            ensure!(http::post(&path, Some(&rate))?.status == 204, "{path}");
            ensure!(http::get(&path)?.json()? == rate, "{path}");
        }
        ensure!(http::delete(&format!("{namespace}/{policy}"))?.status == 204);
        ensure!(http::get(&format!("{namespace}/{policy}"))?.status == 204);
    }
    let impossible = json!({"bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2});
    ensure!(http::post(&format!("{namespace}/persistence"), Some(&impossible))?.status == 412);

    ensure!(http::post(&format!("{namespace}/maxTopicsPerNamespace"), Some(&json!(3)))?.status == 204);
    ensure!(http::put(&format!("{topics}/three/partitions"), Some(&json!(3)))?.status == 412);
    ensure!(http::put(&format!("{topics}/two/partitions"), Some(&json!(2)))?.status == 204);
    ensure!(http::put(&format!("{topics}/one-more"), None)?.status == 412);
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.create_producer(1, "persistent://public/default/two-partition-1")?;
    ensure!(http::delete(&format!("{topics}/first"))?.status == 204);
    ensure!(http::put(&format!("{topics}/one-more"), None)?.status == 204);
    Ok(())
}

#[test]
fn stats_and_metrics_reflect_client_activity_and_lookup_works_over_http() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    let mut connection = Connection::connect(&process.broker_address())?;
    connection.create_producer(1, "persistent://public/default/stats")?;
    connection.subscribe(1, "persistent://public/default/stats", "s", SubType::Shared)?;
    for sequence_id in 0..5 {
        connection.publish(1, sequence_id, b"payload")?;
        connection.expect_receipt()?;
    }
    let stats = http::get(&format!("{admin}/persistent/public/default/stats/stats"))?.json()?;
    ensure!(stats["msgInCounter"] == 5, "{stats}");
    ensure!(stats["publishers"].as_array().is_some_and(|all| all.len() == 1), "{stats}");
    ensure!(stats["subscriptions"]["s"]["msgBacklog"] == 5, "{stats}");
    ensure!(stats["subscriptions"]["s"]["type"] == "Shared", "{stats}");
    let internal = http::get(&format!("{admin}/persistent/public/default/stats/internalStats"))?.json()?;
    ensure!(internal["numberOfEntries"] == 5, "{internal}");
    ensure!(internal["cursors"]["s"].is_object(), "{internal}");
    ensure!(
        http::get(&format!("{admin}/persistent/public/default/stats/subscriptions"))?.json()? == json!(["s"])
    );
    let skip = format!("{admin}/persistent/public/default/stats/subscription/s/skip_all");
    ensure!(http::post(&skip, None)?.status == 204);
    let stats = http::get(&format!("{admin}/persistent/public/default/stats/stats"))?.json()?;
    ensure!(stats["subscriptions"]["s"]["msgBacklog"] == 0, "{stats}");

    let lookup = format!("{}/lookup/v2/topic/persistent/public/default/stats", process.http_url());
    let response = http::get(&lookup)?.json()?;
    ensure!(response["brokerUrl"] == process.service_url(), "{response}");
    ensure!(response["brokerUrlTls"].is_string(), "{response}");
    let metrics = http::get(&format!("{}/metrics/", process.http_url()))?.body;
    ensure!(metrics.contains("pulsar_topics_count"), "{metrics}");
    Ok(())
}

#[test]
fn missing_resources_return_404_and_invalid_requests_return_412_or_400() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let process = Standalone::start(dir.path())?;
    let admin = format!("{}/admin/v2", process.http_url());
    for path in [
        "persistent/public/default/missing/stats",
        "namespaces/missing/ns",
        "tenants/missing",
        "no/such/thing",
    ] {
        let response = http::get(&format!("{admin}/{path}"))?;
        ensure!(response.status == 404, "{path}: {response:?}");
    }
    let response =
        http::put(&format!("{admin}/persistent/public/default/t/partitions"), Some(&json!("many")))?;
    ensure!((400..500).contains(&response.status), "{response:?}");
    Ok(())
}
