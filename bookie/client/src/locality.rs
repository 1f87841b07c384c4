//! Knows the client's own rack, so that reads stay within it, and counts the bytes that do not.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;

use crate::client::Client;
use crate::placement::{self, Location};

/// Minimum time for which a read waits for the client's own rack before it also asks another. Hedging at the usual
/// percentile would send one read in twenty across racks although nothing is wrong.
pub(crate) const OWN_RACK_WAIT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Locality {
    rack: OnceLock<Location>,
    read: Counters,
    written: Counters,
}

#[derive(Default)]
struct Counters {
    in_own_rack: AtomicU64,
    in_other_racks: AtomicU64,
}

impl Counters {
    fn load(&self) -> BytesByRack {
        BytesByRack {
            in_own_rack: self.in_own_rack.load(Ordering::Relaxed),
            in_other_racks: self.in_other_racks.load(Ordering::Relaxed),
        }
    }
}

/// The bytes of the entries that a client has exchanged with bookies.
#[derive(Clone, Copy, Debug)]
pub struct BytesByRack {
    pub in_own_rack: u64,
    pub in_other_racks: u64,
}

impl Client {
    /// Makes this client and its clones read from the bookies of a rack first. Only the first call has an effect.
    pub fn set_rack(&self, rack: &str) {
        self.locality().rack.get_or_init(|| Location::parse(rack));
    }

    /// Returns `None` for a client without a rack.
    pub fn bytes_read(&self) -> Option<BytesByRack> {
        self.locality().rack.get().map(|_| self.locality().read.load())
    }

    /// Returns the bytes of all replicas of confirmed entries, or `None` for a client without a rack.
    pub fn bytes_written(&self) -> Option<BytesByRack> {
        self.locality().rack.get().map(|_| self.locality().written.load())
    }

    /// Returns how many bookies of a ledger's current ensemble are in the client's rack.
    pub(crate) fn near_bookies(&self, record: &LedgerMetadata) -> u8 {
        record.last_segment().1.iter().filter(|bookie| self.is_in_own_rack(bookie)).count() as u8
    }

    pub(crate) fn count_written(&self, record: &LedgerMetadata, near_bookies: u8, bytes: u64) {
        let Locality { rack, written, .. } = self.locality();
        if rack.get().is_some() {
            let all = bytes * u64::from(record.write_quorum);
            let near = all * u64::from(near_bookies) / u64::from(record.ensemble_size);
            written.in_own_rack.fetch_add(near, Ordering::Relaxed);
            written.in_other_racks.fetch_add(all - near, Ordering::Relaxed);
        }
    }

    pub(crate) fn is_in_own_rack(&self, bookie: &BookieId) -> bool {
        self.locality().rack.get().is_some_and(|own| *own == placement::location(self, bookie, None))
    }

    pub(crate) fn count_read(&self, bookie: &BookieId, bytes: usize) {
        let read = &self.locality().read;
        let counter = if self.is_in_own_rack(bookie) { &read.in_own_rack } else { &read.in_other_racks };
        counter.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}
