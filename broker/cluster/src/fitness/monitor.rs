//! Runs a broker's checks, announces its condition, and carries out its stance.
//!
//! Each part is a loop of its own, because any of them can wait for a server that the broker has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use magnetar_broker_metadata::namespace::PoolChoices;
use magnetar_common::pools::PoolName;
use magnetar_common::shutdown::Signal;
use magnetar_ledger::{Client, Contacts};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::checks::{has_enough_bookies, reaches_brokers};
use super::judge::{Failures, Judge, Observations};
use super::needs::{self, Running};
use super::view::SYNC_INTERVAL;
use super::witnesses::{self, Verdict};
use super::{Condition, Rank, Stance, roster};
use crate::balance::BrokerRecord;
use crate::connections::Connections;
use crate::jobs::{self, within};
use crate::node::Node;
use crate::ownership::Cluster;

/// Interval between decisions while no check has a new result.
const TICK: Duration = Duration::from_secs(1);
/// Delay between two checks of the bookies or of the other brokers, and the delay after a failed one.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Age of the view from which witnesses are asked. Their answers should arrive before the view is invalid.
const WITNESS_AGE: Duration = SYNC_INTERVAL.saturating_add(Duration::from_millis(500));
/// Time after which a registration is written again if the directory shows another condition.
const REANNOUNCE_DELAY: Duration = Duration::from_secs(10);
/// Time for which a starting broker waits for the pools of the namespaces.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between two reads of the namespaces' pools is at least this many times the duration of the last one.
const REST_FACTOR: u32 = 10;
const REST_MAX: Duration = Duration::from_secs(60);

struct Monitor {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    /// The protocols for which this broker has a port.
    listeners: Vec<&'static str>,
    connections: Connections,
    started_at: Duration,
    seen: Mutex<Observations>,
    ledgers: Client,
    /// The pools of bookies to which the latest check in `seen` applies.
    checked_pools: Mutex<BTreeSet<PoolName>>,
    /// Notified when a check has another result than before.
    changed: Notify,
    condition: watch::Sender<Condition>,
}

/// Checks the bookies once, so that the broker's first registration is true, and then monitors its fitness until `stop`
/// is given. The watches of the policies and of the records must have been started.
#[magnetar_common::boxed]
pub async fn start(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    ledgers: &Client,
    listeners: Vec<&'static str>,
    connections: Connections,
    stop: &Signal,
) {
    let monitor = Monitor {
        node: Arc::clone(node),
        cluster: Arc::clone(cluster),
        listeners,
        connections,
        started_at: node.clock.now(),
        seen: Mutex::default(),
        ledgers: ledgers.clone(),
        checked_pools: Mutex::default(),
        changed: Notify::new(),
        condition: watch::Sender::default(),
    };
    within(&node.clock, FIRST_READ_TIMEOUT, monitor.find_bookie_pools()).await;
    let mut bookies = BTreeMap::new();
    monitor.check_bookies(&mut bookies).await;
    let mut judge = Judge::new(node.clock.now(), cluster.lease_ttl());
    let before_registration = Observations { has_lease: true, ..*monitor.seen.lock() };
    monitor.update_condition(&mut judge, &before_registration);
    jobs::spawn_until(stop, async move {
        let Monitor { node, cluster, .. } = &monitor;
        let after_registration = async {
            cluster.wait_for_lease().await;
            let parts = [
                monitor.keep_deciding(judge).boxed(),
                monitor.keep_announcing().boxed(),
                monitor.keep_stepping_aside().boxed(),
                monitor.keep_finding_bookie_pools().boxed(),
                monitor.keep_checking_bookies(bookies).boxed(),
                monitor.keep_checking_brokers().boxed(),
                monitor.keep_asking_witnesses(&monitor.ledgers).boxed(),
                roster::stay_listed(node, cluster).boxed(),
            ];
            join_all(parts).await
        };
        tokio::join!(node.fitness.view.keep_current(&node.metadata, &node.clock), after_registration);
    });
}

impl Monitor {
    fn now(&self) -> Duration {
        self.node.clock.now()
    }

    fn synced_at(&self) -> Duration {
        self.node.fitness.view.synced_at().unwrap_or(self.started_at)
    }

    async fn keep_finding_bookie_pools(&self) {
        loop {
            let began = self.now();
            self.find_bookie_pools().await;
            let rest = self.now().saturating_sub(began).saturating_mul(REST_FACTOR);
            self.node.clock.sleep(rest.clamp(CHECK_INTERVAL, REST_MAX)).await;
        }
    }

