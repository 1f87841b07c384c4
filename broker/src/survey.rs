//! Summarizes the whole cluster in a response of bounded size: totals, the largest topics, bookies and
//! alerts.

pub use magnetar_broker_admin::survey::{Bookie, BookieState, Broker, Row, Sort, Storage, Usage};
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
