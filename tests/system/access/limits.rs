//! Tests the limits that an operator imposes above a tenant's own policies. `bench security` measures how
//! accurate the rate limits are.

use anyhow::Result;
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, api};
use magnetar_tests::raw::metadata;
use magnetar_tests::secured::{Secrets, Secured, TOPIC};
use magnetar_tests::{usage, wait};

use super::{STEP_TIMEOUT, assert_refused};

#[test]
fn the_tightest_rate_of_the_chain_holds_and_is_named() -> Result<()> {
    let broker = Secured::start()?;
    let named = |what: &str| {
        wait::until(what, STEP_TIMEOUT, || {
            broker.admin("metrics", "brokers top").ok().filter(|top| top.contains(what))
        })
    };
    broker.admin("superuser", "clusters set-limits standalone --msg-publish-rate 20")?;
    let own = format!("{}/admin/v2/namespaces/acme/shop/publishRate", broker.url("http"));
    assert_eq!(
        broker
            .secrets
            .call(Some("tenant"), "POST", &own, r#"{"publishThrottlingRateInMsg":1000000}"#)?
            .status,
        204
    );
    let mut producer = broker.connect("produce")?;
    producer.create_producer(1, TOPIC)?;
    producer.publish_all(1, (0..3000).map(|number| (metadata(number), b"paid")))?;
    named("publishing by cluster:standalone");
    assert_refused(broker.admin("tenant", "tenants remove-limits acme"), "HTTP 403");
    broker.admin("superuser", "tenants set-limits acme --msg-publish-rate 5 --msg-dispatch-rate 1")?;
    named("publishing by tenant:acme");
    let mut consumer = broker.connect("consume")?;
    consumer.subscribe(1, TOPIC, "billing", SubType::Exclusive)?;
    consumer.flow(1, 1000)?;
    named("subscription \"billing\" by tenant:acme");
    broker.admin("superuser", "clusters remove-limits standalone")?;
    broker.admin("superuser", "tenants remove-limits acme")?;
    producer.expect(|frame| {
        matches!(frame.command, Command::SendReceipt(receipt) if receipt.sequence_id == 2999).then_some(())
    })
}

#[test]
fn a_tenant_cannot_raise_its_count_limits_and_other_tenants_are_unaffected() -> Result<()> {
    let broker = Secured::start()?;
    broker.admin(
        "superuser",
        "tenants set-limits acme --max-namespaces 1 --max-topics 1 --max-producers 1 --subscribe-rate 1",
    )?;
    broker.admin("tenant", "namespaces set-max-producers-per-topic acme/shop --max 100")?;
    for (role, tenant, is_free) in [("tenant", "acme", false), ("other", "rival", true)] {
        let mut connection = broker.connect(role)?;
        let topic = format!("{tenant}/shop/orders");
        connection.create_producer(1, &topic)?;
        connection.subscribe(1, &topic, "billing", SubType::Shared)?;
        let seconds = [
            connection.create_producer(2, &topic),
            broker.admin(role, &format!("topics create {topic}3-partition-0")).map(drop),
            connection.create_producer(3, &format!("{topic}2")),
            connection.subscribe(2, &topic, "billing", SubType::Shared),
            broker.admin(role, &format!("namespaces create {tenant}/second")).map(drop),
        ];
        assert!(seconds.iter().all(|second| second.is_ok() == is_free), "{seconds:?}");
    }
    Ok(())
}

#[test]
fn unread_topic_lists_do_not_delay_other_tenants() -> Result<()> {
    let broker = Secured::start_with(Secrets::new()?, "standalone --bookies 1 --memory 128MiB")?;
    broker.process.wait_for_log(&["only 128 MiB"]);
    broker.admin(
        "other",
        &format!("topics create-partitioned-topic rival/shop/{} -p 1000", "long".repeat(50)),
    )?;
    let mut lister = broker.connect("other")?;
    // The responses together far exceed the limit of unread bytes per connection.
    for request_id in 0..500 {
        lister.send(api::CommandGetTopicsOfNamespace {
            request_id,
            namespace: "rival/shop".into(),
            ..Default::default()
        })?;
    }
    for count in 1..=10 {
        broker.admin("tenant", &format!("topics create {TOPIC}{count}"))?;
        assert_eq!(broker.admin("tenant", "topics list acme/shop")?.lines().count(), count);
    }
    for _ in 0..500 {
        match lister.receive()?.command {
            Command::GetTopicsOfNamespaceResponse(list) => assert_eq!(list.topics.len(), 1000),
            other => {
                assert!(matches!(other, Command::Ping(_)) || format!("{other:?}").contains("TooManyRequests"))
            }
        }
    }
    Ok(())
}

#[test]
fn throttled_messages_take_no_capacity_from_another_tenant() -> Result<()> {
    let broker = Secured::start_with(Secrets::new()?, "standalone --bookies 1 --memory 128MiB")?;
    broker.admin("superuser", "tenants set-limits rival --byte-publish-rate 1B")?;
    let publish = |role, topic: &str| {
        let mut connection = broker.connect(role)?;
        connection.create_producer(1, topic)?;
        connection.publish(1, 0, &vec![0; 1 << 20])?;
        anyhow::Ok(connection)
    };
    // These messages are twice the broker's limit of bytes in flight.
    let _waiting = (0..16).map(|_| publish("other", "rival/shop/flood")).collect::<Result<Vec<_>>>()?;
    assert!(matches!(publish("produce", TOPIC)?.receive()?.command, Command::SendReceipt(_)));
    Ok(())
}

#[test]
fn consumers_that_never_read_their_backlog_stay_within_the_memory() -> Result<()> {
    let broker = Secured::start_with(Secrets::new()?, "standalone --bookies 1 --memory 512MiB")?;
    let perf = |line| {
        broker.secrets.run(&format!(
            "perf {line} {TOPIC} --messages 600 --service-url {} --token-file tenant.jwt",
            broker.url("broker")
        ))
    };
    broker.admin("tenant", &format!("topics create-subscription {TOPIC} -s reading"))?;
    perf("produce --no-batching --size 16384 --rate 0")?;
    let mut idle = Vec::new();
    for number in 0..300 {
        let mut consumer = broker.connect("consume")?;
        consumer.subscribe(1, TOPIC, &number.to_string(), SubType::Exclusive)?;
        idle.push(consumer);
    }
    idle.iter_mut().try_for_each(|consumer| consumer.flow(1, 1000))?;
    idle.iter_mut().try_for_each(|consumer| consumer.expect(|frame| frame.payload).map(drop))?;
    perf("consume --subscription reading")?;
    let most_mb = usage::peak_rss_mb(broker.process.pid())?;
    assert!(most_mb < 512.0, "{most_mb} MB");
    Ok(())
}
