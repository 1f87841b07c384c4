use std::sync::atomic::Ordering;

use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{ClusterData, NamespaceStore, Policies, bootstrap};
use magnetar_broker_metadata::outages::unreadable::Unreadable;
use magnetar_broker_metadata::policies::PolicyCache;
use magnetar_broker_topic::policies::GRANTS;
use magnetar_broker_topic::testing::World;
use magnetar_common::identity::{AuthConfig, Authenticator};
use magnetar_common::net::Link;
use magnetar_common::shutdown::Signal;
use serde_json::{Value, json};

use super::*;
use crate::session::Sessions;

async fn grant(node: &Node, roles: Value) {
    let change = |policies: &mut Policies| {
        policies.others.insert(GRANTS.to_owned(), json!({ "namespace_auth": roles }));
        Ok(())
    };
    node.store.update_namespace(&NamespaceName::default_namespace(), change).await.unwrap();
}

#[tokio::test]
async fn a_revocation_that_the_broker_has_read_ends_a_permit_during_an_outage() {
    let world = World::start().await;
    let config = BrokerConfig::default();
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    bootstrap(&store, &config.cluster, &ClusterData::default(), 1).await.unwrap();
    let metadata = Arc::new(Unreadable { store, is_down: false.into() });
    let environment = world.env.environment.clone();
    let authenticator = Authenticator::load(AuthConfig::default(), environment.clock.clone()).unwrap();
    let policies = Arc::new(PolicyCache::new(NamespaceStore::new(metadata.clone())));
    let loader = Arc::new(Loader(world.env.clone()));
    let node = Arc::new(Node::new(
        config,
        metadata.clone(),
        policies,
        environment,
        Owner::default(),
        loader,
        None,
        Some(authenticator),
        None,
    ));
    let producing = Permission::Produce(Scope::Topic("persistent://public/default/t".parse().unwrap()));
    let consuming = Permission::Consume(
        Scope::Topic("persistent://public/default/t".parse().unwrap()),
        Subscriptions::None,
    );
    let login = |role| {
        Session::with_secret(
            None,
            &Arc::new(Sessions::new(&node, None)),
            role,
            &Link::default(),
            Signal::new(),
        )
        .unwrap()
    };
    grant(&node, json!({ "kept": ["produce"], "revoked": ["produce"], "reduced": ["produce", "consume"] }))
        .await;
    let [kept, revoked, reduced] = ["kept", "revoked", "reduced"].map(login);
    let _permits = [
        kept.permit(vec![producing.clone()]).await.unwrap(),
        revoked.permit(vec![producing.clone()]).await.unwrap(),
        reduced.permit(vec![producing, consuming]).await.unwrap(),
    ];

    grant(&node, json!({ "kept": ["produce"], "reduced": ["produce"] })).await;
    kept.check_permits().await.unwrap();
    node.policies.changes().note();
    metadata.is_down.store(true, Ordering::Relaxed);

    assert!(matches!(kept.check_permits().await, Err(Denied::Unknown(_))));
    assert!(matches!(revoked.check_permits().await, Err(Denied::Forbidden { .. })));
    assert!(matches!(reduced.check_permits().await, Err(Denied::Forbidden { .. })));
}
