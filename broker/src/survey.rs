//! Summarizes the whole cluster in a response of bounded size: totals, the largest topics, bookies and
//! alerts.

pub use magnetar_broker_admin::survey::{BookieState, Row, Sort, Usage};
use serde::{Deserialize, Serialize};

/// The response to `GET /admin/v2/broker-stats/overview`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// A one-sentence summary of the cluster's health.
    pub health: String,
    /// The current alerts, most severe first.
    pub alerts: Vec<Alert>,
    pub summary: Summary,
    pub storage: Storage,
}

/// A problem that needs an operator's attention.
#[derive(Debug, Serialize, Deserialize)]
pub struct Alert {
    pub what: String,
    /// The cause of the problem and the suggested fix.
    pub advice: String,
    pub topic: Option<String>,
}

/// The totals and the largest topics of a cluster, a tenant or a namespace.
#[derive(Debug, Default, Serialize, Deserialize)]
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
}

/// One broker's part of a summary.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Broker {
    pub id: String,
    pub version: String,
    /// The broker's own clock when it built its summary, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub usage: Usage,
    /// The error if the broker could not be queried. Its topics are then missing from the summary.
    pub error: Option<String>,
}

/// The state of the bookies and their ledgers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    pub bookies: Vec<Bookie>,
    /// The ids of the under-replicated ledgers, limited to the first 1,000.
    pub under_replicated_ledgers: Vec<u64>,
    /// An explanation with advice if too few bookies are writable to create a ledger.
    pub lack: Option<String>,
    /// The error if the metadata store could not be read. The other fields are then empty.
    pub error: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bookie {
    pub id: String,
    pub state: BookieState,
    /// Free space on the bookie's ledger disks. This and `total_bytes` are 0 if the bookie did not respond.
    pub free_bytes: u64,
    pub total_bytes: u64,
}

impl Bookie {
    /// Returns the share of the disks that is in use, or `None` if the bookie did not respond.
    pub fn used_percent(&self) -> Option<u64> {
        self.total_bytes.saturating_sub(self.free_bytes).saturating_mul(100).checked_div(self.total_bytes)
    }
}