    /// Updates the pools of bookies that this broker needs. A cluster without pools reads nothing for that.
    async fn find_bookie_pools(&self) {
        let node = &self.node;
        let own = &node.config.pool;
        let bookies = self.ledgers.bookies().writable().map(|(_, info)| info.pool.clone()).collect();
        let mut brokers = BTreeSet::from([own.clone()]);
        brokers.extend(self.cluster.directory().now().values().map(BrokerRecord::pool));
        let running = Running { brokers, bookies };
        let mut choices = Arc::new(PoolChoices::default());
        // A pool stays needed when all its bookies have left.
        let needed = node.fitness.bookie_pools();
        if !(own.is_default() && running.bookies.union(&needed).all(PoolName::is_default)) {
            choices = match self.cluster.pool_choices(&node.store).await {
                Ok(choices) => choices,
                Err(error) => {
                    tracing::debug!(%error, "could not read the pools of the namespaces; keeping the known ones");
                    return;
                }
            };
        }
        *node.fitness.bookie_pools.lock() = needs::bookie_pools(own, &choices, &running);
    }

    async fn keep_checking_bookies(&self, mut contacts: BTreeMap<PoolName, Contacts>) {
        loop {
            let failures = self.seen.lock().bookies;
            self.pause_after(failures).await;
            self.check_bookies(&mut contacts).await;
        }
    }

    async fn check_bookies(&self, contacts: &mut BTreeMap<PoolName, Contacts>) {
        let began = self.now();
        let config = &self.node.config;
        let ensemble = config.ensemble as usize;
        let pools = self.node.fitness.bookie_pools();
        contacts.retain(|pool, _| pools.contains(pool));
        for pool in &pools {
            let new_contacts = || Contacts::in_pool(self.ledgers.clone(), ensemble, pool.clone());
            contacts.entry(pool.clone()).or_insert_with(new_contacts);
        }
        let checks = Vec::from_iter(contacts.values_mut().map(Contacts::check));
        let reaches = join_all(checks).await;
        let has_passed =
            reaches.into_iter().all(|reach| has_enough_bookies(reach, ensemble, config.ack_quorum as usize));
        *self.checked_pools.lock() = pools;
        self.record(&mut self.seen.lock().bookies, began, has_passed);
    }

    async fn keep_checking_brokers(&self) {
        loop {
            let failures = self.seen.lock().brokers;
            self.pause_after(failures).await;
            let began = self.now();
            let has_passed = reaches_brokers(&self.node, &self.cluster).await;
            self.record(&mut self.seen.lock().brokers, began, has_passed);
        }
    }

    async fn pause_after(&self, failures: Option<Failures>) {
        self.node.clock.sleep(if failures.is_some() { RECHECK_INTERVAL } else { CHECK_INTERVAL }).await;
    }

    fn record(&self, failures: &mut Option<Failures>, began: Duration, has_passed: bool) {
        let after = Failures::after(*failures, began, has_passed);
        if std::mem::replace(failures, after) != after {
            self.changed.notify_one();
        }
    }

    async fn keep_asking_witnesses(&self, ledgers: &Client) {
        let view = &self.node.fitness.view;
        loop {
            let synced_at = self.synced_at();
            let wait = (synced_at + WITNESS_AGE).saturating_sub(self.now());
            if !wait.is_zero() {
                self.node.clock.sleep(wait).await;
                continue;
            }
            tokio::select! {
                biased;
                () = view.synced_since(synced_at + Duration::from_nanos(1)) => {}
                () = self.ask_witnesses(ledgers, synced_at) => {}
            }
            self.seen.lock().overtaken_since = None;
            self.changed.notify_one();
        }
    }

    /// Asks again and again. Never returns.
    async fn ask_witnesses(&self, ledgers: &Client, synced_at: Duration) {
        let new_contacts = || Contacts::new(ledgers.clone(), self.node.config.ensemble as usize);
        let mut contacts = new_contacts();
        loop {
            let began = self.now();
            let bookies_asked = contacts.sample_size();
            let (brokers, bookies) =
                witnesses::ask(&self.node, &self.cluster, &mut contacts, synced_at).await;
            match witnesses::verdict(&brokers, &bookies, bookies_asked, self.cluster.has_lease()) {
                Verdict::Overtaken => _ = self.seen.lock().overtaken_since.get_or_insert(began),
                Verdict::Undecided => self.seen.lock().overtaken_since = None,
                Verdict::OutageOfAll => {
                    self.seen.lock().overtaken_since = None;
                    self.node.fitness.view.outlast_outage(began);
                }
            }
            // Contacts keep the bookies that respond, and would soon ask only this side of a partition.
            if bookies.len() < bookies_asked {
                contacts = new_contacts();
            }
            self.node.clock.sleep((began + RECHECK_INTERVAL).saturating_sub(self.now())).await;
        }
    }

