//! A bookie's part of the work that all bookies do alike, so that what they ask of the metadata store together does not grow with
//! their number. Only a matter of order and pace: some bookies run no worker, and views of the cluster differ.

use std::time::Duration;

use magnetar_common::bookies::Bookies;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;

/// Up to so many bookies may all follow every change of the marks.
const FEW: u32 = 8;
/// More of them list the marks in turns, this far apart.
const LOOK_TURN: Duration = Duration::from_millis(100);
/// All bookies together read 100,000 records a second.
const RECORD_TURN: Duration = Duration::from_micros(10);
/// Marks that cannot be repaired delay a look no longer.
const STUCK_REST_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
pub(super) struct Share {
    rank: u32,
    /// With this one, registered or not.
    bookies: u32,
}

impl Share {
    pub(super) fn of(me: &BookieId, registered: &Bookies) -> Self {
        let all = || registered.writable().chain(registered.read_only()).map(|(id, _)| id);
        Share {
            rank: all().filter(|id| *id < me).count() as u32,
            bookies: all().filter(|id| *id != me).count() as u32 + 1,
        }
    }

    pub(super) fn is_one_of_many(self) -> bool {
        self.bookies > FEW
    }

    pub(super) fn has(self, ledger: LedgerId) -> bool {
        ledger.0 % u64::from(self.bookies) == u64::from(self.rank)
    }

    /// In which this bookie may read so many records.
    pub(super) fn time_for(self, records: usize) -> Duration {
        RECORD_TURN * self.bookies * u32::try_from(records).unwrap_or(u32::MAX)
    }

    /// From one look through the marks to the next; longer after `stuck` marks were listed in vain.
    pub(super) fn look_interval(self, stuck: usize) -> Duration {
        (LOOK_TURN * self.bookies).max(self.time_for(stuck).min(STUCK_REST_MAX))
    }
}
