//! Counts what the topics of this broker hold, whether they are loaded or not, and remembers the last hour of that.
//!
//! The metrics, the admin API and the protocols' own monitoring read it. It must never load a topic.

mod census;
pub mod group_lag;
pub mod history;
mod selection;
mod summary;
mod totals;

use std::sync::Arc;

use magnetar_broker_cluster::groups::GroupStores;
use magnetar_broker_cluster::node::Node;
use magnetar_common::runtime::BackgroundThreads;

pub use self::census::{Census, LARGE_TOPICS_MIN};
pub use self::selection::{LagSum, Others, Selection};
pub use self::summary::{SummaryQuery, TROUBLED_MAX, Totals, whole_name};
pub use self::totals::{Row, Sort, Usage};
use crate::unloaded::Unloaded;

pub struct Inventory {
    node: Arc<Node>,
    groups: GroupStores,
    /// The statistics of the topics that this broker owns but has not loaded.
    pub unloaded: Arc<Unloaded>,
    pub history: history::History,
    /// The threads that compute topic summaries. They are separate so that monitoring never waits for a
    /// tenant's message search.
    pub counting: BackgroundThreads,
    census: census::CensusCache,
    group_lag: group_lag::Reports,
}

impl Inventory {
    pub fn new(node: &Arc<Node>, groups: GroupStores) -> Self {
        Inventory {
            node: Arc::clone(node),
            groups,
            unloaded: Arc::default(),
            history: Default::default(),
            counting: BackgroundThreads::default(),
            census: Default::default(),
            group_lag: Default::default(),
        }
    }
}
