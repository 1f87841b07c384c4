//! Predicts the drain of a bookie: whether other bookies can take its ledgers, and whether its pool can write without it.

use std::collections::BTreeMap;

use magnetar_broker_maintenance::losses::topic_of_ledger;
use magnetar_broker_metadata::namespace::{NamespaceStore, StoreError, WideEnsembles};
use magnetar_common::bookies::Bookies;
use magnetar_common::clock::SharedClock;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::pools::PoolName;
use magnetar_common::text::{count, printable};
use magnetar_common::topic_name::NamespaceName;
use magnetar_ledger::placement::{Isolation, Topology};
use magnetar_ledger::replication::drain;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use serde_json::Map;

/// The ensemble size of a broker without flags. It applies while the cluster has no ledger that shows another one.
const ENSEMBLE_DEFAULT: usize = 3;
/// Maximum number of shortages that a refusal or a plan names.
const SHORTAGES_MAX: usize = 10;

/// The state of the cluster that decides what a drain does.
#[derive(Default)]
pub struct Facts {
    is_writable: bool,
    /// The bookie's pool. The counts and the ensembles below are those of this pool.
    pool: PoolName,
    /// Number of the other bookies that are writable and are not being drained.
    remaining: usize,
    /// Number of ledgers on the bookie, and their largest ensemble.
    ledgers: u64,
    own_ensemble: usize,
    /// The largest ensemble of the pool's open ledgers, and of all its ledgers.
    open_ensemble: Option<usize>,
    any_ensemble: Option<usize>,
    /// The topics with a ledger that is open or on the bookie, and that needs more bookies than remain.
    wide_ledgers: WideEnsembles,
    /// The persistence policies that need more bookies than remain.
    wide_policies: WideEnsembles,
    /// The namespaces that may use only some of the remaining bookies, or another pool, and would have too few.
    shortages: BTreeMap<String, Shortage>,
}

#[derive(Clone, Copy)]
struct Shortage {
    needed: usize,
    usable: usize,
}

/// The bookies that are writable and are not being drained, apart from the one whose drain is planned.
struct Others {
    bookies: Vec<(BookieId, PoolName)>,
    topology: Topology,
}

impl Others {
    fn count_usable(&self, isolation: &Isolation) -> usize {
        self.bookies.iter().filter(|(id, pool)| isolation.tier(&self.topology, id, pool).is_some()).count()
    }
}

/// Returns the pool of the first ledger that a bookie stores. A bookie that is not running announces none.
async fn pool_of_ledgers(
    store: &SharedMetadata,
    clock: &SharedClock,
    bookie: &BookieId,
) -> anyhow::Result<PoolName> {
    let mut scan = LedgerScan::new(store.clone(), clock.clone());
    while let Some(page) = scan.next().await? {
        for (_, ledger) in page {
            if ledger.segments.values().any(|members| members.contains(bookie)) {
                return Ok(Isolation::pool_of(&ledger.custom));
            }
        }
    }
    Ok(PoolName::default())
}

impl Facts {
    pub async fn read(
        store: &SharedMetadata,
        clock: &SharedClock,
        bookie: &BookieId,
    ) -> anyhow::Result<Facts> {
        let bookies = Bookies::read(store).await?;
        let leaving = drain::draining(store).await?;
        let pool = match bookies.info(bookie) {
            Some(info) => info.pool.clone(),
            None => pool_of_ledgers(store, clock, bookie).await?,
        };
        let mut facts = Facts { pool, ..Facts::default() };
        let mut others = Others { bookies: Vec::new(), topology: Topology::read(store).await? };
        for (id, info) in bookies.writable().filter(|(id, _)| !leaving.contains(id)) {
            if id == bookie {
                facts.is_writable = true;
            } else {
                facts.remaining += usize::from(info.pool == facts.pool);
                others.bookies.push((id.clone(), info.pool.clone()));
            }
        }
        let namespaces = NamespaceStore::new(store.clone());
        facts.wide_policies =
            namespaces.pool_policies_wider_than(&facts.pool, facts.remaining as u32).await?;
        let mut scan = LedgerScan::new(store.clone(), clock.clone());
        while let Some(page) = scan.next().await? {
            for (_, ledger) in page {
                facts.add_ledger(bookie, &ledger, &others);
            }
        }
        // A namespace with an affinity needs its groups even while it has no ledger.
        for name in namespaces.bookie_affinities().await?.into_keys() {
            let Ok(namespace) = name.parse::<NamespaceName>() else { continue };
            let policies = match namespaces.common_policies(&namespace).await {
                Ok(common) => common.with(&Map::new()),
                Err(StoreError::Corrupt { .. }) => continue,
                Err(error) => return Err(error.into()),
            };
            let usual = facts.any_ensemble.unwrap_or(ENSEMBLE_DEFAULT).min(ENSEMBLE_DEFAULT);
            let needed = policies.quorums.map_or(usual, |quorums| quorums.ensemble as usize);
            if policies.isolation.tier(&others.topology, bookie, &facts.pool).is_some() {
                facts.note_demand(
                    format!("namespace {name}"),
                    needed,
                    others.count_usable(&policies.isolation),
                );
            }
        }
        Ok(facts)
    }

