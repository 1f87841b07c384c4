//! Tests a coordinator of a simple key-value map, with real topics and in-process bookies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{ClusterData, bootstrap};
use magnetar_broker_topic::testing::World;
use magnetar_common::shutdown::Signal;
use tokio::sync::oneshot;

use super::*;
use crate::state_topic::StateTopic;

const TOPIC: StateTopic = StateTopic { namespace: "test", name: "map", shards: 2 };

#[derive(Default)]
struct Map {
    values: BTreeMap<Bytes, Bytes>,
    /// Requests that are never answered.
    waiting: Vec<oneshot::Sender<()>>,
    outbox: Outbox,
}

impl StateMachine for Map {
    type Shared = ();

    fn new(_: Duration) -> Self {
        Map::default()
    }

    fn shared(&self) {}

    fn restore(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), UnknownRecord> {
        match value {
            _ if key == "unknown" => return Err(UnknownRecord),
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
        Ok(())
    }

    fn finish_restore(&mut self) {}

    fn deadline(&self) -> Duration {
        Duration::from_secs(1 << 32)
    }

    fn on_timer(&mut self) {}

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}

struct Setup {
    _world: World,
    node: Arc<Node>,
    coordinators: Coordinators<Map>,
}

impl Setup {
    async fn start() -> Setup {
        let world = World::start().await;
        let metadata = Arc::clone(&world.env.managed_ledgers.metadata);
        bootstrap(&metadata, "standalone", &ClusterData::default(), 4).await.unwrap();
        let environment = world.env.environment.clone();
        let loader = Arc::new(Loader(world.env.clone()));
        let node = Node::alone(BrokerConfig::default(), metadata, environment, Owner::default(), loader);
        Setup { _world: world, node, coordinators: Coordinators::new(TOPIC) }
    }

    async fn get(&self) -> Result<Coordinator<Map>, Unavailable> {
        self.coordinators.get(&self.node, 0).await
    }

    async fn write(&self, key: &'static str, value: Option<&'static str>) {
        let write = move |map: &mut Map| map.outbox.records.push((key.into(), value.map(Bytes::from)));
        self.get().await.unwrap().call(write).await.unwrap();
    }

    async fn unload(&self) {
        let coordinator = self.get().await.unwrap();
        self.node.topics.unload(&TOPIC.shard_topic(0)).await.unwrap();
        coordinator.stopped().await;
    }
}

#[tokio::test]
async fn a_write_is_answered_once_it_is_durable_and_the_next_coordinator_replays_it() {
    let setup = Setup::start().await;
    for (count, (key, value)) in (1..).zip([("a", Some("1")), ("b", Some("2")), ("a", None)]) {
        setup.write(key, value).await;
        let topic = setup.node.topics.get(&TOPIC.shard_topic(0)).unwrap();
        assert_eq!(topic.index().await.unwrap().borrow().end, count);
    }
    setup.unload().await;
    let values = setup.get().await.unwrap().call(|map| map.values.clone()).await;
    assert_eq!(values, Ok([("b".into(), "2".into())].into()));
}

#[tokio::test]
async fn a_waiting_request_fails_when_the_shard_is_lost() {
    let setup = Setup::start().await;
    let coordinator = setup.get().await.unwrap();
    let (outcome, ()) = tokio::join!(coordinator.ask(|map, reply| map.waiting.push(reply)), setup.unload());
    assert_eq!(outcome, Err(Unavailable::NotCoordinator));
}

#[tokio::test]
async fn a_shard_with_an_unknown_record_is_not_served() {
    let setup = Setup::start().await;
    setup.write("unknown", Some("1")).await;
    setup.unload().await;
    assert_eq!(setup.get().await.err(), Some(Unavailable::NotCoordinator));
}

#[tokio::test]
async fn only_the_shards_that_exist_are_started_without_a_request() {
    let setup = Setup::start().await;
    setup.write("a", Some("1")).await;
    setup.unload().await;
    let stop = Signal::new();
    let started = async {
        while setup.coordinators.running().is_empty() {
            tokio::task::yield_now().await;
        }
        stop.trigger();
    };
    tokio::join!(setup.coordinators.keep_running(&setup.node, &stop), started);
    assert!(!setup.node.store.topic_exists(&TOPIC.shard_topic(1)).await.unwrap());
}
