//! Reports which brokers are unfit, to operators and to other brokers.

use std::io;
use std::time::Duration;

use axum::http::Method;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::confirmation::has_ended;
use super::{Lack, Stance, roster};
use crate::balance::BrokerRecord;
use crate::jobs::within;
use crate::namespace::Owner;
use crate::service::BrokerService;
use crate::service::peers::TLS_MISMATCH;

/// The path at which a broker serves its [`Report`], also while it has no metadata store.
pub const REPORT_PATH: &str = "/admin/v2/broker-stats/fitness";

/// Timeout for the list of running brokers, and for the report of each one that is missing.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of missing brokers that are named.
const MISSING_MAX: usize = 32;

/// What a broker says about itself.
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
    Failed(io::Error),
}

/// Something that is wrong with one broker.
#[derive(Debug, PartialEq, Eq)]
pub enum Finding {
    Lacks {
        broker: String,
        lack: Lack,
    },
    /// The broker has lost its lease without shutting down, and does not respond.
    Vanished {
        broker: String,
    },
}

impl BrokerService {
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
        Some(format!("this broker has stepped aside, because it {}; use another broker", lacks.join(" and ")))
    }

    /// Returns what is wrong with the brokers of the cluster, including those that have lost the metadata store.
    #[magnetar_common::boxed]
    pub async fn unfit_brokers(&self) -> Vec<Finding> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let ranking = cluster.ranking();
        let mut findings = Vec::new();
        for broker in ranking.brokers() {
            findings.extend(lacks_of(broker, ranking.lacks(broker)));
        }
        // The overview has its own alert for a store that cannot be read.
        let missing = within(&self.clock, TIMEOUT, roster::missing(&self.metadata, cluster)).await;
        let mut missing = missing.and_then(Result::ok).unwrap_or_default();
        missing.retain(|broker| broker.broker_id != cluster.id());
        missing.truncate(MISSING_MAX);
        let examined = join_all(Vec::from_iter(missing.into_iter().map(|broker| self.examine(broker)))).await;
        findings.extend(examined.into_iter().flatten());
        findings
    }

    async fn examine(&self, broker: BrokerRecord) -> Vec<Finding> {
        match within(&self.clock, TIMEOUT, self.report_of(&broker.addresses())).await {
            Some(Answer::Report(report)) => lacks_of(&broker.broker_id, report.lacks).collect(),
            Some(Answer::Rejected) => Vec::new(),
            Some(Answer::Failed(error)) if has_ended(&error) => Vec::new(),
            Some(Answer::Failed(_)) | None => vec![Finding::Vanished { broker: broker.broker_id }],
        }
    }

    pub(super) async fn report_of(&self, broker: &Owner) -> Answer {
        match self.peers.call(broker, Method::GET, REPORT_PATH, "").await {
            Ok(answer) => answer.json().map_or(Answer::Rejected, Answer::Report),
            Err(error) if error.to_string() == TLS_MISMATCH => Answer::Rejected,
            Err(error) => Answer::Failed(error),
        }
    }
}

fn lacks_of(broker: &str, lacks: Vec<Lack>) -> impl Iterator<Item = Finding> {
    lacks.into_iter().map(|lack| Finding::Lacks { broker: broker.to_owned(), lack })
}