    fn add_ledger(&mut self, bookie: &BookieId, ledger: &LedgerMetadata, others: &Others) {
        let ensemble = ledger.last_segment().1.len();
        let is_open = !matches!(ledger.state, LedgerState::Closed { .. });
        let is_on_bookie = ledger.segments.values().any(|members| members.contains(bookie));
        self.ledgers += u64::from(is_on_bookie);
        let isolation = Isolation::of(&ledger.custom);
        let is_in_pool = isolation.servers.pool == self.pool;
        let is_confined = !is_in_pool || !isolation.servers.primary.is_empty();
        let may_use_bookie = isolation.tier(&others.topology, bookie, &self.pool).is_some();
        if is_confined && (is_on_bookie || (is_open && may_use_bookie)) {
            let holder = match topic_of_ledger(ledger) {
                Some(topic) => format!("namespace {}", topic.namespace()),
                None => "other applications".to_owned(),
            };
            self.note_demand(holder, ensemble, others.count_usable(&isolation));
        }
        if !is_in_pool {
            return;
        }
        self.any_ensemble = self.any_ensemble.max(Some(ensemble));
        if is_open {
            self.open_ensemble = self.open_ensemble.max(Some(ensemble));
        }
        if is_on_bookie {
            self.own_ensemble = self.own_ensemble.max(ensemble);
        }
        if (is_open || is_on_bookie)
            && ensemble > self.remaining
            && let Some(topic) = topic_of_ledger(ledger)
        {
            let holder = format!("topic {}", topic.whole());
            self.wide_ledgers.add(topic.namespace().tenant(), holder, ensemble as u32);
        }
    }

    /// Records a shortage if a holder needs more bookies than it could use after the drain.
    fn note_demand(&mut self, holder: String, needed: usize, usable: usize) {
        if needed > usable {
            self.shortages.entry(holder).or_insert(Shortage { needed, usable });
        }
    }

    /// Returns sentences that name the tenants and topics that need more bookies than remain, each with its remedy.
    pub fn obstacles(&self) -> Vec<String> {
        let remaining = self.remaining;
        let mut obstacles = Vec::new();
        for (holder, Shortage { needed, usable }) in self.shortages.iter().take(SHORTAGES_MAX) {
            obstacles.push(format!(
                "The ledgers of {} need {needed} bookies, and their pool and bookie affinity would leave them {usable}. Add \
                 a bookie that they may use.",
                printable(holder)
            ));
        }
        if !self.wide_policies.is_empty() {
            obstacles.push(format!(
                "These policies need more than {remaining} bookies: {}. Lower them, or cap each tenant with `magnetar \
                 admin tenants set-limits TENANT --max-replicas N`.",
                self.wide_policies
            ));
        }
        if self.wide_policies.unreadable > 0 {
            obstacles.push(format!(
                "{} policy records cannot be parsed, and were not checked.",
                self.wide_policies.unreadable
            ));
        }
        if !self.wide_ledgers.is_empty() {
            obstacles.push(format!(
                "These topics have ledgers on more than {remaining} bookies: {}. A ledger keeps its ensemble size. To do \
                 with fewer bookies, lower the topics' replicas and unload them, and then offload their old ledgers or \
                 wait until they are consumed and their retention has ended.",
                self.wide_ledgers
            ));
        }
        obstacles
    }

    /// Returns how many bookies a ledger needs and how many would remain, if those are too few.
    fn shortfall(&self) -> Option<Shortage> {
        let needed =
            self.own_ensemble.max(self.open_ensemble.unwrap_or(0)).max(self.wide_policies.widest as usize);
        if needed > self.remaining {
            return Some(Shortage { needed, usable: self.remaining });
        }
        self.shortages.values().next().copied()
    }

    /// Returns whether ledgers cannot do without the bookie.
    pub fn is_needed(&self) -> bool {
        self.shortfall().is_some()
    }

