//! Tests that only the owner of a managed ledger can create its cursors.

use std::sync::Arc;

use futures::FutureExt;
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::MetadataError;

use super::checked_put::RETRY_DELAY;
use super::ownership::PENDING_WRITE_TIMEOUT;
use super::test_cluster::{Cluster, NAME};
use super::{ManagedLedger, MlConfig, MlEnv};
use crate::cursor::{Cursor, CursorError, CursorStore};

async fn create_cursor(cluster: &Cluster, log: &mut ManagedLedger) -> Result<(), CursorError> {
    let snapshot = Cursor::new(log.ledgers().earliest()).snapshot();
    let config = MlConfig::default();
    CursorStore::create_as_owner(&cluster.env, &config, log, "s", snapshot, Default::default()).await?;
    Ok(())
}

async fn assert_fenced(cluster: &Cluster, log: &mut ManagedLedger) {
    let outcome = create_cursor(cluster, log).await;
    assert!(matches!(outcome, Err(CursorError::Fenced(_))), "{outcome:?}");
    assert!(CursorStore::list(&cluster.env, NAME).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_former_owner_adds_no_cursor_to_a_moved_deleted_or_recreated_topic() {
    let cluster = Cluster::start().await;
    let mut former = cluster.open(MlConfig::default()).await;
    former.check_owner().await.unwrap();
    let next = cluster.open(MlConfig::default()).await;
    assert_fenced(&cluster, &mut former).await;

    next.delete().await.unwrap();
    assert_fenced(&cluster, &mut former).await;

    let mut recreated = cluster.open(MlConfig::default()).await;
    assert_fenced(&cluster, &mut former).await;
    create_cursor(&cluster, &mut recreated).await.unwrap();
    let again = create_cursor(&cluster, &mut recreated).await;
    assert!(matches!(again, Err(CursorError::Exists(_))), "{again:?}");
    cluster.stop().await;
}

/// Opens a log whose latest write of its record got no response and waits for its retry.
async fn with_unanswered_write(cluster: &Cluster, is_applied: bool) -> (ManagedLedger, Arc<ManualClock>) {
    let clock = ManualClock::new();
    let env = MlEnv { clock: clock.clone(), ..cluster.env_failing_after(1, is_applied) };
    let found = ManagedLedger::look(&cluster.env, NAME, false).await.unwrap();
    let mut log = ManagedLedger::open_found(env, NAME, MlConfig::default(), found).await.unwrap();
    let mut write = Box::pin(log.set_property("a", "b"));
    while clock.sleepers() == 0 {
        assert!(write.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
    }
    drop(write);
    (log, clock)
}

#[tokio::test]
async fn an_owner_that_creates_a_cursor_is_not_fenced_by_its_own_unanswered_write() {
    let cluster = Cluster::start().await;
    let (mut log, clock) = with_unanswered_write(&cluster, true).await;
    clock.advance(RETRY_DELAY);
    create_cursor(&cluster, &mut log).await.unwrap();
    assert_eq!(CursorStore::list(&cluster.env, NAME).await.unwrap().len(), 1);
    cluster.stop().await;
}

#[tokio::test]
async fn the_creation_of_a_cursor_does_not_wait_for_the_end_of_a_metadata_outage() {
    let cluster = Cluster::start().await;
    let (mut log, clock) = with_unanswered_write(&cluster, false).await;
    let mut creation = Box::pin(create_cursor(&cluster, &mut log));
    assert!(creation.as_mut().now_or_never().is_none());
    clock.advance(PENDING_WRITE_TIMEOUT);
    let outcome = creation.await;
    assert!(matches!(outcome, Err(CursorError::Metadata(MetadataError::Unavailable(_)))), "{outcome:?}");
    cluster.stop().await;
}
