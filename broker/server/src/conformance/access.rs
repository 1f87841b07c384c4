//! Tests stored users, access rules and the list of connections.

use serde_json::{Value, json};

use super::driver::{Driver, Failure, Login, Outcome, SECRET, USER};
use super::http::Http;
use super::logins::{assert_ended, open_and_publish, working_pair, working_pair_with};
use super::site::{ACME, ACME_ADMIN, Key, TestBroker};

const RULES: &str = "namespaces/acme/shop/rules";

async fn call_as(site: &TestBroker, role: &str, method: &str, path: &str, body: Value) -> Outcome<Value> {
    site.client::<Http>(role).await.call(method, &format!("/admin/v2/{path}"), body).await
}

/// Lets acme's administrator create [`USER`], with [`SECRET`] as its password and as the secret of its access key.
async fn create_user(site: &TestBroker) {
    let user = json!({ "home": "acme/shop", "password": SECRET });
    call_as(site, ACME_ADMIN, "PUT", &format!("users/{USER}"), user).await.expect("a user");
    let key = format!("users/{USER}/access-keys/{USER}");
    call_as(site, ACME_ADMIN, "PUT", &key, json!({ "secret": SECRET })).await.expect("an access key");
}

pub(super) async fn a_stored_user_is_disconnected_when_it_is_changed_or_deleted<D: Driver>() {
    for (method, change) in [("POST", json!({ "role": "tenant:acme/other" })), ("DELETE", Value::Null)] {
        let site = TestBroker::start().await;
        site.remove_secrets();
        site.pass_seconds(60).await;
        // Another thread reads the file of access keys, and does not follow the test's clock.
        while site.login_with::<D>(Login::Secret).await.is_ok() {
            site.pass_seconds(1).await;
        }
        assert_eq!(site.login_with::<D>(Login::Secret).await.err(), Some(Failure::Unauthenticated));
        create_user(&site).await;
        let (mut producer, mut consumer) = working_pair_with::<D>(&site, Login::Secret).await;
        let mut bystander: D = site.producer(ACME_ADMIN, ACME).await;
        site.admin(method, &format!("users/{USER}"), change).await;
        if method == "DELETE" {
            assert_ended(producer, consumer).await;
            assert_eq!(site.login_with::<D>(Login::Secret).await.err(), Some(Failure::Unauthenticated));
        } else {
            site.pass_seconds(2).await;
            assert_stopped(&site, &mut producer, &mut consumer, &mut bystander).await;
        }
        assert_eq!(bystander.publish(ACME, "second").await, Ok(()));
        site.stop().await;
    }
}

/// Checks that a client can publish no more, and that another does not get the bystander's next message.
async fn assert_stopped<D: Driver>(site: &TestBroker, producer: &mut D, consumer: &mut D, bystander: &mut D) {
    assert_eq!(bystander.publish(ACME, "secret").await, Ok(()));
    let published = producer.publish(ACME, "late").await;
    let received = site.while_time_passes(consumer.receive()).await;
    assert!(matches!(published, Err(Failure::Closed | Failure::Forbidden)), "{published:?}");
    assert!(matches!(received, Err(Failure::Closed | Failure::Forbidden)), "{received:?}");
}

pub(super) async fn rules_allow_only_what_they_name_and_a_denial_stops_open_clients<D: Driver>() {
    let site = TestBroker::start().await;
    site.admin("PUT", "persistent/acme/shop/payments", Value::Null).await;
    for (resource, name, matching) in [("topic", "ord", "prefix"), ("group", "*", "literal")] {
        let rule = json!({ "principal": "ruled", "resource": resource, "name": name, "match": matching, "operation": "all" });
        site.admin("POST", RULES, rule).await;
    }
    let (mut producer, mut consumer) =
        working_pair::<D>(&site, &site.lasting_token("ruled", Key::Permanent)).await;
    let other = "acme/shop/payments";
    assert_eq!(site.client::<D>("ruled").await.subscribe(other).await, Err(Failure::Forbidden));
    assert_eq!(open_and_publish(&mut site.client::<D>("ruled").await, other).await, Err(Failure::Forbidden));
    let refusals = site.admin("GET", "refusals?role=ruled", Value::Null).await;
    assert!(
        refusals["items"][0]["request"].as_str().is_some_and(|request| request.contains(other)),
        "{refusals}"
    );

    let mut bystander: D = site.producer("acme", ACME).await;
    let denial = json!({ "principal": "ruled", "resource": "topic", "name": "orders", "operation": "all", "effect": "deny" });
    site.admin("POST", RULES, denial).await;
    site.pass_seconds(2).await;
    assert_stopped(&site, &mut producer, &mut consumer, &mut bystander).await;
    site.stop().await;
}

pub(super) async fn only_the_administrators_of_its_tenant_see_and_close_a_connection<D: Driver>() {
    let site = TestBroker::start().await;
    let mut producer: D = site.producer("acme", ACME).await;
    let mut of_superuser: D = site.producer("root", ACME).await;
    for client in [&mut producer, &mut of_superuser] {
        assert_eq!(client.publish(ACME, "first").await, Ok(()));
    }
    site.pass_seconds(5).await;
    let listed = call_as(&site, ACME_ADMIN, "GET", "connections", Value::Null).await.expect("a list");
    let [connection] = &listed["items"].as_array().expect("the connections")[..] else { panic!("{listed}") };
    assert_eq!(connection["user"], "acme");
    assert!(
        connection["bytesInPerSecond"].as_u64() > Some(0) && connection["bytesOut"].as_u64() > Some(0),
        "{connection}"
    );

    let path = format!("connections/{}", connection["id"].as_str().expect("an id"));
    for role in ["acme", "beta-admin"] {
        assert_eq!(
            call_as(&site, role, "GET", "connections", Value::Null).await.expect("a list")["items"],
            json!([])
        );
        assert!(call_as(&site, role, "DELETE", &path, Value::Null).await.is_err(), "{role}");
    }
    assert_eq!(producer.publish(ACME, "second").await, Ok(()));
    call_as(&site, ACME_ADMIN, "DELETE", &path, Value::Null).await.expect("a closed connection");
    site.pass_seconds(3).await;
    assert_eq!(producer.publish(ACME, "third").await, Err(Failure::Closed));
    assert_eq!(of_superuser.publish(ACME, "second").await, Ok(()));
    site.stop().await;
}
