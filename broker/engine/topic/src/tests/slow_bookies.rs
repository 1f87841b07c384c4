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

/// Closes a cursor while no bookie responds, and returns whether that has confirmed its state. The bookies' connections
/// share this thread, and it does not yield.
fn close_without_bookies(durability: Durability, cursor: &Cursor, clock: &ManualClock) -> bool {
    // The topic began to close when the clock started, so the cursors of a test share this time.
    let mut closing = pin!(tokio::task::unconstrained(durability.close(cursor, Duration::ZERO)));
    while clock.now() < STORAGE_CLOSE_TIMEOUT {
        if let Some(closed) = closing.as_mut().now_or_never() {
            return closed.is_ok();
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
    is_large: bool,
) {
    let name = format!("ledger-{has_ledger}-writing-{is_writing}-batch-{has_partial_batch}-large-{is_large}");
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
    if is_large {
        cursor.set_attachment(vec![7; 200 << 10].into());
    }
    if is_writing {
        durability.changed_now(clock.now());
        durability.write_if_due(&cursor, &name.as_str().into(), &events, clock.now());
    }
    cursor.ack(positions[2], log.ledgers());
    if has_partial_batch {
        cursor.ack_batch(positions[3], &[0b10], 2, log.ledgers());
    }
    assert_eq!(close_without_bookies(durability, &cursor, clock), !is_large, "{name}");

    // The second owner takes the cursor over before the first one has written anything.
    let recover = || CursorStore::recover(&env, &config, NAME, &name, None, log.ledgers());
    assert_eq!(recover().await.unwrap().1, cursor, "{name}");
    let (mut store, recovered, _) = recover().await.unwrap();
    assert_eq!(recovered, cursor, "{name}");
    if is_large {
        cursor.ack(positions[1], log.ledgers());
        store.persist(cursor.snapshot()).await.unwrap();
        let (mut store, recovered, _) = recover().await.unwrap();
        assert_eq!(recovered, cursor, "{name} must prefer a later state to its final record");
        store.delete().await.unwrap();
    }
    let of_topic = log.ledgers().iter().map(|(id, _)| id).collect();
    assert_eq!(cluster.ledgers().await, of_topic, "{name} must leave no cursor ledger");
    log.close().await.unwrap();
}

#[tokio::test]
async fn closing_cursors_keep_their_acknowledgements_although_no_bookie_responds() {
    let cluster = Cluster::start().await;
    let small_clock = ManualClock::new();
    for has_ledger in [false, true] {
        for is_writing in [false, true] {
            for has_partial_batch in [false, true] {
                check_close(&cluster, &small_clock, has_ledger, is_writing, has_partial_batch, false).await;
                // Each large cursor has a timeout of its own.
                check_close(&cluster, &ManualClock::new(), has_ledger, is_writing, has_partial_batch, true)
                    .await;
            }
        }
    }
    cluster.stop().await;
}
