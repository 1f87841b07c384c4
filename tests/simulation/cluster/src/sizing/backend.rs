//! The controller's back end in the simulation. It checks each change at the moment at which it takes effect.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use magnetar_common::pools::{Layer, PoolName};
use magnetar_controller::{Backend, Fleet, Group, Limits, Server, State};
use magnetar_proto_base::ids::LedgerId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::guards::BACKEND_STOPS_THE_NAMED_SERVER;
use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::plan::Node;
use crate::world::sleep;

/// The machines of one layer, of which some run a server.
pub(super) struct Machines {
    pub(super) layer: Layer,
    pub(super) count: usize,
    cluster: Arc<Cluster>,
    record: Mutex<Record>,
}

struct Record {
    limits: Limits,
    /// Rises with each change of the limits or of a switch, as the version of a StatefulSet does.
    version: u64,
    changes: Changes,
}

/// The numbers of changes that the controller has made to a layer.
#[derive(Clone, Copy, Default)]
pub(super) struct Changes {
    pub(super) growths: u64,
    pub(super) stops: u64,
}

impl Machines {
    pub(super) fn new(cluster: &Arc<Cluster>, layer: Layer, count: usize, limits: Limits) -> Self {
        let record = Mutex::new(Record { limits, version: 0, changes: Changes::default() });
        Machines { layer, count, cluster: Arc::clone(cluster), record }
    }

    pub(super) fn limits(&self) -> Limits {
        self.record.lock().limits
    }

    pub(super) fn set_limits(&self, limits: Limits) {
        tracing::info!(layer = ?self.layer, limits.min, limits.max, "the operator changes the limits");
        let mut record = self.record.lock();
        record.limits = limits;
        record.version += 1;
    }

    pub(super) fn changes(&self) -> Changes {
        self.record.lock().changes
    }

    pub(super) fn node(&self, index: usize) -> Node {
        match self.layer {
            Layer::Brokers => Node::Broker(index),
            Layer::Bookies => Node::Bookie(index),
        }
    }

    pub(super) fn states(&self) -> Vec<State> {
        (0..self.count).filter_map(|index| self.state(index)).collect()
    }

    /// Returns the machines that are switched on.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.count).filter(|index| self.is_on(*index)).collect()
    }

    pub(super) fn switch(&self, index: usize, is_on: bool) {
        tracing::info!(node = ?self.node(index), is_on, "a server is switched");
        self.cluster.switch(self.node(index), is_on);
        self.record.lock().version += 1;
    }

    fn state(&self, index: usize) -> Option<State> {
        self.cluster.state_of(self.node(index))
    }

    fn is_on(&self, index: usize) -> bool {
        matches!(self.state(index), Some(State::Ready | State::NotReady))
    }

    fn name(&self, index: usize) -> String {
        format!("{}-{index}", self.layer.server())
    }

    fn index_of(&self, server: &Server) -> usize {
        (0..self.count).find(|index| self.name(*index) == server.name).expect("a survey has named the server")
    }

    fn group(&self) -> Group {
        let server = |index| {
            let bookie = (self.layer == Layer::Bookies).then(|| self.cluster.bookie_id(index));
            Some(Server { name: self.name(index), bookie, broker: None, state: self.state(index)? })
        };
        let servers = (0..self.count).filter_map(server).collect();
        Group { layer: self.layer, pool: PoolName::default(), limits: self.limits(), servers, volumes: None }
    }

    fn grow(&self, count: usize) {
        let running = self.running().len();
        let mut off = Vec::from_iter((0..self.count).filter(|index| !self.is_on(*index)));
        off.sort_by_key(|index| self.state(*index).is_none());
        let with_data = off.iter().filter(|index| self.state(**index).is_some()).count();
        // A bookie that was stopped without a drain may have to run again, even above the maximum.
        let only_restarts = self.layer == Layer::Bookies && count <= running + with_data;
        let max = self.limits().max;
        assert!(count <= max || only_restarts, "{:?} must not grow to {count}, above {max}", self.layer);
        for index in off.into_iter().take(count.saturating_sub(running)) {
            self.switch(index, true);
        }
        self.record.lock().changes.growths += u64::from(count > running);
    }

    fn stop(&self, named: usize, places: &Places) {
        let running = self.running();
        assert_eq!(running.last(), Some(&named), "only the last running server may be stopped");
        let min = self.limits().min;
        assert!(running.len() > min, "{:?} must not shrink below {min}", self.layer);
        let index =
            if BACKEND_STOPS_THE_NAMED_SERVER.stops(running[0] != named) { named } else { running[0] };
        match self.layer {
            Layer::Brokers => {
                assert!(!self.states().contains(&State::Stopping), "only one broker may stop at a time");
            }
            Layer::Bookies => expect_unlisted(index, places, "be stopped"),
        }
        self.switch(index, false);
        self.record.lock().changes.stops += 1;
    }

    fn delete_data(&self, index: usize, places: &Places) {
        assert_eq!(self.state(index), Some(State::Stopped), "only a stopped bookie may lose its data");
        expect_unlisted(index, places, "lose its data");
        tracing::info!(bookie = index, "a bookie's data is deleted");
        self.cluster.wipe(index);
        self.record.lock().version += 1;
    }
}

