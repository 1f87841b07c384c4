//! Reads where a local cluster's topics and ledgers are, and describes that and its changes.
//!
//! The view comes from the processes and from etcd alone, so it loads no topic and works while a broker is down.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use magnetar_broker_metadata::sizing::Report;
use magnetar_common::bookies::Bookies;
use magnetar_common::bundles::BundleRange;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout as keys;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::text::{count, printable};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};
use magnetar_ledger::replication::drain;

use super::directory::Directory;
use super::layout::{Layout, Member, Name, Role};
use super::process::Process;
use crate::output::aligned;

/// Maximum number of lines about topics in one output.
const TOPICS_SHOWN_MAX: usize = 50;
/// Number of bundles in one request to etcd.
const PAGE_SIZE: usize = 1000;
const DRAINING: &str = "draining";
const RUNNING: &str = "running";

/// The state of a cluster at one moment.
pub(super) struct View {
    rows: BTreeMap<Name, Row>,
    /// The broker of each stored topic whose bundle has an owner. The system's own topics are left out.
    topics: BTreeMap<String, Name>,
    /// The controller's report, if the controller runs and etcd was read.
    sizing: Option<Report>,
}

struct Row {
    pid: Option<i32>,
    state: &'static str,
    /// Number of a broker's topics or a bookie's ledgers, if it is known.
    held: Option<u64>,
    addresses: String,
}

impl View {
    /// Returns the view without etcd's data, in which the state of each running process is unknown.
    pub(super) fn of_processes(directory: &Directory, layout: &Layout) -> View {
        let row = |member: &Member| {
            let pid = Process::find(directory, member.name).map(|process| process.pid());
            let state = if pid.is_some() { "unknown" } else { "stopped" };
            (
                member.name,
                Row { pid, state, held: None, addresses: member.addresses() + &member.tls_addresses() },
            )
        };
        View { rows: layout.members.iter().map(row).collect(), topics: BTreeMap::new(), sizing: None }
    }

    pub(super) async fn read(
        directory: &Directory,
        layout: &Layout,
        store: &SharedMetadata,
        clock: &SharedClock,
    ) -> Result<View> {
        let mut view = View::of_processes(directory, layout);
        view.topics = owned_topics(layout, store).await?;
        view.set(Name::ETCD, RUNNING, None);
        view.set(Name::CONTROLLER, RUNNING, None);
        if view.rows.get(&Name::CONTROLLER).is_some_and(|row| row.pid.is_some()) {
            view.sizing = Some(Report::read(store).await?.unwrap_or_default());
        }
        for broker in layout.of(Role::Broker) {
            let is_registered = store.get(&keys::broker(&broker.address("http"))).await?.is_some();
            let topics = view.topics.values().filter(|owner| **owner == broker.name).count();
            view.set(broker.name, if is_registered { RUNNING } else { "unregistered" }, Some(topics as u64));
        }
        let ledgers = ledgers_by_bookie(store, clock).await?;
        let bookies = Bookies::read(store).await?;
        let draining = drain::draining(store).await?;
        for bookie in layout.of(Role::Bookie) {
            let id = super::bookie_id(bookie)?;
            let state = match () {
                () if !bookies.is_registered(&id) => "unregistered",
                () if draining.contains(&id) => DRAINING,
                () if bookies.read_only().any(|(other, _)| *other == id) => "read-only",
                () => RUNNING,
            };
            view.set(bookie.name, state, Some(ledgers.get(&id.to_string()).copied().unwrap_or(0)));
        }
        Ok(view)
    }

    fn set(&mut self, name: Name, state: &'static str, held: Option<u64>) {
        if let Some(row) = self.rows.get_mut(&name) {
            row.held = held;
            if row.pid.is_some() {
                row.state = state;
            }
        }
    }

    pub(super) fn is_all_running(&self) -> bool {
        self.rows.values().all(|row| row.state == RUNNING)
    }

    /// Returns the tables of the processes, of the controller's view and of the topics, with empty lines between them.
    pub(super) fn tables(&self) -> String {
        let mut lines = vec![["NAME", "STATE", "PID", "HOLDS", "ADDRESSES"].map(String::from).to_vec()];
        for (name, row) in &self.rows {
            let pid = row.pid.map_or("-".to_owned(), |pid| pid.to_string());
            let held = row.held.map_or("-".to_owned(), |held| holdings(name.role, held));
            lines.push(vec![name.to_string(), row.state.to_owned(), pid, held, row.addresses.clone()]);
        }
        let mut text = aligned(&lines);
        if let Some(report) = self.sizing.as_ref().filter(|report| !report.groups.is_empty()) {
            let mut lines = vec![["POOL", "SIZE", "LIMITS", "CONTROLLER"].map(String::from).to_vec()];
            for group in &report.groups {
                let size = format!("{} {}", group.servers, group.layer);
                let limits = format!("{} to {}", group.min, group.max);
                lines.push(vec![group.pool.to_string(), size, limits, printable(&group.explanation)]);
            }
            text += &format!("\n\n{}", aligned(&lines));
        }
        if !self.topics.is_empty() {
            let mut lines = vec![vec!["TOPIC".to_owned(), "BROKER".to_owned()]];
            for (topic, broker) in self.topics.iter().take(TOPICS_SHOWN_MAX) {
                lines.push(vec![topic.clone(), broker.to_string()]);
            }
            text += &format!("\n\n{}", aligned(&lines));
        }
        if self.topics.len() > TOPICS_SHOWN_MAX {
            text += &format!("\nand {} more topics", self.topics.len() - TOPICS_SHOWN_MAX);
        }
        text
    }