    async fn keep_deciding(&self, mut judge: Judge) {
        let mut directory = self.cluster.directory().changes();
        let mut ranks: Option<(Rank, Rank)> = None;
        loop {
            let has_lease = self.cluster.has_lease();
            let seen = Observations { has_lease, synced_at: self.synced_at(), ..*self.seen.lock() };
            // Ranking a large cluster takes time, so it is done only after a change.
            if self.update_condition(&mut judge, &seen) || directory.has_changed().unwrap_or(false) {
                directory.mark_unchanged();
                ranks = None;
            }
            let (own, best) = *ranks.get_or_insert_with(|| {
                let ranking = self.cluster.ranking();
                (ranking.rank(self.cluster.id()), ranking.best_for(self.cluster.id()))
            });
            let stance = judge.stance(self.now(), &seen, &self.condition.borrow(), own, best);
            self.take(stance);
            within(&self.node.clock, TICK, self.changed.notified()).await;
        }
    }

    /// Returns whether the condition has changed.
    fn update_condition(&self, judge: &mut Judge, seen: &Observations) -> bool {
        let mut condition = judge.condition(self.now(), seen);
        condition.bookie_pools.clone_from(&self.checked_pools.lock());
        for (name, is_used) in self.services() {
            condition.used_services.extend(is_used.then(|| name.clone()));
            condition.services.insert(name);
        }
        if *self.condition.borrow() == condition {
            return false;
        }
        self.cluster.set_condition(condition.clone());
        self.condition.send_replace(condition);
        true
    }

    /// Returns the names of this broker's listeners and object stores, each with whether it has been used.
    fn services(&self) -> Vec<(String, bool)> {
        let node = &self.node;
        let mut services = Vec::new();
        for protocol in &self.listeners {
            services.push((format!("{protocol} listener"), node.fitness.is_used(protocol)));
        }
        for store in node.tier.iter().flat_map(|tier| tier.stores()) {
            let health = store.health();
            services.push((
                format!("object store {}", store.info.bucket),
                health.bytes_read + health.bytes_written > 0,
            ));
        }
        services
    }

    fn take(&self, stance: Stance) {
        let node = &self.node;
        if node.fitness.stance.send_if_modified(|taken| std::mem::replace(taken, stance) != stance) {
            self.cluster.set_aside(stance != Stance::Serving);
            match node.reason_to_step_aside(&[Stance::HandingOver, Stance::Relaying, Stance::Closed]) {
                Some(reason) => tracing::warn!(?stance, "{reason}"),
                None => tracing::info!("this broker no longer stands aside"),
            }
        }
    }

    async fn keep_announcing(&self) {
        let mut condition = self.condition.subscribe();
        condition.mark_changed();
        loop {
            // A write that has timed out can still replace a later one.
            let has_changed = within(&self.node.clock, REANNOUNCE_DELAY, condition.changed()).await.is_some();
            let current = condition.borrow_and_update().clone();
            self.seen.lock().has_announced_old_view &= current.lacks_metadata;
            let listed = self.cluster.directory().now().get(self.cluster.id()).and_then(Condition::of);
            if listed.as_ref() == Some(&current) && !has_changed {
                continue;
            }
            match self.cluster.announce_condition().await {
                Ok(()) => self.seen.lock().has_announced_old_view = current.lacks_metadata,
                Err(error) => {
                    tracing::debug!(%error, "could not announce this broker's condition; retrying");
                    self.node.clock.sleep(RECHECK_INTERVAL).await;
                    condition.mark_changed();
                }
            }
        }
    }

    async fn keep_stepping_aside(&self) {
        let mut stance = self.node.fitness.stance.subscribe();
        loop {
            let Ok(stance) = stance.wait_for(|stance| *stance != Stance::Serving).await.map(|stance| *stance)
            else {
                return;
            };
            if stance == Stance::Closed {
                for connection in self.connections.all() {
                    connection.close();
                }
            }
            if let Err(error) = self.cluster.step_aside(stance).await {
                tracing::debug!(%error, "could not hand this broker's bundles over; retrying");
            }
            self.node.clock.sleep(TICK).await;
            if self.node.fitness.stance() == Stance::Closed {
                // These connections are waiting for something that the broker has lost.
                for connection in self.connections.all() {
                    connection.abort();
                }
            }
        }
    }
}
