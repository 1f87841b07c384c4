//! Tests that a client without permissions changes nothing, whichever request it sends.
//!
//! The submodules take the request types from each protocol's own table. A new type either gets a request by itself, or
//! fails the build or the case until it has one.

mod amqp;
mod http;
mod kafka;
mod openwire;
mod pulsar;
mod rocketmq;

use std::collections::BTreeSet;
use std::fmt::Debug;

use magnetar_broker_core::transactions::is_state_topic;
use magnetar_broker_topic::accounts::Limit;
use serde_json::Value;

use super::belongings::use_every_protocol;
use super::driver::Driver;
use super::site::{ACME, TestBroker, settle, until};
use super::tenants::{Bystander, assert_all_is_released, holdings};

/// A topic that exists and is not loaded.
const UNLOADED: &str = "acme/shop/unloaded";
const MISSING: &str = "acme/shop/missing";

pub(super) trait Requests: Driver {
    type Type: Debug;

    async fn types(site: &TestBroker) -> Vec<Self::Type>;

    /// Sends a request that names the topic or acme's other objects, and waits until the broker has handled it. Panics if
    /// the response shows that the request was allowed, or that the broker did not understand it.
    async fn send_without_permission(&mut self, kind: &Self::Type, topic: &str);
}

/// Describes acme's account and the loaded topics. The broker charges an unloaded topic in the background, without a request.
fn in_memory(site: &TestBroker) -> BTreeSet<String> {
    let service = site.broker.service();
    let loaded = service.topics.loaded().into_iter().map(|topic| format!("{} is loaded", topic.name()));
    let mut held = holdings(&service.accounts.of_tenant("acme"));
    held.retain(|held| !held.ends_with("for unloaded_topics"));
    loaded.chain(held).collect()
}

/// Describes all metadata keys, and the last entry and the subscriptions of each loaded topic.
async fn stored(site: &TestBroker) -> BTreeSet<String> {
    let mut state = BTreeSet::from_iter(site.metadata().await.iter().map(|record| format!("{record:?}")));
    for topic in site.broker.service().topics.loaded() {
        // Every role may begin a transaction of its own, and the bystander writes to its topic.
        if is_state_topic(&topic.name().parse().expect("a name")) || topic.name().contains("//beta/") {
            continue;
        }
        let path = format!("{}/internalStats", topic.name().replace("://", "/"));
        let stats = site.admin("GET", &path, Value::Null).await;
        state.insert(format!("{path} ends at {}", stats["lastConfirmedEntry"].as_str().expect("a position")));
        for (name, cursor) in stats["cursors"].as_object().expect("the cursors") {
            state.insert(format!("{path} has {name} at {}", cursor["markDeletePosition"]));
        }
    }
    state
}

fn assert_same(before: &BTreeSet<String>, after: &BTreeSet<String>, cause: &str) {
    let added = Vec::from_iter(after.difference(before));
    let removed = Vec::from_iter(before.difference(after));
    assert!(added.is_empty() && removed.is_empty(), "{cause} has added {added:?} and removed {removed:?}");
}

pub(super) async fn no_request_without_a_permission_leaves_state_or_a_charge<D: Requests>() {
    let site = TestBroker::start().await;
    let mut bystander = Bystander::<D>::start(&site).await;
    use_every_protocol(&site).await;
    site.admin("PUT", &format!("persistent/{UNLOADED}"), Value::Null).await;
    site.admin("PUT", &format!("persistent/{UNLOADED}/unload"), Value::Null).await;
    let types = D::types(&site).await;
    let acme = site.broker.service().accounts.of_tenant("acme");
    until(|| acme.counted(Limit::Connections) == 0).await;
    let stored_before = stored(&site).await;
    settle().await;
    let in_memory_before = in_memory(&site);
    for topic in [ACME, UNLOADED, MISSING] {
        for kind in &types {
            let mut client: D = site.client("nobody").await;
            client.send_without_permission(kind, topic).await;
            // The connection is still open, so whatever it holds is still charged.
            assert_same(&in_memory_before, &in_memory(&site), &format!("{kind:?} for {topic}"));
        }
        assert_same(&stored_before, &stored(&site).await, topic);
        bystander.assert_served(&site).await;
    }
    println!("{} request types", types.len());
    drop(bystander);
    assert_all_is_released(site).await;
}
