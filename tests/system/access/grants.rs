//! Tests authorization rules that the role tables do not cover: subscription permissions, proxies, and
//! requests that make the broker act with its own permissions.

use anyhow::Result;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, api};
use magnetar_tests::raw::{Connection, metadata};
use magnetar_tests::secured::{Secured, TOPIC, login};
use serde_json::json;

use super::assert_refused;

#[test]
fn subscription_permissions_apply_to_every_operation_on_a_subscription() -> Result<()> {
    let broker = Secured::start()?;
    let subscribe = |role, name| broker.connect(role)?.subscribe(1, TOPIC, name, SubType::Shared);
    broker.admin(
        "tenant",
        "namespaces grant-subscription-permission acme/shop -s billing --roles consume,other",
    )?;
    subscribe("consume", "billing")?;
    subscribe("namespace", "free")?;
    assert_refused(subscribe("namespace", "billing"), "may not consume");
    assert_refused(subscribe("other", "billing"), "may not consume");
    for line in [
        "topics clear-backlog acme/shop/orders -s billing",
        "namespaces unsubscribe acme/shop -s billing",
        "namespaces clear-backlog acme/shop",
        "topics unsubscribe acme/shop/orders -s __compaction",
    ] {
        assert_refused(broker.admin("namespace", line), "HTTP 403");
    }
    broker.admin("tenant", "namespaces set-subscription-auth-mode acme/shop -m Prefix")?;
    assert_refused(subscribe("namespace", "free"), "may not consume");
    subscribe("namespace", "namespace-free")?;
    let mut producer = broker.connect("produce")?;
    producer.send(api::CommandProducer {
        topic: TOPIC.into(),
        initial_subscription_name: Some("produce".into()),
        ..Default::default()
    })?;
    assert_refused(producer.expect(|_| Some(())), "may not consume");
    Ok(())
}

#[test]
fn a_topic_grant_covers_only_that_topic_and_is_deleted_with_it() -> Result<()> {
    let broker = Secured::start()?;
    let produce = |topic: &str| broker.connect("produce")?.create_producer(1, topic);
    produce(TOPIC)?;
    assert_refused(produce(&"long".repeat(2000)), "must not be longer than");
    assert_refused(produce(&format!("{TOPIC}2")), "may not produce");
    broker.admin("tenant", &format!("topics delete {TOPIC} --force"))?;
    assert_refused(produce(TOPIC), "may not produce");
    Ok(())
}

#[test]
fn behind_a_proxy_both_roles_need_the_grant() -> Result<()> {
    let broker = Secured::start()?;
    let produce = |role: &str, original: &str| {
        let connect = api::CommandConnect {
            original_principal: Some(original.into()),
            ..login(broker.secrets.token(role))
        };
        Connection::connect_with(broker.address("broker"), connect)?.create_producer(1, TOPIC)
    };
    assert_refused(produce("proxy", "superuser"), "role \"proxy\" may not");
    broker.admin("tenant", "namespaces grant-permission acme/shop --role proxy --actions produce")?;
    produce("proxy", "produce")?;
    assert_refused(produce("proxy", "consume"), "role \"consume\" may not");
    assert_refused(produce("proxy", ""), "must name its original");
    assert_refused(produce("proxy", "proxy"), "must not be a proxy");
    assert_refused(produce("produce", "superuser"), "only a proxy");
    Ok(())
}

