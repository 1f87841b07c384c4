//! Tests that slow bookies do not make a closing cursor lose acknowledgements.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_log::cursor::{Cursor, CursorStore};
use magnetar_broker_log::managed_ledger::test_cluster::{Cluster, NAME, append};
use magnetar_broker_log::managed_ledger::{MlConfig, MlEnv};
use magnetar_common::clock::{Clock, ManualClock};

use crate::closing::STORAGE_CLOSE_TIMEOUT;
use crate::event::Events;
use crate::subscription::Durability;

/// Closes a cursor while no bookie responds. The bookies' connections share this thread, and it does not yield.
fn close_without_bookies(durability: Durability, cursor: &Cursor, clock: &ManualClock) {
    // The topic began to close when the clock started, so the cursors of a test share this time.
    let mut closing = pin!(tokio::task::unconstrained(durability.close(cursor, Duration::ZERO)));
    while clock.now() < STORAGE_CLOSE_TIMEOUT {
        if let Some(closed) = closing.as_mut().now_or_never() {
            return closed.unwrap();
        }
        clock.advance(Duration::from_millis(100));
    }
    panic!("the cursor still waits for the bookies when its topic gives up");
}

async fn check_close(
    cluster: &Cluster,
    clock: &Arc<ManualClock>,
    has_ledger: bool,
    is_writing: bool,
    has_partial_batch: bool,
) {
    let name = format!("ledger-{has_ledger}-writing-{is_writing}-batch-{has_partial_batch}");
    let env = MlEnv { clock: clock.clone(), ..cluster.env.clone() };
    let config = MlConfig::default();
    let mut log = cluster.open(config.clone()).await;
    let positions = append(&mut log, 0..4).await;
    let mut cursor = Cursor::new(log.ledgers().earliest());
    let store = CursorStore::create(&env, &config, NAME, &name, cursor.snapshot(), Default::default()).await;
    let mut durability = Durability::new(store.unwrap(), cursor.mark_delete());
    let (events, _receiver) = Events::new();
    if has_ledger {
        durability.changed_now(clock.now());
        durability.write_if_due(&cursor, &name.as_str().into(), &events, clock.now());
        assert!(durability.finish_write().await.unwrap());
    }

    cursor.ack(positions[0], log.ledgers());
    if is_writing {
        durability.changed_now(clock.now());
        durability.write_if_due(&cursor, &name.as_str().into(), &events, clock.now());
    }
    cursor.ack(positions[2], log.ledgers());
    if has_partial_batch {
        cursor.ack_batch(positions[3], &[0b10], 2, log.ledgers());
    }
    close_without_bookies(durability, &cursor, clock);

    let recovered = CursorStore::recover(&env, &config, NAME, &name, None, log.ledgers()).await;
    assert_eq!(recovered.unwrap().1, cursor, "{name}");
    let of_topic = log.ledgers().iter().map(|(id, _)| id).collect();
    assert_eq!(cluster.ledgers().await, of_topic, "{name} must leave no cursor ledger");
    log.close().await.unwrap();
}

#[tokio::test]
async fn closing_cursors_keep_their_acknowledgements_although_no_bookie_responds() {
    let cluster = Cluster::start().await;
    let clock = ManualClock::new();
    for has_ledger in [false, true] {
        for is_writing in [false, true] {
            for has_partial_batch in [false, true] {
                check_close(&cluster, &clock, has_ledger, is_writing, has_partial_batch).await;
            }
        }
    }
    cluster.stop().await;
}
