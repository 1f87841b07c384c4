//! Moves replicas of closed ledgers to other racks, after the ledgers were written or repaired while a rack was away.
//!
//! The auditor does this by itself, and a rebalance does it first.

use super::LEASE_TTL;
use super::mover::{Move, MoveError, Mover};
use crate::client::Client;
use crate::placement::Spread;
use crate::replication::queue::Queue;
use crate::replication::session::Session;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::time::Duration;

/// Time for which the set of bookies must be unchanged before ledgers move. The bookies of a returning rack do not
/// start at the same moment, and the first of them must not get every ledger.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Initial interval between passes. It doubles up to the audit interval, and covers the ledgers that were still open
/// or under repair in the previous pass.
const INTERVAL_MIN: Duration = Duration::from_secs(15);

/// The outcome of one pass over all ledgers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Misplaced {
    /// Number of misplaced ledgers.
    pub found: u64,
    /// Number of those that now span enough racks.
    pub moved: u64,
}

/// Moves misplaced ledgers whenever the bookies have changed, and at least once in `interval_max`. Never returns.
pub(in crate::replication) async fn keep_placed(
    client: &Client,
    bytes_per_second: u64,
    interval_max: Duration,
) {
    let clock = &client.env().clock;
    let queue = Queue::new(client.metadata_store().clone());
    let mut interval = SETTLE_TIME;
    let mut bookies = client.directory().now();
    loop {
        tokio::select! {
            () = client.directory().changed_from(&bookies) => {
                bookies = client.directory().now();
                interval = SETTLE_TIME;
                continue;
            }
            () = clock.sleep(interval) => {}
        }
        interval = (2 * interval).min(interval_max).max(INTERVAL_MIN);
        if !Spread::of(client).has_racks() {
            continue;
        }
        let mut mover = Mover::new(client, bytes_per_second);
        let mut session = Session::new(client.metadata_store().clone(), clock.clone(), LEASE_TTL);
        let pass = tokio::select! {
            biased;
            () = until_paused(client, &queue) => {
                interval = INTERVAL_MIN;
                Ok(Misplaced::default())
            }
            pass = move_all(client, &mut mover, &mut session, false) => pass,
        };
        session.end().await;
        match pass {
            Ok(Misplaced { found: 0, .. }) => {}
            Ok(Misplaced { found, moved }) => {
                tracing::info!(found, moved, "moved replicas of ledgers that spanned too few racks");
            }
            Err(error) => tracing::warn!(%error, "could not move the misplaced ledgers; retrying later"),
        }
    }
}

async fn until_paused(client: &Client, queue: &Queue) {
    while !queue.is_disabled().await.unwrap_or(false) {
        client.env().clock.sleep(SETTLE_TIME).await;
    }
}

/// Scans all ledgers, and moves replicas of those that are misplaced. Cancel-safe.
pub(super) async fn move_all(
    client: &Client,
    mover: &mut Mover,
    session: &mut Session,
    is_dry_run: bool,
) -> Result<Misplaced, MetadataError> {
    let mut misplaced = Misplaced::default();
    let mut scan = LedgerScan::new(client.metadata_store().clone(), client.env().clock.clone());
    while let Some(page) = scan.next().await? {
        let spread = Spread::of(client);
        for (ledger, record) in page {
            if spread.better_place(&record).is_none() {
                continue;
            }
            misplaced.found += 1;
            if is_dry_run {
                continue;
            }
            match move_one(client, mover, session, ledger, record).await {
                Ok(()) => misplaced.moved += 1,
                Err(MoveError::Changed) => {}
                Err(MoveError::Metadata(error)) => return Err(error),
                Err(error) => {
                    tracing::warn!(%ledger, %error, "could not move a misplaced ledger; it keeps its replicas")
                }
            }
        }
    }
    Ok(misplaced)
}

async fn move_one(
    client: &Client,
    mover: &mut Mover,
    session: &mut Session,
    ledger: LedgerId,
    mut record: LedgerMetadata,
) -> Result<(), MoveError> {
    let spread = Spread::of(client);
    // Each move spreads one segment further, so the loop ends.
    while let Some(better) = spread.better_place(&record) {
        let to = &better.targets[client.env().random.below(better.targets.len() as u64) as usize];
        let planned = Move { ledger, record: &record, segment: Some(better.segment), from: &better.from, to };
        mover.run(&planned, session.lease().await).await?;
        record = planned.result();
    }
    Ok(())
}
