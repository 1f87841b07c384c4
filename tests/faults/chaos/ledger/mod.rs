//! Tests a replicated ledger under load on real processes, with killed bookies and with packet loss.
//!
//! Every acknowledged entry must be read back unchanged and without gaps. Environment variables select the
//! full runs; the default is a short sample.

mod kills;
mod load;
mod loss;
mod recovery;

use anyhow::Result;
use magnetar_common::Environment;
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, SharedMetadata};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_tests::cluster::start_bookie;
use magnetar_tests::env_number;
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::role::Role;
use magnetar_tests::site::Site;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for one operation on an overloaded machine or network.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Several `magnetar bookie` processes and the etcd that they share.
struct Cluster {
    bookies: Vec<Role>,
    etcd: Etcd,
}

impl Cluster {
    /// Starts the cluster. Prints the reason and returns `None` if etcd is unavailable.
    fn start(dir: &Path, bookies: usize, test: &str) -> Result<Option<Self>> {
        let Some(program) = etcd::program_or_skip(&format!("chaos ledger {test}")) else {
            return Ok(None);
        };
        let etcd = Etcd::start(program)?;
        let start = |number: usize| {
            let dir = dir.join(format!("bookie-{number}"));
            start_bookie(&Site::local(), &etcd, &dir, &["--grpc-port", "0"])
        };
        let bookies = (0..bookies).map(start).collect::<Result<Vec<_>>>()?;
        Ok(Some(Self { bookies, etcd }))
    }

    async fn client(&self) -> Result<Client> {
        let config = EtcdConfig { limit: OPERATION_TIMEOUT, ..EtcdConfig::parse(&self.etcd.url())? };
        let store = EtcdStore::connect(&config, Arc::new(SystemClock::default())).await?;
        let metadata: SharedMetadata = Arc::new(store);
        let config = ClientConfig { registration_wait: OPERATION_TIMEOUT, ..ClientConfig::default() };
        Ok(Client::new(metadata, Environment::system(), config).await?)
    }
}

/// Returns the number of seconds in the environment variable `variable`, or `sample` if it is not set.
fn seconds(variable: &str, sample: u64) -> Duration {
    Duration::from_secs(env_number(variable, sample))
}
