//! Tests a replicated ledger under load on real processes, with killed bookies and with packet loss.
//!
//! Every acknowledged entry must be read back unchanged and without gaps. Environment variables select the
//! full runs; the default is a short sample.

mod kills;
mod load;
mod loss;
mod recovery;

use anyhow::{Context, Result};
use magnetar_common::Environment;
use magnetar_common::clock::SystemClock;
use magnetar_common::metadata::{EtcdConfig, EtcdStore, SharedMetadata};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_tests::etcd::{self, Etcd};
use magnetar_tests::process::free_ports;
use magnetar_tests::role::Role;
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
        let program = match etcd::program() {
            Ok(program) => program,
            Err(reason) => {
                println!("SKIPPED chaos ledger {test}: {reason}");
                return Ok(None);
            }
        };
        let etcd = Etcd::start(program)?;
        let start = |number: usize| Role::start(words(&etcd, &dir.join(format!("bookie-{number}")))?);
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

fn words(etcd: &Etcd, dir: &Path) -> Result<Vec<String>> {
    let (port, http) = free_ports()?;
    let journal = dir.join("journal");
    let ledgers = dir.join("ledgers");
    let words = format!(
        "bookie --metadata {} --journal-dir {} --ledger-dir {} --bind 127.0.0.1 --port {port} --http-port {http} --grpc-port 0",
        etcd.url(),
        journal.display(),
        ledgers.display(),
    );
    Ok(words.split(' ').map(str::to_owned).collect())
}

/// Returns the number of seconds in the environment variable `variable`, or `sample` if it is not set.
fn seconds(variable: &str, sample: u64) -> Result<Duration> {
    let seconds = match std::env::var(variable) {
        Ok(seconds) => seconds.parse().with_context(|| format!("{variable} takes a number of seconds"))?,
        Err(_) => sample,
    };
    Ok(Duration::from_secs(seconds))
}
