use magnetar_ledger::DiskSpace;
use magnetar_proto_bookkeeper::BookieId;
use proptest::prelude::*;

use super::*;
use crate::backend::{Limits, Volumes};
use crate::figures::{Bookie, Drain};

const ROUND: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);
const DISK: u64 = 100 << 30;

/// One group in a cluster that spreads load and data evenly, and that carries out each action at once.
struct Model {
    planner: Planner,
    now: Duration,
    group: Group,
    figures: Figures,
    /// The brokers' total load, or the stored data in disks.
    demand: f64,
    latency: Duration,
    verdict: Option<Verdict>,
}

fn id(server: &Server) -> BookieId {
    server.bookie.clone().unwrap()
}

impl Model {
    fn new(layer: Layer, min: usize, max: usize) -> Model {
        let limits = Limits::between(min, max);
        let mut model = Model {
            planner: Planner::default(),
            now: Duration::ZERO,
            group: Group { layer, pool: PoolName::default(), limits, servers: Vec::new(), volumes: None },
            figures: Figures::default(),
            demand: 0.0,
            latency: Duration::from_millis(2),
            verdict: None,
        };
        model.apply(&Action::Add(min));
        model
    }

    fn size(&self) -> usize {
        self.group.running().count()
    }

    fn last(&self) -> Server {
        self.group.servers.last().unwrap().clone()
    }

    fn measure(&mut self) {
        let share = self.demand / self.size() as f64;
        self.figures.broker_loads = BTreeMap::from([(PoolName::default(), vec![share; self.size()])]);
        self.figures.bookies.clear();
        let total_bytes = self.group.volumes.map_or(DISK, |volumes| volumes.bytes);
        for server in self.group.running().filter(|server| server.state == State::Ready) {
            let Some(id) = server.bookie.clone() else { continue };
            let free_bytes = total_bytes.saturating_sub((share * DISK as f64) as u64);
            let bookie = Bookie {
                pool: PoolName::default(),
                is_writable: !self.figures.drains.contains_key(&id),
                disk: Some(DiskSpace { free_bytes, total_bytes }),
                latency: Some(self.latency),
            };
            self.figures.bookies.insert(id, bookie);
        }
    }

    fn decide(&mut self) -> Option<Action> {
        self.now += ROUND;
        let fleet = Fleet { groups: vec![self.group.clone()], disruption: None };
        let verdict = self.planner.decide(self.now, &fleet, Ok(&self.figures)).remove(0);
        match &self.verdict.insert(verdict).outcome {
            Outcome::Act(action) => Some(action.clone()),
            _ => None,
        }
    }

    fn run(&mut self, time: Duration) -> Vec<Action> {
        let end = self.now + time;
        let mut actions = Vec::new();
        while self.now < end {
            self.measure();
            if let Some(action) = self.decide() {
                self.apply(&action);
                actions.push(action);
            }
        }
        actions
    }

    fn apply(&mut self, action: &Action) {
        let servers = &mut self.group.servers;
        let figures = &mut self.figures;
        match action {
            Action::Add(count) => {
                for number in servers.len()..servers.len() + count {
                    let name = format!("server-{number}");
                    let bookie = (self.group.layer == Layer::Bookies).then(|| BookieId::new(&name).unwrap());
                    figures.known.extend(bookie.clone());
                    figures.ledgers.extend(bookie.clone().map(|id| (id, 1)));
                    servers.push(Server { name, bookie, broker: None, state: State::Ready });
                }
            }
            Action::Restart(count) => {
                for server in servers.iter_mut().filter(|server| server.state == State::Stopped).take(*count)
                {
                    server.state = State::Ready;
                }
            }
            Action::RemoveBroker(server) | Action::DeleteData(server) => {
                servers.retain(|other| other != server)
            }
            Action::Drain(server) => _ = figures.drains.insert(id(server), Drain::ByController),
            Action::CancelDrain(server) => _ = figures.drains.remove(&id(server)),
            Action::Stop(server) => {
                servers.iter_mut().find(|other| *other == server).unwrap().state = State::Stopped;
            }
            Action::Forget(server) => {
                figures.known.remove(&id(server));
                figures.drains.remove(&id(server));
                figures.forgotten.insert(id(server));
            }
            Action::GrowVolumes(bytes) => self.group.volumes.as_mut().unwrap().bytes = *bytes,
        }
    }

    fn finish_drains(&mut self) {
        for id in self.figures.drains.keys() {
            self.figures.ledgers.insert(id.clone(), 0);
        }
    }

    /// Returns five bookies of which the controller drains the last.
    fn draining() -> Model {
        let mut model = Model::new(Layer::Bookies, 4, 8);
        model.apply(&Action::Add(1));
        assert_eq!(model.run(21 * MINUTE), [Action::Drain(model.last())]);
        model
    }
}

#[test]
fn brokers_follow_a_lasting_load_up_at_once_and_down_one_at_a_time() {
    let mut model = Model::new(Layer::Brokers, 2, 10);
    model.demand = 200.0;
    assert_eq!(model.run(MINUTE), []);
    assert_eq!(model.run(60 * MINUTE), [Action::Add(2), Action::Add(2)]);
    model.demand = 20.0;
    for size in [5, 4, 3, 2, 2] {
        model.run(10 * MINUTE + ROUND);
        assert_eq!(model.size(), size);
    }
}

