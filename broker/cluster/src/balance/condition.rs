//! Defines what a broker announces about its fitness, and ranks the brokers by it. No IO.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use magnetar_common::pools::PoolName;
use serde::{Deserialize, Serialize};

use crate::balance::BrokerRecord;

/// The servers that a broker reaches, and the services that it offers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Condition {
    /// Whether the broker has no lease, or its watches cannot prove that they are current.
    pub lacks_metadata: bool,
    /// Whether the broker reaches too few bookies in one of its `bookie_pools`.
    pub lacks_bookies: bool,
    /// The pools of bookies that the broker checks. A broker that names none checks all bookies.
    pub bookie_pools: BTreeSet<PoolName>,
    /// Whether the broker reaches none of two or more other brokers.
    pub lacks_brokers: bool,
    /// Whether the broker lacked the bookies or the other brokers a short time ago.
    pub is_recovering: bool,
    /// The names of the broker's listeners and object stores, and those of them that have been used.
    pub services: BTreeSet<String>,
    pub used_services: BTreeSet<String>,
}

impl Condition {
    /// The name under which a registration has the condition, among its protocols.
    pub const ANNOUNCEMENT: &str = "magnetar-fitness";

    /// Returns `None` for a broker that announces no condition, as Apache's do.
    pub fn of(record: &BrokerRecord) -> Option<Condition> {
        serde_json::from_str(record.protocols.get(Self::ANNOUNCEMENT)?).ok()
    }

    pub fn is_connected(&self) -> bool {
        !(self.lacks_metadata || self.lacks_bookies || self.lacks_brokers)
    }

    fn checks(&self, pools: &BTreeSet<PoolName>) -> bool {
        self.bookie_pools.is_empty() || self.bookie_pools.is_superset(pools)
    }
}

/// Something that a broker needs for its job and does not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Lack {
    Metadata,
    Bookies,
    Brokers,
    /// A listener or an object store that the cluster needs.
    Service(String),
}

impl Lack {
    /// Returns a short name, for the label of a metric.
    pub fn label(&self) -> &str {
        match self {
            Lack::Metadata => "metadata",
            Lack::Bookies => "bookies",
            Lack::Brokers => "brokers",
            Lack::Service(name) => name,
        }
    }
}

/// Completes a sentence whose subject is a broker.
impl fmt::Display for Lack {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::Metadata => write!(out, "has no current view of etcd"),
            Lack::Bookies => write!(out, "cannot reach enough bookies"),
            Lack::Brokers => write!(out, "cannot reach the other brokers"),
            Lack::Service(name) => write!(out, "lacks the {name}"),
        }
    }
}

/// A broker's fitness in comparison with others. The greater rank is the fitter one, and earlier fields weigh more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    pub is_connected: bool,
    /// The number of the cluster's needed services that the broker has.
    pub services: usize,
    pub is_settled: bool,
}

impl Rank {
    /// Returns whether a broker of this rank can do work that one of the other rank cannot.
    pub fn can_do_more_than(self, other: Rank) -> bool {
        (self.is_connected, self.services) > (other.is_connected, other.services)
    }
}

/// The conditions of a cluster's brokers at one moment.
#[derive(Debug, Default)]
pub struct Ranking {
    /// A broker without a condition gets work as a fit one does.
    conditions: BTreeMap<String, Option<Condition>>,
    needed_services: BTreeSet<String>,
}

impl Ranking {
    /// A service is needed once it has been used, or once half of the brokers have it. The first broker of a rolling restart
    /// that adds a listener would otherwise get all the work.
    pub fn new(conditions: BTreeMap<String, Option<Condition>>) -> Self {
        let known = || conditions.values().flatten();
        let brokers = known().count();
        let mut counts = BTreeMap::<&String, usize>::new();
        for service in known().flat_map(|condition| &condition.services) {
            *counts.entry(service).or_default() += 1;
        }
        let widespread =
            counts.into_iter().filter(|(_, count)| 2 * count >= brokers).map(|(service, _)| service);
        let used = known().flat_map(|condition| &condition.used_services);
        let needed_services = widespread.chain(used).cloned().collect();
        Ranking { conditions, needed_services }
    }

    pub fn brokers(&self) -> impl Iterator<Item = &str> {
        self.conditions.keys().map(String::as_str)
    }

    pub fn rank(&self, broker: &str) -> Rank {
        let Some(condition) = self.condition(broker) else { return self.fit_rank() };
        Rank {
            is_connected: condition.is_connected(),
            services: self.needed_services.intersection(&condition.services).count(),
            is_settled: condition.is_connected() && !condition.is_recovering,
        }
    }

    /// Returns the rank with which a broker compares its own. After a fault of its bookies, only the brokers that check the
    /// same pools can show that the fault is its own.
    pub fn best_for(&self, broker: &str) -> Rank {
        let mut brokers = Vec::from_iter(self.brokers());
        if let Some(own) = self.condition(broker)
            && (own.lacks_bookies || own.is_recovering)
            && !own.lacks_brokers
        {
            brokers.retain(|id| self.condition(id).is_some_and(|other| other.checks(&own.bookie_pools)));
        }
        self.best_of(&brokers)
    }

    /// Returns the greatest rank of those brokers that announce their condition. Another broker is no evidence of anything.
    pub fn best_of(&self, brokers: &[&str]) -> Rank {
        let known = brokers.iter().filter(|broker| self.condition(broker).is_some());
        known.map(|broker| self.rank(broker)).max().unwrap_or(self.fit_rank())
    }

    /// Returns those of the brokers among which load may be balanced. There are none during a fault of all, and shortly after it.
    pub fn fittest_of<'a>(&self, brokers: &[&'a str]) -> BTreeSet<&'a str> {
        let best = self.best_of(brokers);
        brokers.iter().copied().filter(|broker| best.is_settled && self.rank(broker) >= best).collect()
    }

    pub fn lacks(&self, broker: &str) -> Vec<Lack> {
        let Some(condition) = self.condition(broker) else { return Vec::new() };
        let links = [
            (condition.lacks_metadata, Lack::Metadata),
            (condition.lacks_bookies, Lack::Bookies),
            (condition.lacks_brokers, Lack::Brokers),
        ];
        let links = links.into_iter().filter(|(is_lacking, _)| *is_lacking).map(|(_, lack)| lack);
        let services = self.needed_services.difference(&condition.services).cloned().map(Lack::Service);
        links.chain(services).collect()
    }

    fn fit_rank(&self) -> Rank {
        Rank { is_connected: true, services: self.needed_services.len(), is_settled: true }
    }

    fn condition(&self, broker: &str) -> Option<&Condition> {
        self.conditions.get(broker)?.as_ref()
    }
}

/// A broker's response to its own condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stance {
    /// The broker is fit, or no other one is fitter.
    #[default]
    Serving,
    /// The broker lacks a listener or an object store, and hands its bundles over in the usual way.
    HandingOver,
    /// The broker cannot reach the bookies. It gives its bundles up, and still answers lookups and relays to other brokers.
    Relaying,
    /// The broker cannot serve any client. It gives its bundles up, and closes and refuses connections.
    Closed,
}
