//! Tests that the offline tools understand entries with shared tails.

use super::*;
use crate::engine::Add;
use crate::offline::{Repair, repair};
use crate::testing::{FANOUT_BYTES, fanned_out, offsets_of_fanout};

const QUEUES: std::ops::Range<u64> = 11..21;

/// Adds two messages for every queue to the test store: one in its newest entry log, and one in its journal.
fn store_with_fanout() -> MemoryStorage {
    let storage = store();
    let running = open(&storage).unwrap();
    running.engine.share_tails();
    for entry in 0..2 {
        assert!(running.engine.flush_now().unwrap());
        running.batch(|turn| {
            for ledger in QUEUES {
                turn.add(Add { body: fanned_out(ledger, entry, entry), ..add(ledger, entry) }).unwrap();
            }
        });
    }
    running.engine.abandon();
    storage.crash(Unsynced::Kept)
}

#[test]
fn an_intact_store_with_shared_tails_is_clean() {
    let (findings, verified) = verified(&store_with_fanout());
    assert!(verified.clean(), "{findings:?}");
}

#[test]
fn a_damaged_tail_names_every_entry_that_has_it() {
    let storage = store_with_fanout();
    let log = logs(&storage).pop().unwrap();
    let mut bytes = storage.read(&log).unwrap();
    let at = *offsets_of_fanout(&bytes, 0).last().unwrap();
    bytes[at] ^= 1;
    storage.overwrite(&log, &bytes).unwrap();
    let (findings, _) = verified(&storage);
    let named = Vec::from_iter(findings.iter().filter_map(|finding| finding.ledger));
    assert_eq!(named, Vec::from_iter(QUEUES.skip(1)), "{findings:?}");
}

#[test]
fn a_repaired_log_keeps_its_tails_shared() {
    let storage = store_with_fanout();
    let log = logs(&storage).pop().unwrap();
    let mut bytes = storage.read(&log).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    storage.overwrite(&log, &bytes).unwrap();
    let shared: Arc<dyn Storage> = Arc::new(storage.clone());
    let repaired = repair(&shared, &dirs(), Repair { write: true, accept_loss: false }, &mut |_| {}).unwrap();
    assert_eq!((repaired.files, repaired.unsaved), (1, 0));
    assert!(storage.read(&log).unwrap().len() < 3 * FANOUT_BYTES);
    let running = open(&storage.crash(Unsynced::Lost)).unwrap();
    for ledger in QUEUES {
        assert!(running.read(ledger, 0) == Some(fanned_out(ledger, 0, 0)), "{ledger}");
    }
}
