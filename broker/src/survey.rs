//! Summarizes the whole cluster in a response of bounded size: totals, the largest topics, bookies and
//! alerts.

pub use magnetar_broker_admin::survey::{Bookie, BookieState, Broker, Row, Sort, Storage, Summary, Usage};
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
