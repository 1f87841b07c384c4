//! Injects faults into a cluster.

use std::net::Ipv4Addr;
use std::time::Duration;

use magnetar_common::storage::Unsynced;
use magnetar_ledger::Client;
use magnetar_ledger::replication::rebalance;

use super::Cluster;
use crate::plan::{Fault, Node};
use crate::world::{Host, now, sleep, within};

/// The free space of a disk that is not full.
const DISK_BYTES: u64 = 1 << 30;
/// The time that a fault waits for the metadata write that it is to follow.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The time by which a broker's isolation outlasts its power, so that nothing that was held back gets through.
const CUT_OVERLAP: Duration = Duration::from_millis(1);
/// The time for which a process waits at a crash point to be killed.
const KILL_TIME: Duration = Duration::from_millis(1);

impl Cluster {
    /// Injects a fault, and returns when it has ended. Fails if the cluster does not report and repair lost storage.
    pub(crate) async fn inject(&self, fault: &Fault) -> Result<(), String> {
        let dice = &self.world.dice;
        match *fault {
            Fault::Kill { ref nodes, downtime } => {
                for node in nodes {
                    self.kill(*node, downtime);
                }
                sleep(downtime).await;
            }
            Fault::PowerCut { ref nodes, downtime } => {
                for node in nodes {
                    self.cut_power(*node, downtime);
                }
                sleep(downtime).await;
            }
            Fault::IsolateAndCut { broker, ref from, isolation, downtime } => {
                let host = self.host(broker);
                for other in from {
                    self.world.cut(host, self.host(*other), isolation + CUT_OVERLAP);
                }
                sleep(isolation).await;
                for other in from {
                    self.world.reset_connections(host, self.host(*other));
                }
                self.cut_power(broker, downtime);
                sleep(downtime).await;
            }
            Fault::Restart { node } => self.server(node).terminate.notify_waiters(),
            Fault::Pause { node, duration } => {
                self.host(node).pause(duration);
                sleep(duration).await;
            }
            Fault::InterruptWriter { nth, is_killed, duration } => {
                let Some(node) = within(WRITE_TIMEOUT, self.broker_after_write(nth)).await else {
                    return Ok(());
                };
                if is_killed {
                    self.kill(node, duration)
                } else {
                    self.host(node).pause(duration)
                }
                sleep(duration).await;
            }
            Fault::Interrupt { point, timeout, is_killed, duration } => {
                let servers = || self.brokers.iter().chain(&self.bookies);
                let hosts = servers().map(|server| server.host.address).collect();
                let pause = if is_killed { KILL_TIME } else { duration };
                let Some(address) = within(timeout, self.world.pause_at(point, hosts, pause)).await else {
                    return Ok(());
                };
                if let Some(server) = servers().find(|server| is_killed && server.host.address == address) {
                    self.kill(server.node, duration);
                }
                sleep(duration).await;
            }
            Fault::LoseStorage { bookie, loss } => return self.lose_storage(bookie, loss).await,
            Fault::Partition { node, ref from, one_way, duration } => {
                for other in from {
                    self.world.cut(self.host(node), self.host(*other), duration);
                    if !one_way {
                        self.world.cut(self.host(*other), self.host(node), duration);
                    }
                }
                sleep(duration).await;
            }
            Fault::ResetConnections { node, with } => {
                self.world.reset_connections(self.host(node), self.host(with))
            }
            Fault::LoseMetadataResponses { duration } => {
                self.metadata.lose_responses(duration);
                sleep(duration).await;
            }
            Fault::SilenceWatches { node, duration } => {
                self.metadata.silence_watches(self.host(node), duration);
                sleep(duration).await;
            }
            Fault::StallWrites { node, applies_late, duration } => {
                self.metadata.stall_writes(self.host(node), applies_late, duration);
                sleep(duration).await;
            }
            Fault::FillDisk { bookie, duration } => {
                let disk = self.bookies[bookie].state.lock().disk.clone();
                disk.set_free(dice.pick(&[0, 4 << 10]));
                sleep(duration).await;
                disk.set_free(DISK_BYTES);
            }
            Fault::StoreOutage { applies_writes, duration } => {
                *self.objects.store.failing.lock() = Some(applies_writes);
                sleep(duration).await;
                *self.objects.store.failing.lock() = None;
            }
            Fault::SilenceStore { duration } => {
                *self.objects.silent_until.lock() = now() + duration;
                sleep(duration).await;
            }
            Fault::FailSync { bookie } => {
                let mut state = self.bookies[bookie].state.lock();
                state.disk.fail_nth_sync(1);
                // The bookie exits after the failure, and its next start must not see what was never synced.
                state.power_cut = Some(Unsynced::Lost);
            }
            Fault::SkewClock { node, skew_ms } => self.host(node).set_clock_skew(skew_ms),
            Fault::Rebalance { pause_at, pause, duration } => self.rebalance(pause_at, pause, duration).await,
        }
        Ok(())
    }

    async fn rebalance(&self, pause_at: Duration, pause: Duration, duration: Duration) {
        let host = Host::new("operator".into(), Ipv4Addr::new(10, 0, 3, 1));
        let (environment, metadata) = self.world.environment(&host, Default::default(), &self.metadata);
        let (process, _handle) = self.world.spawn(&host, async move {
            let Ok(client) = Client::new(metadata, environment, Default::default()).await else { return };
            let settings = rebalance::Settings { bytes_per_second: 0, tolerance: 0.0, is_dry_run: false };
            loop {
                // The operator runs the command again whenever it has ended.
                _ = rebalance::run(&client, settings, |_| {}).await;
                sleep(Duration::from_secs(1)).await;
            }
        });
        sleep(pause_at).await;
        host.pause(pause);
        sleep(duration).await;
        process.kill();
    }

    pub(crate) fn reset_connections_between_brokers(&self) {
        for peer in &self.brokers {
            for broker in &self.brokers {
                self.world.reset_connections(&broker.host, &peer.host);
            }
        }
    }

    /// Skips `nth` metadata writes of the brokers, and returns the broker whose write the store applies next.
    async fn broker_after_write(&self, mut nth: usize) -> Node {
        let mut writers = self.metadata.writers.subscribe();
        loop {
            let address = writers.recv().await.ok();
            let Some(broker) = self.brokers.iter().find(|broker| Some(broker.host.address) == address) else {
                continue;
            };
            match nth.checked_sub(1) {
                Some(rest) => nth = rest,
                None => return broker.node,
            }
        }
    }

    fn cut_power(&self, node: Node, downtime: Duration) {
        let dice = &self.world.dice;
        let unsynced = dice.pick(&[Unsynced::Lost, Unsynced::Torn { seed: dice.seed() }]);
        self.server(node).state.lock().power_cut = Some(unsynced);
        self.host(node).power_off(downtime);
        self.kill(node, downtime);
    }

    pub(super) fn kill(&self, node: Node, downtime: Duration) {
        let mut state = self.server(node).state.lock();
        state.down_until = state.down_until.max(now() + downtime);
        if let Some(process) = &state.process {
            process.kill();
        }
    }
}
