//! Defines what the controller needs from the system that runs the servers, such as Kubernetes.

use std::time::Duration;

use anyhow::Result;
use magnetar_common::pools::{Layer, PoolName};
use magnetar_proto_bookkeeper::BookieId;
use serde::{Deserialize, Serialize};

/// Starts and stops servers. A back end decides nothing, and keeps no state that a restart of the controller would lose.
///
/// Each change applies to the state that the last survey has found. It must fail if that state has changed, so that a
/// second controller, or one that was paused, does no harm. A change may return before it is complete.
pub trait Backend {
    /// Returns the servers and their limits.
    fn survey(&mut self) -> impl Future<Output = Result<Fleet>>;

    /// Starts servers until `count` of the group run. Stopped servers are the first to start, and keep their data.
    fn grow(&mut self, group: &Group, count: usize) -> impl Future<Output = Result<()>>;

    /// Stops the group's last running server gracefully. A bookie keeps its data, and a broker leaves nothing behind.
    fn stop(&mut self, group: &Group, server: &Server) -> impl Future<Output = Result<()>>;

    /// Deletes the data of a stopped bookie, which then leaves its group.
    fn delete_data(&mut self, group: &Group, server: &Server) -> impl Future<Output = Result<()>>;

    /// Raises the size of each ledger volume of the group. It is called only for a group that has [`Group::volumes`].
    fn grow_volumes(&mut self, group: &Group, bytes: u64) -> impl Future<Output = Result<()>>;
}

/// All servers that a back end runs.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fleet {
    /// There is at most one group for each layer of a pool.
    pub groups: Vec<Group>,
    /// A reason outside the groups for which the cluster is not whole, such as `pod etcd-1 is not ready` or a rollout.
    pub disruption: Option<String>,
}

/// The brokers or the bookies of one pool.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    pub layer: Layer,
    pub pool: PoolName,
    pub limits: Limits,
    /// The servers, of which the last running one is the next to be removed.
    pub servers: Vec<Server>,
    /// The sizes of the bookies' ledger volumes, if the back end can grow them.
    pub volumes: Option<Volumes>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The back end's name for the server, such as that of its pod.
    pub name: String,
    /// The id under which a bookie registers. A broker has none.
    pub bookie: Option<BookieId>,
    /// The start of the id under which a broker is expected to register.
    pub broker: Option<String>,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Ready,
    /// The server should run, but it is still starting or has failed.
    NotReady,
    /// The server should not run, but it has not ended, or its data is being deleted.
    Stopping,
    /// The bookie does not run, and has left data behind.
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Volumes {
    /// The smallest size that is requested for a ledger volume.
    pub bytes: u64,
    /// The size up to which the controller grows them once the group has its maximum number of bookies.
    pub bytes_max: u64,
    /// Whether a volume has yet to reach its requested size.
    pub are_growing: bool,
}

/// The bounds and the targets by which a group is sized. A group whose `min` equals its `max` has a fixed size.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Limits {
    pub min: usize,
    pub max: usize,
    /// The mean load above which brokers are added. One busy core is a load of 50.
    pub load: f64,
    /// The use of the ledger disks above which bookies are added.
    pub disk_percent: u8,
    /// The median write latency above which a bookie is added.
    pub latency_ms: u64,
    /// How far the growth of the stored data is projected.
    pub forecast_seconds: u64,
    /// How long a shortage must last before servers are added.
    pub grow_after_seconds: u64,
    /// How long a server must be superfluous before it is removed.
    pub shrink_after_seconds: u64,
}

impl Default for Limits {
    /// The default bounds are invalid, so that a declaration without them removes no server.
    fn default() -> Self {
        Limits {
            min: usize::MAX,
            max: 0,
            load: 35.0,
            disk_percent: 70,
            latency_ms: 100,
            forecast_seconds: 1_800,
            grow_after_seconds: 60,
            shrink_after_seconds: 600,
        }
    }
}

impl Limits {
    /// Returns the default targets with these bounds.
    pub fn between(min: usize, max: usize) -> Limits {
        Limits { min, max, ..Limits::default() }
    }

    /// Fails with the rule that the limits break. The controller leaves such a group alone.
    pub fn check(&self) -> Result<()> {
        anyhow::ensure!(
            self.min <= self.max,
            "both a minimum and a maximum are required, and the minimum must not exceed the maximum"
        );
        // Without a server, there would be no figure that asks for one.
        anyhow::ensure!(self.min > 0 || self.max == 0, "the minimum can be 0 only if the maximum is 0 too");
        anyhow::ensure!(
            self.load > 0.0 && self.load.is_finite(),
            "the target load must be greater than zero"
        );
        anyhow::ensure!(
            (1..=70).contains(&self.disk_percent),
            "the target disk use must be 1 to 70 percent, because a tenant without a quota is held at 75 percent"
        );
        anyhow::ensure!(self.latency_ms > 0, "the target latency must be greater than zero");
        Ok(())
    }

    pub(crate) fn forecast(&self) -> Duration {
        Duration::from_secs(self.forecast_seconds)
    }

    pub(crate) fn grow_after(&self) -> Duration {
        Duration::from_secs(self.grow_after_seconds)
    }

    pub(crate) fn shrink_after(&self) -> Duration {
        Duration::from_secs(self.shrink_after_seconds)
    }
}

impl Group {
    /// Returns `brokers` or `bookies`.
    pub fn layer_name(&self) -> &'static str {
        match self.layer {
            Layer::Brokers => "brokers",
            Layer::Bookies => "bookies",
        }
    }

    /// Iterates over the servers that should run.
    pub fn running(&self) -> impl DoubleEndedIterator<Item = &Server> {
        self.servers.iter().filter(|server| matches!(server.state, State::Ready | State::NotReady))
    }
}
