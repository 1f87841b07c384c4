//! Simulates a linearizable metadata store with compare-and-set. The store can stall. Lost responses are
//! simulated by the network.

use super::messages::{StoreOp, StoreReply, Versioned};
use super::queue::Time;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::collections::BTreeMap;

/// The simulated metadata store.
#[derive(Default)]
pub(super) struct Store {
    records: BTreeMap<LedgerId, Versioned>,
    /// The time until which the store does not respond.
    pub(super) stalled_until: Time,
}

impl Store {
    pub(super) fn create(&mut self, ledger: LedgerId, record: LedgerMetadata) -> Versioned {
        let created = Versioned { record, version: 0 };
        self.records.insert(ledger, created.clone());
        created
    }

    pub(super) fn get(&self, ledger: LedgerId) -> &Versioned {
        &self.records[&ledger]
    }

    /// Applies an operation. Returns the response, and the ledger whose metadata changed, if any.
    pub(super) fn apply(&mut self, op: StoreOp) -> (StoreReply, Option<LedgerId>) {
        match op {
            StoreOp::Get(ledger) => (StoreReply::Record(Box::new(self.get(ledger).clone())), None),
            StoreOp::Put(ledger, record, expected) => {
                let now = self.records.get_mut(&ledger).expect("ledgers are never deleted here");
                if expected.is_some_and(|expected| expected != now.version) {
                    return (StoreReply::Conflict, None);
                }
                // The metadata is encoded and decoded, as it would be with a real store.
                let record = LedgerMetadata::decode(&record.encode()).expect("what is written can be read");
                *now = Versioned { record, version: now.version + 1 };
                (StoreReply::Written(now.version), Some(ledger))
            }
        }
    }
}
