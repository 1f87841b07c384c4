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
use magnetar_common::format_version;
use magnetar_common::shutdown::Signal;
use tokio::sync::oneshot;

use super::*;
use crate::state_topic::{StateTopic, shard_of};

const TOPIC: StateTopic = StateTopic { namespace: "test", name: "map", initial_shards: 2 };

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

    fn holds(&mut self, name: &str) -> bool {
        self.values.contains_key(name.as_bytes())
    }

    fn write_probe(&mut self) {
        self.outbox.records.push(("probe".into(), None));
    }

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

    async fn get_for(&self, name: &str) -> Coordinator<Map> {
        self.coordinators.get_for(&self.node, vec![name.to_owned()]).await.unwrap()
    }

    async fn raise(&self, count: u32) {
        format_version::finalize(&self.node.metadata).await.unwrap();
        raise(&self.node, TOPIC, count).await.unwrap();
    }

    /// Returns the shard that a broker finds which has not searched for the name before.
    async fn locate(&self, name: &str) -> u32 {
        *self.coordinators.locations.lock() = Default::default();
        self.coordinators.locate(&self.node, name).await.unwrap()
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

/// Returns names whose chain has the shards 0, 2 and 6.
fn names_of_one_chain() -> impl Iterator<Item = String> {
    (0..1_000).map(|number| format!("name-{number}")).filter(|name| shard_of(name, 8) == 6)
}

async fn set(
    coordinator: &Coordinator<Map>,
    name: &str,
    value: Option<&'static str>,
) -> Result<(), Unavailable> {
    let key = Bytes::from(name.to_owned());
    let value = value.map(Bytes::from);
    let write = move |map: &mut Map| {
        map.restore(key.clone(), value.clone()).unwrap();
        map.outbox.records.push((key, value));
    };
    coordinator.call(write).await
}

#[tokio::test]
async fn a_name_stays_where_it_has_state_and_a_new_one_goes_to_the_last_shard() {
    let setup = Setup::start().await;
    let names = Vec::from_iter(names_of_one_chain().take(3));
    for (name, count) in names.iter().zip([2, 4, 8]) {
        setup.raise(count).await;
        set(&setup.get_for(name).await, name, Some("1")).await.unwrap();
    }
    setup.unload().await;
    for (name, shard) in names.iter().zip([0, 2, 6]) {
        assert_eq!(setup.locate(name).await, shard);
    }
    set(&setup.get_for(&names[0]).await, &names[0], None).await.unwrap();
    assert_eq!(setup.locate(&names[0]).await, 6);
}

#[tokio::test]
async fn a_broker_with_a_stale_number_cannot_create_a_name_that_was_passed_on() {
    let setup = Setup::start().await;
    let name = names_of_one_chain().next().unwrap();
    let stale = setup.get_for(&name).await;
    setup.raise(8).await;
    assert_eq!(setup.locate(&name).await, 6);
    assert_eq!(set(&stale, &name, Some("1")).await, Err(Unavailable::NotCoordinator));

    setup.unload().await;
    let successor = setup.get().await.unwrap().for_names(vec![name.clone()]);
    assert_eq!(set(&successor, &name, Some("1")).await, Err(Unavailable::NotCoordinator));
}

#[tokio::test]
async fn the_first_name_that_is_passed_on_under_each_number_waits_for_a_write() {
    let setup = Setup::start().await;
    for (count, writes) in [(4, 1), (8, 2)] {
        setup.raise(count).await;
        for name in names_of_one_chain().take(2) {
            setup.locate(&name).await;
            let topic = setup.node.topics.get(&TOPIC.shard_topic(0)).unwrap();
            assert_eq!(topic.index().await.unwrap().borrow().end, writes);
        }
    }
}

#[tokio::test]
async fn the_number_only_rises_to_powers_of_two() {
    let setup = Setup::start().await;
    setup.raise(8).await;
    for count in [0, 4, 12, 512] {
        assert!(raise(&setup.node, TOPIC, count).await.is_err(), "{count}");
    }
    assert_eq!(TOPIC.read_count(&setup.node).await.unwrap(), 8);
}