    /// Returns a line for each decision of the controller since `earlier`.
    pub(super) fn decisions_since(&self, earlier: &View) -> Vec<String> {
        let (Some(report), Some(before)) = (&self.sizing, &earlier.sizing) else { return Vec::new() };
        let new = report.decisions.iter().filter(|decision| !before.decisions.contains(decision));
        new.map(|decision| format!("pool {}: {}", decision.pool, printable(&decision.explanation))).collect()
    }

    /// Returns a line for each change of a process, and for the progress of each drain, since `earlier`.
    pub(super) fn process_changes(&self, earlier: &View) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, row) in &self.rows {
            let before = earlier.rows.get(name);
            if before.is_none_or(|before| before.state != row.state) {
                lines.push(format!("{name} is {}", row.state));
            }
            if let Some(held) = row.held
                && row.state == DRAINING
                && before.and_then(|before| before.held).is_some_and(|before| before != held)
            {
                lines.push(format!("{name} holds {}", holdings(name.role, held)));
            }
        }
        let removed = earlier.rows.keys().filter(|name| !self.rows.contains_key(name));
        lines.extend(removed.map(|name| format!("{name} was removed")));
        lines
    }

    /// Returns a line for each topic that has another broker than in `earlier`.
    pub(super) fn topic_changes(&self, earlier: &View) -> Vec<String> {
        let mut lines = Vec::new();
        for (topic, broker) in &self.topics {
            match earlier.topics.get(topic) {
                None => lines.push(format!("{topic} is on {broker}")),
                Some(old) if old != broker => lines.push(format!("{topic} moved from {old} to {broker}")),
                Some(_) => {}
            }
        }
        let released = earlier.topics.iter().filter(|(topic, _)| !self.topics.contains_key(*topic));
        lines.extend(released.map(|(topic, old)| format!("{topic} left {old}")));
        if lines.len() > TOPICS_SHOWN_MAX {
            let more = lines.len() - TOPICS_SHOWN_MAX;
            lines.truncate(TOPICS_SHOWN_MAX);
            lines.push(format!("and {more} more topics"));
        }
        lines
    }
}

fn holdings(role: Role, held: u64) -> String {
    let unit = if role == Role::Broker { "topic" } else { "ledger" };
    format!("{} {unit}{}", count(held), if held == 1 { "" } else { "s" })
}

async fn owned_topics(layout: &Layout, store: &SharedMetadata) -> Result<BTreeMap<String, Name>> {
    let mut topics = BTreeMap::new();
    for (namespace, bundles) in owned_bundles(layout, store).await? {
        let namespace: NamespaceName = namespace.parse()?;
        if namespace.tenant() == "pulsar" {
            continue;
        }
        for key in store.children(&keys::managed_ledgers(&namespace)).await? {
            let Some(local) = decode(&key).filter(|local| !local.starts_with("__")) else { continue };
            let Ok(topic) = TopicName::new(Domain::Persistent, namespace.clone(), &local) else { continue };
            if let Some((_, broker)) = bundles.iter().find(|(range, _)| range.contains(topic.bundle_hash())) {
                let is_short = namespace == NamespaceName::default_namespace();
                topics.insert(
                    printable(&if is_short { local } else { format!("{namespace}/{local}") }),
                    *broker,
                );
            }
        }
    }
    Ok(topics)
}

/// Returns the bundles that the cluster's brokers own, by namespace.
async fn owned_bundles(
    layout: &Layout,
    store: &SharedMetadata,
) -> Result<BTreeMap<String, Vec<(BundleRange, Name)>>> {
    let prefix = format!("{}/", keys::BUNDLE_OWNERS);
    let mut bundles: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut after: Option<String> = None;
    loop {
        let page = store.scan(&prefix, after.as_deref(), PAGE_SIZE).await?;
        if page.is_empty() {
            return Ok(bundles);
        }
        after = page.last().map(|(key, _)| key.clone());
        for (key, value) in page {
            let Some((namespace, range)) = key[prefix.len()..].rsplit_once('/') else { continue };
            let Ok(range) = range.parse() else { continue };
            let record: serde_json::Value =
                serde_json::from_slice(&value.bytes).with_context(|| format!("cannot decode {key}"))?;
            let is_owner =
                |broker: &&Member| record["httpUrl"] == format!("http://{}", broker.address("http"));
            if let Some(broker) = layout.of(Role::Broker).find(is_owner) {
                bundles.entry(namespace.to_owned()).or_default().push((range, broker.name));
            }
        }
    }
}

async fn ledgers_by_bookie(store: &SharedMetadata, clock: &SharedClock) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    let mut scan = LedgerScan::new(store.clone(), clock.clone());
    while let Some(page) = scan.next().await? {
        for (_, ledger) in page {
            for bookie in BTreeSet::from_iter(ledger.segments.values().flatten()) {
                *counts.entry(bookie.to_string()).or_default() += 1;
            }
        }
    }
    Ok(counts)
}