#[test]
fn a_burst_adds_no_broker_and_a_lull_removes_none() {
    let mut model = Model::new(Layer::Brokers, 2, 10);
    model.apply(&Action::Add(2));
    for _ in 0..20 {
        model.demand = 1_000.0;
        assert_eq!(model.run(MINUTE / 2), []);
        model.demand = 0.0;
        assert_eq!(model.run(9 * MINUTE), []);
    }
}

#[test]
fn a_load_that_returns_after_each_removal_soon_keeps_its_broker() {
    let mut model = Model::new(Layer::Brokers, 2, 3);
    let changes = [(); 4].map(|()| {
        model.demand = 100.0;
        let added = model.run(5 * MINUTE).len();
        model.demand = 0.0;
        added + model.run(15 * MINUTE).len()
    });
    assert_eq!(changes, [2, 1, 0, 0]);
}

#[test]
fn one_hot_topic_adds_no_broker_beside_an_idle_one() {
    let mut model = Model::new(Layer::Brokers, 2, 10);
    model.figures.broker_loads.insert(PoolName::default(), vec![300.0, 0.0]);
    assert!((0..100).all(|_| model.decide().is_none()));
}

#[test]
fn an_unhealthy_cluster_gets_only_its_minimum_and_space() {
    let unhealthy = |layer, demand| {
        let mut model = Model::new(layer, 4, 5);
        model.figures.fault = Some("3 ledgers are under-replicated".to_owned());
        model.demand = demand;
        model
    };
    let mut brokers = unhealthy(Layer::Brokers, 1_000.0);
    assert_eq!(brokers.run(60 * MINUTE), []);
    brokers.group.limits.min = 5;
    assert_eq!(brokers.run(MINUTE), [Action::Add(1)]);
    brokers.group.limits = Limits::between(2, 2);
    assert_eq!(brokers.run(60 * MINUTE), []);

    let mut bookies = unhealthy(Layer::Bookies, 3.6);
    assert_eq!(bookies.run(60 * MINUTE), [Action::Add(1)]);
    bookies.demand = 0.0;
    assert_eq!(bookies.run(60 * MINUTE), []);
}

#[test]
fn growing_data_adds_a_bookie_before_the_disks_reach_their_target() {
    let mut model = Model::new(Layer::Bookies, 4, 8);
    while model.run(MINUTE).is_empty() {
        model.demand += 0.02;
    }
    assert!((2.2..2.4).contains(&model.demand), "{}", model.demand);
}

#[test]
fn slow_writes_add_one_bookie_and_keep_it() {
    let mut model = Model::new(Layer::Bookies, 4, 8);
    model.latency = Duration::from_millis(150);
    assert_eq!(model.run(6 * MINUTE), [Action::Add(1)]);
    model.latency = Duration::from_millis(80);
    assert_eq!(model.run(60 * MINUTE), []);
}

#[test]
fn volumes_grow_once_the_pool_has_its_maximum_and_then_the_shortage_is_reported() {
    let mut model = Model::new(Layer::Bookies, 4, 5);
    model.group.volumes = Some(Volumes { bytes: DISK, bytes_max: DISK * 6 / 5, are_growing: false });
    model.demand = 4.5;
    assert_eq!(model.run(60 * MINUTE), [Action::Add(1), Action::GrowVolumes(DISK * 6 / 5)]);
    assert_eq!(model.verdict.unwrap().outcome, Outcome::Short);
}

#[test]
fn a_new_planner_finishes_a_removal_from_any_step_but_only_after_the_drain() {
    let mut model = Model::draining();
    let running = model.last();
    assert_eq!(model.run(60 * MINUTE), []);
    model.finish_drains();
    let stopped = Server { state: State::Stopped, ..running.clone() };
    for step in [Action::Stop(running), Action::Forget(stopped.clone()), Action::DeleteData(stopped)] {
        model.planner = Planner::default();
        assert_eq!(model.run(ROUND), [step]);
    }
}

#[test]
fn a_drain_is_cancelled_when_the_pool_needs_the_bookie_again() {
    let changes: [fn(&mut Model); 3] = [
        |model| model.demand = 4.0,
        |model| model.group.limits.min = 5,
        |model| model.group.servers[0].state = State::NotReady,
    ];
    for change in changes {
        let mut model = Model::draining();
        change(&mut model);
        let drained = model.last();
        assert_eq!(model.run(MINUTE + ROUND)[0], Action::CancelDrain(drained));
    }
}

#[test]
fn full_bookies_are_made_up_for_at_once_and_in_one_step() {
    let mut model = Model::new(Layer::Bookies, 4, 10);
    model.demand = 3.6;
    model.measure();
    for bookie in model.figures.bookies.values_mut().take(3) {
        bookie.is_writable = false;
    }
    assert_eq!(model.decide(), Some(Action::Add(3)));
}

