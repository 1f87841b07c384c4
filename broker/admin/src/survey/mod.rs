//! The state of the whole cluster in an answer of bounded size: totals, the largest topics, bookies, and what needs attention.
//!
//! Called by the admin REST and the metrics; the REST's clients use the public types. It must never load a topic.

mod alerts;
mod storage;
mod summary;

use serde::{Deserialize, Serialize};

pub use alerts::Alert;
pub(crate) use storage::too_few_bookies;
pub use storage::{Bookie, BookieState, Storage};
pub use summary::{Broker, Row, Sort, Summary, Usage};
pub(crate) use summary::{Choice, largest};

/// `GET /admin/v2/broker-stats/overview`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// One sentence.
    pub health: String,
    /// The gravest first.
    pub alerts: Vec<Alert>,
    pub summary: Summary,
    pub storage: Storage,
}

impl Overview {
    pub(crate) fn new(summary: Summary, storage: Storage) -> Overview {
        let alerts = alerts::of(&summary, &storage);
        let health = match &alerts[..] {
            [] => "All is well: every broker and every bookie answers, and no topic is held up.".to_owned(),
            [only] => format!("{}.", only.what),
            [first, more @ ..] => format!("{}, and {} more.", first.what, more.len()),
        };
        Overview { health, alerts, summary, storage }
    }
}