/// The result of [`Cluster::ledger_places`].
type Places = [(LedgerId, String, Vec<usize>)];

fn expect_unlisted(bookie: usize, places: &Places, action: &str) {
    let listing = places.iter().find(|(_, _, bookies)| bookies.contains(&bookie));
    assert!(listing.is_none(), "bookie {bookie} must not {action} while a ledger lists it: {listing:?}");
}

/// The state that the scenario and the controller's process share.
pub(super) struct Orchestrator {
    pub(super) brokers: Machines,
    pub(super) bookies: Machines,
    /// Whether calls fail and the controller is killed.
    pub(super) is_turbulent: Mutex<bool>,
    /// Asks for the controller to be killed within its present call.
    pub(super) kill: Notify,
}

impl Orchestrator {
    pub(super) fn layers(&self) -> [&Machines; 2] {
        [&self.brokers, &self.bookies]
    }

    /// Returns true in `percent` of 100 calls during turbulence, and otherwise never.
    pub(super) fn strikes(&self, dice: &Dice, percent: u64) -> bool {
        *self.is_turbulent.lock() && dice.percent(percent)
    }
}

pub(super) struct SimulatedBackend {
    orchestrator: Arc<Orchestrator>,
    dice: Dice,
    /// The version of each layer at the last survey, in the order of [`Orchestrator::layers`].
    surveyed: [u64; 2],
}

enum Change {
    Grow(usize),
    Stop(Server),
    DeleteData(Server),
}

impl SimulatedBackend {
    pub(super) fn new(orchestrator: &Arc<Orchestrator>, seed: u64) -> Self {
        SimulatedBackend { orchestrator: Arc::clone(orchestrator), dice: Dice::new(seed), surveyed: [0; 2] }
    }

    /// Takes the time of a request or a response, during which the call may fail or the controller may be killed.
    async fn travel(&self, percent: u64) -> Result<()> {
        sleep(self.dice.millis(1..=50)).await;
        if self.orchestrator.strikes(&self.dice, percent) {
            bail!("the connection to the back end was reset");
        }
        if self.orchestrator.strikes(&self.dice, percent) {
            self.orchestrator.kill.notify_one();
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn apply(&self, layer: Layer, change: Change) -> Result<()> {
        self.travel(15).await?;
        let position = usize::from(layer == Layer::Bookies);
        let machines = self.orchestrator.layers()[position];
        let places = machines.cluster.ledger_places().await;
        let version = machines.record.lock().version;
        ensure!(version == self.surveyed[position], "the group has changed since the survey");
        match change {
            Change::Grow(count) => machines.grow(count),
            Change::Stop(server) => machines.stop(machines.index_of(&server), &places),
            Change::DeleteData(server) => machines.delete_data(machines.index_of(&server), &places),
        }
        self.travel(15).await
    }
}

impl Backend for SimulatedBackend {
    async fn survey(&mut self) -> Result<Fleet> {
        self.travel(1).await?;
        let layers = self.orchestrator.layers();
        self.surveyed = layers.map(|machines| machines.record.lock().version);
        Ok(Fleet { groups: layers.map(Machines::group).to_vec(), disruption: None })
    }

    async fn grow(&mut self, group: &Group, count: usize) -> Result<()> {
        self.apply(group.layer, Change::Grow(count)).await
    }

    async fn stop(&mut self, group: &Group, server: &Server) -> Result<()> {
        self.apply(group.layer, Change::Stop(server.clone())).await
    }

    async fn delete_data(&mut self, group: &Group, server: &Server) -> Result<()> {
        self.apply(group.layer, Change::DeleteData(server.clone())).await
    }

    async fn grow_volumes(&mut self, _: &Group, _: u64) -> Result<()> {
        panic!("the volumes of a group that has none must not be grown")
    }
}