#[test]
fn a_bookie_that_dies_in_its_drain_is_removed_once_no_ledger_lists_it() {
    let mut model = Model::draining();
    model.group.servers[4].state = State::NotReady;
    assert_eq!(model.run(60 * MINUTE), []);
    model.finish_drains();
    model.run(MINUTE);
    assert_eq!(model.group.servers.len(), 4);
}

#[test]
fn a_short_fault_does_not_cancel_a_drain() {
    let mut model = Model::draining();
    for state in [State::NotReady, State::Ready].repeat(10) {
        model.group.servers[0].state = state;
        assert_eq!(model.run(MINUTE / 2), []);
    }
}

#[test]
fn a_lower_maximum_also_removes_servers_behind_one_that_never_starts() {
    for layer in [Layer::Brokers, Layer::Bookies] {
        let mut model = Model::new(layer, 6, 6);
        model.group.servers[4].state = State::NotReady;
        model.figures.known.retain(|known| Some(known) != model.group.servers[4].bookie.as_ref());
        assert_eq!(model.run(60 * MINUTE), []);
        model.group.limits = Limits::between(4, 4);
        for _ in 0..3 {
            model.run(MINUTE);
            model.finish_drains();
        }
        assert_eq!(model.size(), 4);
    }
}

#[test]
fn writes_that_are_slow_at_any_size_add_only_one_bookie() {
    let mut model = Model::new(Layer::Bookies, 4, 8);
    model.latency = Duration::from_millis(120);
    assert_eq!(model.run(120 * MINUTE), [Action::Add(1)]);
    model.latency = Duration::from_millis(400);
    assert_eq!(model.run(120 * MINUTE), [Action::Add(1)]);
}

#[test]
fn a_pool_that_cannot_shrink_to_its_maximum_still_grows_its_volumes() {
    let mut model = Model::new(Layer::Bookies, 5, 5);
    model.group.volumes = Some(Volumes { bytes: DISK, bytes_max: DISK * 11 / 10, are_growing: false });
    model.group.limits = Limits::between(4, 4);
    model.demand = 4.5;
    assert_eq!(model.run(60 * MINUTE), [Action::GrowVolumes(DISK * 11 / 10)]);
}

#[test]
fn an_operators_drain_is_neither_cancelled_nor_finished() {
    let mut model = Model::draining();
    model.figures.drains.insert(id(&model.last()), Drain::ByOperator);
    model.finish_drains();
    assert_eq!(model.run(60 * MINUTE), []);
}

#[test]
fn bookies_that_were_stopped_without_a_drain_are_restarted() {
    let mut model = Model::new(Layer::Bookies, 4, 4);
    model.group.limits = Limits::between(1, 1);
    for server in &mut model.group.servers[1..] {
        server.state = State::Stopped;
    }
    assert_eq!(model.run(ROUND), [Action::Restart(3)]);
}

#[test]
fn a_lower_maximum_takes_no_bookie_whose_data_does_not_fit_on_the_others() {
    let mut model = Model::new(Layer::Bookies, 5, 5);
    model.demand = 3.8;
    model.group.limits = Limits::between(4, 4);
    assert_eq!(model.run(60 * MINUTE), []);
    model.demand = 3.0;
    assert_eq!(model.run(ROUND), [Action::Drain(model.last())]);
}

#[test]
fn the_data_of_a_bookie_that_the_metadata_store_has_never_known_is_kept() {
    let mut model = Model::new(Layer::Bookies, 4, 4);
    model.apply(&Action::Add(1));
    model.group.servers[4].state = State::Stopped;
    let unknown = id(&model.last());
    model.figures.known.remove(&unknown);
    model.figures.ledgers.insert(unknown, 0);
    assert_eq!(model.run(60 * MINUTE), []);
}

#[test]
fn limits_without_bounds_remove_no_server() {
    let mut model = Model::new(Layer::Brokers, 2, 2);
    for declaration in ["{}", r#"{"min":1}"#, r#"{"max":1}"#] {
        model.group.limits = serde_json::from_str(declaration).unwrap();
        assert_eq!(model.run(60 * MINUTE), []);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_steady_demand_changes_the_size_in_one_direction_only(
        is_bookies: bool,
        extra in 0..8_usize,
        servers_needed in 0.0..14.0_f64,
    ) {
        let mut model = Model::new(if is_bookies { Layer::Bookies } else { Layer::Brokers }, 4, 12);
        model.apply(&Action::Add(extra));
        let mut sizes = vec![model.size()];
        for minute in 0..200 {
            let noise = if minute % 2 == 0 { 1.0 } else { 1.02 };
            model.demand = noise * servers_needed * if is_bookies { 0.7 } else { 35.0 };
            model.finish_drains();
            model.run(MINUTE);
            sizes.push(model.size());
        }
        prop_assert!(sizes.is_sorted() || sizes.iter().rev().is_sorted(), "{sizes:?}");
        prop_assert!(sizes.iter().all(|size| (4..=12).contains(size)));
        prop_assert!(model.size() as f64 >= servers_needed.min(12.0));
    }
}
