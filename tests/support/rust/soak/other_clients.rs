//! Runs `tests/support/python/soak_clients.py`, which has the soak's clients of Kafka, AMQP and RocketMQ.

use crate::cluster::Cluster;
use crate::process;
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The running script. It checks its messages and exits when its standard input closes.
pub(super) struct OtherClients(Child);

impl OtherClients {
    pub(super) fn start(python: &Path, cluster: &Cluster) -> Result<Self> {
        let mut brokers = Vec::new();
        for broker in &cluster.brokers {
            let mut addresses = BTreeMap::new();
            for name in ["broker", "http", "kafka", "amqp", "rocketmq"] {
                let address = broker.role.ready_field(name).with_context(|| format!("no {name} address"))?;
                addresses.insert(name, address);
            }
            brokers.push(addresses);
        }
        let child = Command::new(python)
            .args(["-B", "soak_clients.py", &serde_json::to_string(&brokers)?])
            .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("support/python"))
            .env("MAGNETAR_BIN", process::binary())
            .stdin(Stdio::piped())
            .spawn()?;
        Ok(Self(child))
    }

    pub(super) fn have_failed(&mut self) -> bool {
        !matches!(self.0.try_wait(), Ok(None))
    }

    pub(super) fn finish(mut self) -> Result<()> {
        drop(self.0.stdin.take());
        let status = self.0.wait()?;
        ensure!(status.success(), "the clients of the other protocols failed ({status}); see their output");
        Ok(())
    }
}

impl Drop for OtherClients {
    fn drop(&mut self) {
        // Both calls fail harmlessly if the script has exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
