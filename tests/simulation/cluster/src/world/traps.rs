//! Stops a simulated process when it reaches a crash point.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_common::crash_points::{self, CrashPoint};
use tokio::sync::oneshot;

use super::{World, running_host, sleep};

/// A request to pause the first of some hosts that reaches a point.
pub(super) struct Trap {
    point: CrashPoint,
    hosts: Vec<IpAddr>,
    pause: Duration,
    caught: oneshot::Sender<IpAddr>,
}

impl World {
    /// Waits until one of the hosts reaches the point, pauses it there, and returns its address. Cancel-safe.
    pub(crate) async fn pause_at(&self, point: CrashPoint, hosts: Vec<IpAddr>, pause: Duration) -> IpAddr {
        let (caught, address) = oneshot::channel();
        self.traps.lock().push(Trap { point, hosts, pause, caught });
        address.await.expect("a trap is removed only when it is used or abandoned")
    }
}

pub(super) fn install(world: &Arc<World>) {
    let world = Arc::clone(world);
    crash_points::install(Box::new(move |point| {
        crate::probes::note_path(&format!("{point:?}"));
        let host = running_host()?;
        let mut traps = world.traps.lock();
        traps.retain(|trap| !trap.caught.is_closed());
        let at = traps.iter().position(|trap| trap.point == point && trap.hosts.contains(&host.address))?;
        let trap = traps.remove(at);
        tracing::info!(?point, "the process is stopped at a crash point");
        host.pause(trap.pause);
        _ = trap.caught.send(host.address);
        Some(sleep(trap.pause).boxed())
    }));
}
