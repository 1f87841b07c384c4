//! Moves a ledger to the bookies of another pool. The caller knows in which pool the ledger belongs.
//!
//! The ledger's metadata first gets the new pool, so that a repair also copies there. The replicas then move one at a
//! time. Each step keeps all replicas, and an interrupted move resumes from the metadata.

use super::LEASE_TTL;
use super::mover::{Move, MoveError, Mover};
use crate::client::Client;
use crate::error::LedgerError;
use crate::metadata;
use crate::placement::{self, Constraints, Isolation, PlacementError};
use crate::replication::drain;
use crate::replication::queue::Queue;
use crate::replication::session::Session;
use crate::reused_ids;
use magnetar_common::bookies::Bookies;
use magnetar_common::metadata::MetadataError;
use magnetar_common::pools::PoolName;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};

/// The reason why a ledger has not arrived in its pool. The ledger keeps all its replicas.
#[derive(Debug, thiserror::Error)]
pub enum PoolMoveError {
    /// The ledger is being repaired or was changed, or re-replication is paused. A later attempt needs no operator.
    #[error("the move was postponed")]
    Postponed,
    /// The pool has too few bookies or racks for the ledger.
    #[error(transparent)]
    Placement(#[from] PlacementError),
    /// The metadata store is unavailable, so no other ledger can move either.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The ledger could not be closed or copied.
    #[error("{0}")]
    Failed(String),
}

impl From<LedgerError> for PoolMoveError {
    fn from(error: LedgerError) -> Self {
        match error {
            LedgerError::NoSuchLedger(_) => PoolMoveError::Postponed,
            LedgerError::Metadata(error) => PoolMoveError::Metadata(error),
            error => PoolMoveError::Failed(error.to_string()),
        }
    }
}

/// Returns whether a ledger's metadata names `pool`, and no running bookie of another pool stores the ledger.
pub fn is_in_pool(bookies: &Bookies, record: &LedgerMetadata, pool: &PoolName) -> bool {
    Isolation::pool_of(&record.custom) == *pool && first_outside(bookies, record, pool).is_none()
}

/// Returns the segment and the slot of the first replica that is on a bookie of another pool.
fn first_outside(bookies: &Bookies, record: &LedgerMetadata, pool: &PoolName) -> Option<(EntryId, usize)> {
    record.segments.iter().find_map(|(segment, ensemble)| {
        Some((*segment, ensemble.iter().position(|bookie| bookies.is_outside(bookie, pool))?))
    })
}

/// Moves ledgers between pools, one after another.
pub struct PoolMover {
    client: Client,
    mover: Mover,
    session: Session,
}

impl PoolMover {
    /// Creates a mover that copies at most `bytes_per_second`, or without a limit if that is 0.
    pub fn new(client: &Client, bytes_per_second: u64) -> Self {
        PoolMover {
            client: client.clone(),
            mover: Mover::new(client, bytes_per_second),
            session: Session::new(client.metadata_store().clone(), client.env().clock.clone(), LEASE_TTL),
        }
    }

    /// Moves a ledger to the pool of `wanted`. A ledger that changes its pool also gets the groups of `wanted`.
    ///
    /// An open ledger is fenced and recovered first, as in a drain. A ledger is neither fenced nor given a new pool unless
    /// that pool has a whole ensemble for it. Idempotent and cancel-safe.
    #[magnetar_common::boxed]
    pub async fn run(&mut self, ledger: LedgerId, wanted: &Isolation) -> Result<(), PoolMoveError> {
        let store = self.client.metadata_store().clone();
        if self.client.is_in_restore_mode() || Queue::new(store.clone()).is_disabled().await? {
            return Err(PoolMoveError::Postponed);
        }
        let draining = Vec::from_iter(drain::draining(&store).await?);
        let mut current = metadata::read(&store, ledger).await?;
        let assigned = with_pool(&current.metadata, wanted);
        let constraints = Constraints::from_metadata(assigned.as_ref().unwrap_or(&current.metadata));
        placement::ensemble(&self.client, &constraints, current.metadata.ensemble_size as usize, &draining)?;
        if !matches!(current.metadata.state, LedgerState::Closed { .. }) {
            self.client.recover(ledger, &current.metadata.password).await?;
            current = metadata::read(&store, ledger).await?;
        }
        let assign = |record: &LedgerMetadata| Ok(with_pool(record, wanted));
        let record = metadata::update(&store, ledger, current, assign).await?.metadata;
        // The ledger's topic may have reopened it meanwhile.
        if !matches!(record.state, LedgerState::Closed { .. }) {
            return Err(PoolMoveError::Postponed);
        }
        self.move_replicas(ledger, record, draining).await
    }

    /// Releases the mover's lease.
    pub async fn end(mut self) {
        self.session.end().await;
    }

    async fn move_replicas(
        &mut self,
        ledger: LedgerId,
        mut record: LedgerMetadata,
        mut ineligible: Vec<BookieId>,
    ) -> Result<(), PoolMoveError> {
        let constraints = Constraints::from_metadata(&record);
        let bookies = self.client.directory().now();
        // Each turn brings one replica into the pool or rules out one bookie, so the loop ends.
        while let Some((segment, slot)) = first_outside(&bookies, &record, constraints.pool()) {
            let ensemble = &record.segments[&segment];
            let to = placement::replacement(&self.client, &constraints, ensemble, slot, &ineligible)?;
            if bookies.is_outside(&to, constraints.pool())
                || !reused_ids::can_receive_replicas(&self.client, ledger, &record, &to).await
            {
                ineligible.push(to);
                continue;
            }
            let planned =
                Move { ledger, record: &record, segment: Some(segment), from: &ensemble[slot], to: &to };
            let lease = self.session.lease().await;
            match self.mover.run(&planned, lease).await {
                Ok(()) => {}
                Err(MoveError::Changed) => return Err(PoolMoveError::Postponed),
                Err(MoveError::Metadata(error)) => return Err(error.into()),
                Err(error) => return Err(PoolMoveError::Failed(error.to_string())),
            }
            record = planned.result();
        }
        Ok(())
    }
}

/// Returns the metadata with the pool and the groups of `wanted`, or `None` if it has that pool already.
fn with_pool(record: &LedgerMetadata, wanted: &Isolation) -> Option<LedgerMetadata> {
    if wanted.has_pool_of(&record.custom) {
        return None;
    }
    let mut record = record.clone();
    wanted.write_to(&mut record.custom);
    Some(record)
}
