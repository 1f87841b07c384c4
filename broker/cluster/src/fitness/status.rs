//! Reports which brokers are unfit, to operators and to other brokers.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use futures::stream::{self, StreamExt};
use serde::{Deserialize, Serialize};

use super::{Lack, Stance, roster};
use crate::balance::BrokerRecord;
use crate::calls::{Endpoint, Route};
use crate::jobs::within;
use crate::lookup::Owner;
use crate::node::Node;

/// The path at which a broker serves its [`Report`], also while it has no metadata store.
const REPORT: Endpoint<(), Report> = Endpoint::new(Route::Fitness);

/// Timeout for the list of running brokers, and for the report of each one.
const TIMEOUT: Duration = Duration::from_millis(1_500);
const CONCURRENT_BROKERS: usize = 32;
/// Maximum number of missing brokers that are named.
const MISSING_MAX: usize = 32;

/// A broker's report about itself.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The time since the start of the last proof that its view was current, if there has been one.
    pub view_age_ms: Option<u64>,
    pub lacks: Vec<Lack>,
}

impl Report {
    pub(super) fn view_age(&self) -> Option<Duration> {
        self.view_age_ms.map(Duration::from_millis)
    }
}

/// The outcome of a request for another broker's report.
pub(super) enum Answer {
    Report(Report),
    /// The broker runs an earlier release, or does not accept this broker's calls.
    Rejected,
    Failed,
}

/// Something that is wrong with one broker.
#[derive(Debug, PartialEq, Eq)]
pub enum Finding {
    Lacks {
        broker: String,
        lack: Lack,
    },
    /// Two or more brokers all lack this, so the fault is probably at the other end.
    AllLack(Lack),
    /// The broker has lost its lease without shutting down, and does not respond.
    Vanished {
        broker: String,
    },
}

impl Node {
    pub fn fitness_report(&self) -> Report {
        let age = self.fitness.view.synced_at().map(|at| self.clock.now().saturating_sub(at));
        let lacks = self.cluster.as_ref().map(|cluster| cluster.ranking().lacks(cluster.id()));
        Report { view_age_ms: age.map(|age| age.as_millis() as u64), lacks: lacks.unwrap_or_default() }
    }

    /// Returns a sentence with the reason if this broker has stepped aside in one of these ways.
    pub fn reason_to_step_aside(&self, stances: &[Stance]) -> Option<String> {
        if !stances.contains(&self.fitness.stance()) {
            return None;
        }
        let lacks = Vec::from_iter(self.fitness_report().lacks.iter().map(Lack::to_string));
        let reason =
            if lacks.is_empty() { "has just had faults of its links".into() } else { lacks.join(" and ") };
        Some(format!("this broker has stepped aside, because it {reason}; use another broker"))
    }

    /// Returns what is wrong with the brokers of the cluster. Each one is asked, because a broker that has lost the metadata
    /// store cannot announce that.
    #[magnetar_common::boxed]
    pub async fn unfit_brokers(&self) -> Vec<Finding> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let ranking = cluster.ranking();
        let others = |brokers: Vec<BrokerRecord>| {
            brokers.into_iter().filter(|broker| broker.broker_id != cluster.id())
        };
        let registered = Vec::from_iter(others(cluster.directory().now().values().cloned().collect()));
        let of_missing = async {
            // The overview has its own alert for a store that cannot be read.
            let missing = within(&self.clock, TIMEOUT, roster::missing(&self.metadata, cluster)).await;
            let missing =
                Vec::from_iter(others(missing.and_then(Result::ok).unwrap_or_default()).take(MISSING_MAX));
            self.answers_of(missing).await
        };
        let (of_registered, of_missing) = join(self.answers_of(registered), of_missing).await;
        let mut lacks =
            BTreeMap::from_iter(ranking.brokers().map(|broker| (broker.to_owned(), ranking.lacks(broker))));
        let mut findings = Vec::new();
        for (broker, answer) in of_registered.into_iter().chain(of_missing) {
            match answer {
                Answer::Report(report) => _ = lacks.insert(broker, report.lacks),
                // The overview has its own alert for a registered broker that does not respond.
                Answer::Failed if !lacks.contains_key(&broker) => findings.push(Finding::Vanished { broker }),
                Answer::Failed | Answer::Rejected => {}
            }
        }
        for lack in [Lack::Metadata, Lack::Bookies, Lack::Brokers] {
            if lacks.len() > 1 && lacks.values().all(|lacks| lacks.contains(&lack)) {
                for lacks in lacks.values_mut() {
                    lacks.retain(|own| *own != lack);
                }
                findings.push(Finding::AllLack(lack));
            }
        }
        for (broker, lacks) in lacks {
            findings.extend(lacks.into_iter().map(|lack| Finding::Lacks { broker: broker.clone(), lack }));
        }
        findings
    }

    async fn answers_of(&self, brokers: Vec<BrokerRecord>) -> Vec<(String, Answer)> {
        let ask = |broker: BrokerRecord| async move {
            let answer = within(&self.clock, TIMEOUT, self.report_of(&broker.addresses())).await;
            (broker.broker_id, answer.unwrap_or(Answer::Failed))
        };
        stream::iter(brokers).map(ask).buffered(CONCURRENT_BROKERS).collect().await
    }

    pub(super) async fn report_of(&self, broker: &Owner) -> Answer {
        match self.calls.call(broker, &REPORT.call(&())).await.required() {
            Ok(report) => Answer::Report(report),
            Err(error) if error.is_from_live_broker() => Answer::Rejected,
            Err(_) => Answer::Failed,
        }
    }
}
