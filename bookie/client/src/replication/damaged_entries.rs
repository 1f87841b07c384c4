//! Replaces entries that this bookie has found damaged by good copies from its peers. Runs in the bookie's
//! process.
//!
//! The ledger's record does not change, and the ledger may be open: the bookie held the entry before, and a
//! copy with the right digest is that entry.

use super::copy::{CopyError, Copying};
use super::metrics::Metrics;
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use hashbrown::HashSet;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Between two looks at what is damaged.
const INTERVAL: Duration = Duration::from_secs(30);

/// Entries tried in vain, and told of, between two looks.
const FAILURES_MAX: usize = 20;

/// The entries that a bookie has found damaged and remembers. The number differs for each copy: the
/// replacement may be found damaged in its turn.
pub type Damaged = Box<dyn Fn() -> Vec<(LedgerId, EntryId, u64)> + Send + Sync>;

/// See the module.
pub(crate) struct DamageRepair {
    pub(crate) client: Client,
    pub(crate) me: BookieId,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) limiter: Mutex<RateLimiter>,
    pub(crate) damaged: Damaged,
}

impl DamageRepair {
    /// Looks again and again, until cancelled.
    pub(crate) async fn run(&self) {
        // Bounded by what the bookie remembers.
        let mut mended = HashSet::new();
        loop {
            let damaged: HashSet<_> = (self.damaged)().into_iter().collect();
            mended.retain(|entry| damaged.contains(entry));
            let mut left: Vec<_> = damaged.into_iter().filter(|entry| !mended.contains(entry)).collect();
            // In random order, so that entries without a good copy do not hold up the others.
            self.client.env().random.shuffle(&mut left);
            let mut failures = 0;
            for (ledger, entry, copy) in left {
                if failures == FAILURES_MAX {
                    break;
                }
                match self.mend(ledger, entry).await {
                    Ok(()) => drop(mended.insert((ledger, entry, copy))),
                    Err(error) => {
                        failures += 1;
                        tracing::warn!(%ledger, %entry, %error, "a damaged entry has no good copy yet; trying again");
                    }
                }
            }
            self.client.env().clock.sleep(INTERVAL).await;
        }
    }

    async fn mend(&self, ledger: LedgerId, entry: EntryId) -> Result<(), DamageRepairError> {
        let record = match self.client.metadata(ledger).await {
            Ok(record) => record,
            Err(LedgerError::NoSuchLedger(_)) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let (quorum, ensemble) = (quorum_of(ledger, &record)?, record.ensemble_of(entry));
        // Others hold it now.
        if !quorum.write_set(entry).any(|slot| ensemble[slot] == self.me) {
            return Ok(());
        }
        let copying = Copying::new(&self.client, &self.metrics, &self.limiter, ledger, quorum, &record);
        copying.copy(std::iter::once(entry), ensemble, &[], &self.me).await?;
        self.metrics.entries_mended.add(1);
        tracing::info!(%ledger, %entry, "a damaged entry has a good copy again");
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
enum DamageRepairError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error(transparent)]
    Copy(#[from] CopyError),
}