    /// Returns the reason why the drain must not begin: it would make a bookie read-only that the ledgers cannot do without.
    pub fn refusal(&self, bookie: &BookieId) -> Option<String> {
        let Shortage { needed, usable } = self.shortfall().filter(|_| self.is_writable)?;
        let reason = format!(
            "bookie {bookie} was not drained, because a ledger needs {needed} writable bookies and {usable} would \
             remain{}; start another bookie first, or use --force to make it read-only anyway",
            self.place()
        );
        let obstacles = self.obstacles();
        Some(if obstacles.is_empty() { reason } else { format!("{reason}.\n{}", obstacles.join("\n")) })
    }

    /// Returns a sentence that says what the drain does.
    pub fn effect(&self, bookie: &BookieId) -> String {
        format!(
            "Bookie {bookie} is read-only while its {} ledgers are copied to the {} other writable bookies{}.",
            count(self.ledgers),
            self.remaining,
            self.place()
        )
    }

    /// Returns a sentence about the topics that would accept no message during the drain, if there are any.
    pub fn stopped_writes(&self) -> Option<String> {
        let needed = self.any_ensemble.unwrap_or(ENSEMBLE_DEFAULT).max(self.wide_policies.widest as usize);
        if !self.is_writable {
            None
        } else if needed > self.remaining {
            Some(format!(
                "Topics whose ledgers need {needed} bookies accept no message until a bookie is added."
            ))
        } else if !self.shortages.is_empty() {
            Some("Some namespaces accept no message until they get another bookie.".to_owned())
        } else {
            None
        }
    }

    /// Returns sentences about everything else that an operator should know before the drain.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.own_ensemble > self.remaining {
            warnings.push("The drain cannot finish until a bookie is added.".to_owned());
        }
        warnings.extend(self.obstacles());
        warnings
    }

    /// Returns the words that name the bookie's pool, unless it is the default one.
    fn place(&self) -> String {
        if self.pool.is_default() { String::new() } else { format!(" in the pool {}", self.pool) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_and_a_plan_name_the_tenants_that_need_more_bookies() {
        let bookie = BookieId::new("b:1").unwrap();
        let mut facts = Facts { is_writable: true, remaining: 4, ..Facts::default() };
        facts.wide_policies.add("acme", "namespace acme/shop".to_owned(), 5);
        assert!(facts.refusal(&bookie).is_some() && facts.stopped_writes().is_some());
        facts.wide_ledgers.add("old", "topic persistent://old/ns/t".to_owned(), 5);
        for text in [facts.refusal(&bookie).unwrap(), facts.warnings().concat()] {
            for words in
                ["tenant acme (namespace acme/shop", "--max-replicas", "persistent://old/ns/t with 5"]
            {
                assert!(text.contains(words), "{text}");
            }
        }
    }

    #[test]
    fn a_drain_is_refused_if_a_namespace_may_use_too_few_of_the_remaining_bookies() {
        let bookie = BookieId::new("b:1").unwrap();
        let mut facts = Facts { is_writable: true, remaining: 6, ..Facts::default() };
        facts.note_demand("namespace gold/wide".to_owned(), 3, 3);
        assert!(facts.refusal(&bookie).is_none());
        facts.note_demand("namespace gold/app".to_owned(), 3, 2);
        let refusal = facts.refusal(&bookie).unwrap();
        assert!(
            refusal.contains("needs 3 writable bookies and 2 would") && refusal.contains("gold/app"),
            "{refusal}"
        );
        assert!(facts.stopped_writes().is_some());
    }

    #[test]
    fn a_drain_is_refused_only_if_it_takes_a_writable_bookie_that_ledgers_need() {
        let bookie = BookieId::new("b:1").unwrap();
        let outcome = |facts: Facts| {
            let stops_writes = facts.stopped_writes().is_some();
            (facts.refusal(&bookie).is_some(), stops_writes, stops_writes || !facts.warnings().is_empty())
        };
        let used = || Facts {
            is_writable: true,
            remaining: 2,
            ledgers: 5,
            own_ensemble: 3,
            open_ensemble: None,
            any_ensemble: Some(3),
            ..Facts::default()
        };
        assert_eq!(outcome(used()), (true, true, true));
        assert_eq!(outcome(Facts { remaining: 3, ..used() }), (false, false, false));
        assert_eq!(outcome(Facts { is_writable: false, ..used() }), (false, false, true));
        assert_eq!(
            outcome(Facts { ledgers: 0, own_ensemble: 0, open_ensemble: Some(3), ..used() }),
            (true, true, true)
        );
        assert_eq!(
            outcome(Facts { is_writable: true, remaining: 2, ..Facts::default() }),
            (false, true, true)
        );
    }
}
