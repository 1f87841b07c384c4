//! Numbers the messages of a log with consecutive indexes that are never reused. The ledger list stores the
//! index range of each ledger.

use std::fmt;

use magnetar_proto_base::ids::LedgerId;

use super::changes::LogChanges;
use super::error::MlError;
use super::shell::ManagedLedger;

/// The range of message indexes in one ledger. Stored in the record as
/// `first end time_max_ms stamped|counted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Indexes {
    /// Index of the ledger's first message.
    pub first: u64,
    /// Index that follows the ledger's last message (the exclusive end of the range).
    pub end: u64,
    /// Latest timestamp of any message in the ledger, in ms since the Unix epoch.
    pub time_max_ms: u64,
    /// Whether each entry stores its own index. If false, the ledger was written before the log was
    /// indexed.
    pub is_stamped: bool,
}

impl Indexes {
    pub(super) fn parse(text: &str) -> Option<Indexes> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let first = number()?;
        let end = number()?;
        let time_max_ms = number()?;
        Some(Indexes { first, end, time_max_ms, is_stamped: words.next()? == "stamped" })
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_stamped { "stamped" } else { "counted" };
        write!(f, "{} {} {} {kind}", self.first, self.end, self.time_max_ms)
    }
}

impl ManagedLedger {
    /// Closes the current ledger once all appended entries are confirmed. The next ledger is opened on
    /// demand.
    #[magnetar_common::boxed]
    pub(crate) async fn close_ledger(&mut self) -> Result<(), MlError> {
        let was_stopping = self.stopping;
        let stopped = self.stop().await;
        self.stopping = was_stopping;
        stopped
    }

    /// Records the index ranges of closed ledgers and makes the log indexed. `counted` must cover all of
    /// [`Self::uncounted`]. The change is durable when this returns.
    #[magnetar_common::boxed]
    pub async fn index(&mut self, counted: Vec<(LedgerId, Indexes)>) -> Result<(), MlError> {
        self.record_indexes(0, counted);
        self.wait_durable(self.info.generation()).await
    }

    /// Durably makes `first` the first index of an indexed log that has never had an entry.
    #[magnetar_common::boxed]
    pub(crate) async fn start_indexes_at(&mut self, first: u64) -> Result<(), MlError> {
        self.record_first_index(first);
        self.wait_durable(self.info.generation()).await
    }

    /// Returns the ledgers that have entries but no index range.
    pub fn uncounted(&self) -> Vec<LedgerId> {
        let list = self.ledgers();
        let uncounted = list.iter().filter(|(_, info)| info.indexes.is_none());
        uncounted.map(|(id, _)| id).filter(|id| list.confirmed_count(*id) > 0).collect()
    }
}
