//! Stores the limits within which a local cluster sizes itself, and runs its controller.

use std::time::Duration;

use anyhow::{Result, ensure};
use magnetar_common::net::tls::TlsClientConfig;
use magnetar_common::pools::PoolName;
use magnetar_controller::{Controller, Limits};
use magnetar_ledger::{Client, ClientConfig};

use super::backend::Processes;
use super::layout::{MEMBERS_MAX, Name, Role, Sizing};
use super::{Cluster, folder, launch, server_setting};
use crate::output;
use crate::signals::StopSignals;

const INTERVAL: Duration = Duration::from_secs(1);

impl Cluster {
    /// Sets the limits of a pool's brokers or bookies, and starts the controller unless it runs.
    pub async fn autoscale(&self, role: Role, pool: PoolName, limits: Limits) -> Result<()> {
        limits.check()?;
        ensure!(limits.max <= usize::from(MEMBERS_MAX), "a local cluster has at most {MEMBERS_MAX} {role}s");
        ensure!(limits.min > 0 || !pool.is_default(), "the default pool needs a {role}; raise --min");
        self.directory.check()?;
        let lock = self.directory.lock()?;
        let mut layout = self.layout()?;
        self.check_running(Name::ETCD)?;
        ensure!(
            role != Role::Bookie
                || limits.min == limits.max
                || server_setting(&layout, role, "capacity")?.is_some(),
            "the bookies share one disk, so another one adds no space; run `magnetar local stop`, and then `magnetar \
             local start --bookie-capacity SIZE`"
        );
        layout.sizing.retain(|sizing| sizing.role != role || sizing.pool != pool);
        layout.sizing.push(Sizing { role, pool: pool.clone(), limits });
        if layout.of(Role::Controller).next().is_none() {
            layout.add(Role::Controller)?;
        }
        self.directory.save(&layout, &lock)?;
        if !self.runs(Name::CONTROLLER) {
            let controller = Vec::from_iter(layout.of(Role::Controller).cloned());
            launch::start(&self.directory, &layout, &controller, &lock).await?;
        }
        output::print(&format!("the pool {pool} keeps {} to {} {role}s", limits.min, limits.max))?;
        output::note("`magnetar local watch` shows each change with its reason.");
        Ok(())
    }

    /// Runs the controller until a stop signal arrives.
    pub async fn control(&self) -> Result<()> {
        self.directory.check()?;
        let mut signals = StopSignals::install()?;
        output::print(&format!("controller ready interval={}s", INTERVAL.as_secs()))?;
        let rounds = async {
            let mut controller = Controller::new(self.env.clock.clone());
            let mut client = Err(String::new());
            loop {
                if client.is_err() {
                    client = self.ledger_client().await.map_err(|error| format!("{error:#}"));
                }
                controller.round(&mut Processes(self), client.as_ref().map_err(String::clone)).await;
                self.env.clock.sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = signals.received() => Ok(()),
            never = rounds => never,
        }
    }

    async fn ledger_client(&self) -> Result<Client> {
        let layout = self.layout()?;
        let store = self.connect(&layout).await?;
        let tls = folder(&layout)?
            .map(|folder| TlsClientConfig { ca: folder.servers(), identity: Some(folder.identity()) });
        Ok(Client::new(store, self.env.clone(), ClientConfig { tls, ..ClientConfig::default() }).await?)
    }
}
