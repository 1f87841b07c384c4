//! Defines the summary of a broker's topics, and merges the summaries of several brokers. This module does no I/O.

use magnetar_broker_maintenance::inventory::{Census, Row, SummaryQuery, TROUBLED_MAX, Totals, Usage};
use magnetar_broker_topic::FailingJob;
use magnetar_common::pools::PoolName;
use magnetar_common::text::count;
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LedgerQuorums;
use super::consumers::Tallies;

const TENANTS_MAX: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Summary {
    pub total: Usage,
    /// The top topics by the requested sort key, in descending order.
    pub topics: Vec<Row>,
    /// Up to ten topics that are over their backlog quota, are throttled, or have an old backlog without a
    /// consumer.
    pub troubled: Vec<Row>,
    /// The tenants that store the most data.
    pub tenants: Vec<Row>,
    pub brokers: Vec<Broker>,
    /// Number of topics that are omitted because they have not been measured yet.
    pub unmeasured: u64,
    /// Number of bundles whose topics are missing, because they have no owner or their new owner has not listed them yet.
    #[serde(default, rename = "unreportedBundles")]
    pub unreported_bundles: u64,
    /// Whether there may be more such bundles, because the metadata store has not responded in time.
    #[serde(default, rename = "mayLackBundles")]
    pub may_lack_bundles: bool,
    /// Up to ten of the unmeasured topics whose records in the metadata store cannot be decoded.
    #[serde(default)]
    pub damaged: Vec<String>,
    /// Up to ten topics that have skipped a ledger in the last day because no bookie had it.
    #[serde(default)]
    pub skipped: Vec<String>,
    /// Up to ten background jobs whose latest attempt has failed, the worst first.
    #[serde(default, rename = "failingJobs")]
    pub failing_jobs: Vec<FailingJob>,
    /// The rows of `topics` that are partitioned topics without any used partition. The totals do not include them.
    #[serde(default)]
    pub unused: Vec<String>,
    /// Whether such topics may be missing, because the metadata store has not responded or has too many records.
    #[serde(default, rename = "mayLackUnused")]
    pub may_lack_unused: bool,
    /// The clients behind the numbers of consumers. Only brokers send them to each other.
    #[serde(default, skip_serializing_if = "Tallies::is_empty")]
    #[schemars(skip)]
    pub(crate) tallies: Tallies,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Broker {
    pub id: String,
    pub version: String,
    /// The broker's rack or zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The broker's pool. It is left out for the default pool, and unknown if the broker could not be queried.
    #[serde(default, skip_serializing_if = "PoolName::is_default")]
    pub pool: PoolName,
    /// The broker's own clock when it built its summary, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub usage: Usage,
    /// The quorums of the broker's flags. An earlier release does not report them.
    #[serde(default)]
    pub quorums: Option<LedgerQuorums>,
    /// Number of the broker's failing background jobs that the summary covers, or `None` if that is unknown.
    #[serde(default)]
    pub failing_jobs: Option<u64>,
    /// The error if the broker could not be queried. Its topics are then missing from the summary.
    pub error: Option<String>,
}

impl Summary {
    /// Returns whether the topics of a broker or a bundle are missing.
    pub fn is_partial(&self) -> bool {
        self.unreported_bundles > 0 || self.brokers.iter().any(|broker| broker.error.is_some())
    }

    /// Returns a sentence, without its full stop, if bundles are missing from the totals or may be.
    pub fn missing_bundles(&self) -> Option<String> {
        match self.unreported_bundles {
            0 => self.may_lack_bundles.then(|| "The totals may be incomplete".to_owned()),
            1 => Some("The totals are incomplete, because no broker reports 1 bundle".to_owned()),
            more => {
                Some(format!("The totals are incomplete, because no broker reports {} bundles", count(more)))
            }
        }
    }

    /// Adds a number of unreported bundles, which is `None` if it is unknown.
    pub(super) fn add_unreported(&mut self, bundles: Option<usize>) {
        self.unreported_bundles += bundles.unwrap_or(0) as u64;
        self.may_lack_bundles |= bundles.is_none();
    }

    /// Summarizes one broker's census. The caller fills in `brokers`.
    pub(crate) fn of(census: &Census, query: &SummaryQuery, now_ms: u64) -> Summary {
        let Totals { total, topics, troubled, tenants, unmeasured, damaged } =
            census.summarize(query, now_ms);
        Summary { total, topics, troubled, tenants, unmeasured, damaged, ..Summary::default() }
    }

    pub(crate) fn with_skipped(self, topics: &[TopicName], query: &SummaryQuery) -> Summary {
        let skipped = topics.iter().filter(|topic| query.includes(topic));
        Summary { skipped: skipped.take(TROUBLED_MAX).map(ToString::to_string).collect(), ..self }
    }

    pub(crate) fn merge(mut self, other: Summary, query: &SummaryQuery) -> Summary {
        self.total.add(&other.total);
        self.unmeasured += other.unmeasured;
        self.unreported_bundles += other.unreported_bundles;
        self.may_lack_bundles |= other.may_lack_bundles;
        self.damaged.extend(other.damaged);
        self.damaged.sort();
        self.damaged.truncate(TROUBLED_MAX);
        self.skipped.extend(other.skipped);
        self.skipped.sort();
        self.skipped.dedup();
        self.skipped.truncate(TROUBLED_MAX);
        self.failing_jobs.extend(other.failing_jobs);
        FailingJob::keep_worst(&mut self.failing_jobs, TROUBLED_MAX);
        self.tallies.add(other.tallies);
        self.brokers.extend(other.brokers);
        self.brokers.sort_by(|a, b| a.id.cmp(&b.id));
        Summary {
            topics: Row::merged([self.topics, other.topics], query.limit, |usage| query.sort.key(usage)),
            troubled: Row::merged([self.troubled, other.troubled], TROUBLED_MAX, Usage::severity),
            tenants: Row::merged([self.tenants, other.tenants], TENANTS_MAX, |usage| usage.storage_size),
            ..self
        }
    }
}
