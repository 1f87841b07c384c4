//! Tests tokens that expire and permissions that are revoked while a connection is open. The tests print how
//! long each took to take effect.

use anyhow::Result;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_proto_pulsar::api::command_subscribe::SubType;
use magnetar_proto_pulsar::{Command, api};
use magnetar_tests::raw::Connection;
use magnetar_tests::secured::{Secured, TOPIC, login};
use serde_json::json;

use super::assert_refused;

fn now_ms() -> u64 {
    SystemClock::default().unix_ms()
}

/// Returns how many milliseconds after its token expired a connection was renewed or closed.
fn outlive_token(broker: &Secured, number: usize) -> Result<u64> {
    let token =
        |role: &str, end_ms: u64| broker.secrets.sign(&json!({ "sub": role, "exp": end_ms as f64 / 1e3 }));
    let end_ms = now_ms() + 5_000;
    let mut connection = Connection::connect_with(broker.address("broker"), login(token("produce", end_ms)))?;
    let challenged = |connection: &mut Connection| {
        connection.expect(|frame| matches!(frame.command, Command::AuthChallenge(_)).then_some(()))
    };
    challenged(&mut connection)?;
    let answers =
        [token("produce", now_ms() + 5_000), token("produce", end_ms), token("superuser", end_ms * 2)];
    if let Some(token) = answers.into_iter().nth(number % 4) {
        let response =
            Some(api::AuthData { auth_method_name: Some("token".into()), auth_data: Some(token.into()) });
        connection.send(api::CommandAuthResponse { response, ..Default::default() })?;
    }
    if !number.is_multiple_of(4) {
        assert!(connection.is_closed_by_broker(), "{number}");
        return Ok(now_ms().saturating_sub(end_ms));
    }
    let late_ms = now_ms().saturating_sub(end_ms);
    challenged(&mut connection)?;
    Ok(late_ms)
}

#[test]
fn a_hundred_connections_are_renewed_or_closed_when_their_tokens_end() -> Result<()> {
    let broker = &Secured::start()?;
    let late: Result<Vec<u64>> = std::thread::scope(|scope| {
        let all: Vec<_> = (0..100).map(|number| scope.spawn(move || outlive_token(broker, number))).collect();
        all.into_iter().map(|one| one.join().expect("a connection")).collect()
    });
    println!(
        "all connections were renewed or closed within {} ms of the token's expiry",
        late?.into_iter().fold(0, u64::max)
    );
    Ok(())
}

#[test]
fn a_revoked_grant_ends_what_was_opened_with_it_and_nothing_else() -> Result<()> {
    let broker = Secured::start()?;
    let mut done = broker.connect("produce")?;
    done.create_producer(1, TOPIC)?;
    done.send(api::CommandCloseProducer { producer_id: 1, ..Default::default() })?;
    done.receive()?;
    type Open = fn(&mut Connection) -> Result<()>;
    let produce: Open = |connection| connection.create_producer(1, TOPIC);
    let consume: Open = |connection| connection.subscribe(1, TOPIC, "billing", SubType::Shared);
    let watch: Open = |connection| {
        connection.send(api::CommandWatchTopicList {
            namespace: "acme/shop".into(),
            topics_pattern: ".*".into(),
            ..Default::default()
        })?;
        connection.expect(|_| Some(()))
    };
    for (role, open, revocation) in [
        ("produce", produce, "topics revoke-permission acme/shop/orders --role produce"),
        ("consume", consume, "namespaces grant-subscription-permission acme/shop -s billing --roles another"),
        ("namespace", watch, "namespaces revoke-permission acme/shop --role namespace"),
        ("tenant", consume, "tenants update acme -r another -c standalone"),
    ] {
        let mut connection = broker.connect(role)?;
        open(&mut connection)?;
        let began_ms = now_ms();
        broker.admin("superuser", revocation)?;
        assert!(connection.is_closed_by_broker(), "{role}");
        println!("the revocation for {role} took effect after {} ms", now_ms() - began_ms);
        assert_refused(open(&mut broker.connect(role)?), "may not");
    }
    done.send(api::CommandPing {})?;
    done.expect(|frame| matches!(frame.command, Command::Pong(_)).then_some(()))
}