#[test]
fn a_tenant_cannot_have_the_broker_read_or_write_for_it_in_another() -> Result<()> {
    let broker = Secured::start()?;
    let call = |role, method, path: &str, body: &str| {
        broker.secrets.call(Some(role), method, &format!("{}/admin/v2/{path}", broker.url("http")), body)
    };
    let policy = json!({ "maxRedeliverCount": 1, "deadLetterTopic": TOPIC });
    for (path, body) in [
        ("namespaces/rival/shop/deadLetterPolicy", &policy),
        ("persistent/rival/shop/own/deadLetterPolicy", &policy),
        ("persistent/rival/shop/own/subscription/s/deadLetterPolicy", &policy),
        ("namespaces/rival/new", &json!({ "magnetar_dead_letter_policy": policy })),
        ("namespaces/rival/new", &json!({ "resource_group_name": "tenant:acme" })),
    ] {
        assert_eq!(call("other", "PUT", path, &body.to_string())?.status, 403, "{path}");
    }
    let publish = |role, topic: &str| {
        broker.admin(role, &format!("topics create-subscription {topic} -s s"))?;
        let mut connection = broker.connect(role)?;
        connection.create_producer(1, topic)?;
        let properties = vec![api::KeyValue { key: "REAL_TOPIC".into(), value: TOPIC.into() }];
        connection
            .publish_all(1, [(api::MessageMetadata { properties, ..metadata(0) }, b"x")].into_iter())?;
        connection.expect(|frame| {
            if let Command::SendReceipt(receipt) = frame.command { receipt.message_id } else { None }
        })
    };
    let entry = format!("ledger/{}/entry/0", publish("tenant", TOPIC)?.ledger_id);
    publish("other", "rival/shop/own")?;
    assert_eq!(call("tenant", "GET", &format!("persistent/acme/shop/orders/{entry}"), "")?.status, 200);
    assert_eq!(call("other", "GET", &format!("persistent/rival/shop/own/{entry}"), "")?.status, 404);
    let replay =
        |role| call(role, "POST", "persistent/rival/shop/own/subscription/s/replayDeadLetters", "")?.json();
    assert_eq!(replay("other")?["left"], 1);
    assert_eq!(replay("superuser")?["left"], 1);
    let policy = json!({ "maxRedeliverCount": 1, "deadLetterTopic": "persistent://rival/shop/own" });
    call("superuser", "PUT", "persistent/acme/shop/orders/deadLetterPolicy", &policy.to_string())?;
    assert_eq!(replay("other")?["left"], 1);
    assert_eq!(replay("superuser")?, json!({ "entries": 1, "left": 0 }));
    Ok(())
}

#[test]
fn publishing_over_http_keeps_to_the_namespaces_rules_for_schemas() -> Result<()> {
    let broker = Secured::start()?;
    let post = |role, path: &str, body: serde_json::Value| {
        broker
            .secrets
            .call(Some(role), "POST", &format!("{}/{path}", broker.url("http")), &body.to_string())
            .map(|response| response.status)
    };
    let publish = |schema: Option<String>| {
        post(
            "produce",
            "topics/persistent/acme/shop/orders",
            json!({ "valueSchema": schema, "messages": [{ "payload": "paid" }] }),
        )
    };
    let text = json!({ "type": "STRING", "schema": "", "properties": {} });
    broker.admin("tenant", &format!("topics create {TOPIC}"))?;
    post("tenant", "admin/v2/namespaces/acme/shop/isAllowAutoUpdateSchema", json!(false))?;
    post("tenant", "admin/v2/namespaces/acme/shop/schemaValidationEnforced", json!(true))?;
    assert_eq!(publish(Some(text.to_string()))?, 409);
    post("tenant", "admin/v2/schemas/acme/shop/orders/schema", text.clone())?;
    assert_eq!((publish(Some(text.to_string()))?, publish(None)?), (200, 409));
    Ok(())
}

#[test]
fn a_grant_on_a_scalable_topic_holds_for_its_segments_and_for_no_other_topic() -> Result<()> {
    let broker = Secured::start()?;
    for line in [
        "create acme/shop/a",
        "create acme/shop/a/b",
        "grant-permission acme/shop/a --role produce --actions produce",
    ] {
        broker.admin("tenant", &format!("scalable-topics {line}"))?;
    }
    let own = "segment://acme/shop/a/0000-ffff-0";
    broker.connect("produce")?.create_producer(1, own)?;
    assert_refused(broker.connect("produce")?.subscribe(1, own, "s", SubType::Shared), "may not consume");
    assert_refused(
        broker.connect("produce")?.create_producer(1, "segment://acme/shop/a/b/0000-ffff-0"),
        "may not produce",
    );
    broker.admin("tenant", "scalable-topics delete acme/shop/a --force")?;
    broker.admin("tenant", "scalable-topics create acme/shop/a")?;
    assert_refused(broker.connect("produce")?.create_producer(1, own), "may not produce");
    Ok(())
}
