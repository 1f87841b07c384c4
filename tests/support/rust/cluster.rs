//! Runs a whole cluster as processes: etcd, bookies and brokers.

use crate::etcd::Etcd;
use crate::http;
use crate::process::free_ports;
use crate::role::Role;
use crate::site::Site;
use crate::wait;
use anyhow::{Context, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// Timeout for steps that normally take a second. Generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// A running cluster. Dropping it kills all its processes.
pub struct Cluster {
    pub brokers: Vec<Broker>,
    pub bookies: Vec<Role>,
    pub etcd: Etcd,
    bookie_flags: &'static [&'static str],
    dir: TempDir,
}

/// A broker process and its addresses.
pub struct Broker {
    pub role: Role,
    /// The `host:port` of the binary protocol.
    pub address: String,
    /// The URL of the HTTP port, `http://host:port`.
    pub http: String,
}

impl Broker {
    /// Starts a broker that uses `etcd`, with additional flags.
    pub fn start(site: &Site, etcd: &Etcd, flags: &[&str]) -> Result<Self> {
        let ports = free_ports()?;
        let words = format!(
            "broker --metadata {} --insecure --bind {} --broker-port {} --http-port {}",
            etcd.url(),
            site.address,
            ports.0,
            ports.1
        );
        let role = Role::start_at(site, words.split(' ').chain(flags.iter().copied()))?;
        let address = role
            .ready_field("broker")
            .context("the ready line has no broker address")?
            .trim_start_matches("pulsar://")
            .to_owned();
        let http = role.ready_field("http").context("the ready line has no HTTP address")?.to_owned();
        Ok(Self { role, address, http })
    }

    /// Returns the broker id, which is the `host:port` of the HTTP port.
    pub fn id(&self) -> &str {
        self.http.trim_start_matches("http://")
    }

    /// Returns the `tenant/namespace/range` of every bundle that the broker owns.
    pub fn bundles(&self) -> Result<Vec<String>> {
        let response =
            http::get(&format!("{}/admin/v2/brokers/standalone/{}/ownedNamespaces", self.http, self.id()))?;
        Ok(response
            .json()?
            .as_object()
            .context("ownedNamespaces did not return a map")?
            .keys()
            .cloned()
            .collect())
    }
}

/// Starts a bookie that uses `etcd`, with its directories below `dir` and additional flags.
pub fn start_bookie(site: &Site, etcd: &Etcd, dir: &Path, flags: &[&str]) -> Result<Role> {
    let ports = free_ports()?;
    let words = format!(
        "bookie --metadata {} --journal-dir {} --ledger-dir {} --insecure --bind {} --port {} --http-port {}",
        etcd.url(),
        dir.join("journal").display(),
        dir.join("ledgers").display(),
        site.address,
        ports.0,
        ports.1
    );
    Role::start_at(site, words.split(' ').chain(flags.iter().copied()))
}

/// The processes of a cluster, their sites and their flags.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The site of each broker.
    pub brokers: Vec<Site>,
    /// The site of each bookie.
    pub bookies: Vec<Site>,
    /// The site of each etcd member.
    pub etcd: Vec<Site>,
    /// Additional flags for every bookie.
    pub bookie_flags: &'static [&'static str],
    /// Additional flags for the brokers that [`Cluster::start`] starts.
    pub broker_flags: &'static [&'static str],
    /// Additional flags for every etcd member.
    pub etcd_flags: &'static [&'static str],
}

impl Layout {
    /// Returns a layout with three bookies, one etcd member and `brokers` brokers, all on loopback.
    pub fn local(brokers: usize) -> Self {
        Self {
            brokers: vec![Site::local(); brokers],
            bookies: vec![Site::local(); 3],
            etcd: vec![Site::local()],
            bookie_flags: &[],
            broker_flags: &[],
            etcd_flags: &[],
        }
    }
}

impl Cluster {
    /// Starts all processes, and waits until the brokers list each other and have elected a leader.
    pub fn start(etcd: PathBuf, layout: &Layout) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let etcd_flags: Vec<_> = layout.etcd_flags.iter().map(ToString::to_string).collect();
        let etcd = Etcd::start_at(etcd, &layout.etcd, "http", &etcd_flags)?;
        let mut cluster =
            Self { brokers: Vec::new(), bookies: Vec::new(), etcd, bookie_flags: layout.bookie_flags, dir };
        layout.bookies.iter().try_for_each(|site| cluster.add_bookie(site))?;
        for site in &layout.brokers {
            cluster.brokers.push(Broker::start(site, &cluster.etcd, layout.broker_flags)?);
        }
        cluster.wait_for_brokers();
        cluster.retain_everything()?;
        Ok(cluster)
    }

    /// Starts another bookie.
    pub fn add_bookie(&mut self, site: &Site) -> Result<()> {
        let dir = self.bookie_dir(self.bookies.len());
        self.bookies.push(start_bookie(site, &self.etcd, &dir, self.bookie_flags)?);
        Ok(())
    }

    /// Returns the data directory of bookie `number`.
    pub fn bookie_dir(&self, number: usize) -> PathBuf {
        self.dir.path().join(number.to_string())
    }

    /// Sets unlimited retention on `public/default`. Otherwise a ledger that no subscription needs is deleted
    /// at the next rollover.
    fn retain_everything(&self) -> Result<()> {
        let policy = serde_json::json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
        let url = format!("{}/admin/v2/namespaces/public/default/retention", self.brokers[0].http);
        let response = http::post(&url, Some(&policy))?;
        anyhow::ensure!(response.status < 300, "set retention: {} {}", response.status, response.body);
        Ok(())
    }

    /// Waits until every broker lists all brokers and a leader is elected.
    pub fn wait_for_brokers(&self) {
        wait::until("the brokers know each other", STEP_TIMEOUT, || {
            let mut ids: Vec<&str> = self.brokers.iter().map(Broker::id).collect();
            ids.sort_unstable();
            let all = self.brokers.iter().all(|broker| {
                let response = http::get(&format!("{}/admin/v2/brokers", broker.http)).ok();
                response
                    .and_then(|response| response.json().ok())
                    .is_some_and(|listed| listed == serde_json::json!(ids))
            });
            let leader = http::get(&format!("{}/admin/v2/brokers/leaderBroker", self.brokers[0].http));
            (all && leader.is_ok_and(|leader| leader.status == 200)).then_some(())
        });
    }

    /// Returns the `host:port` of every broker, for use in a service URL.
    pub fn addresses(&self) -> Vec<String> {
        self.brokers.iter().map(|broker| broker.address.clone()).collect()
    }
}
