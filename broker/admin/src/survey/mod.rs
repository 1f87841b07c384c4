//! Summarizes the state of the whole cluster in a bounded response: totals, the largest topics, bookies and
//! alerts.
//!
//! The admin API and the metrics use this module, and API clients use its public types. It must never load a
//! topic.

mod alerts;
mod backlogs;
pub(crate) mod consumers;
mod demands;
pub mod history;
mod metadata_space;
pub(crate) mod object_stores;
pub(crate) mod overview;
mod partitioned;
pub(crate) mod restore_mode;
mod storage;
mod summary;
pub(crate) mod top;

pub use alerts::Alert;
pub(crate) use demands::RecentDemands;
pub use demands::{Demand, Demands, LedgerQuorums};
pub(crate) use magnetar_broker_maintenance::inventory::SummaryQuery;
pub use magnetar_broker_maintenance::inventory::{Row, Sort, Usage};
use magnetar_broker_maintenance::losses::Census;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use storage::{Bookie, BookieState, Storage};
pub(crate) use storage::{recent_replicas, too_few_bookies};
pub use summary::{Broker, Summary};

/// The response to `GET /admin/v2/broker-stats/overview`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Overview {
    /// A one-sentence summary of the cluster's health.
    pub health: String,
    /// The current alerts, most severe first.
    pub alerts: Vec<Alert>,
    pub summary: Summary,
    pub storage: Storage,
}

impl Overview {
    pub(crate) fn new(
        summary: Summary,
        storage: Storage,
        demands: &Demands,
        replicas: &Result<Census, String>,
        stores: &[object_stores::Report],
        further: Vec<Alert>,
        restore_mode: Option<Alert>,
    ) -> Overview {
        let mut alerts = Vec::from_iter(restore_mode);
        alerts.extend(alerts::of(&summary, &storage, demands, replicas, stores));
        alerts.extend(further);
        let health = match &alerts[..] {
            [] => "All is well: every broker and bookie is responding, and no topic is blocked or throttled."
                .to_owned(),
            [only] => format!("{}.", only.what),
            [first, more @ ..] => format!("{} (further alerts: {}).", first.what, more.len()),
        };
        Overview { health, alerts, summary, storage }
    }
}
