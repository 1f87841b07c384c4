//! Deletions that the watch has told of and the collector has not taken yet. Bounded by the ledgers of this bookie.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use magnetar_common::metadata::WatchEvent;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::paths::parse_ledger_path;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct Deletions {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    deleted: BTreeSet<LedgerId>,
    missed: bool,
}

impl Deletions {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics while holding what was heard")
    }

    /// Notes that events up to now may be missing: only a sweep finds what they would have told.
    pub(super) fn missed_some(&self) {
        self.lock().missed = true;
        self.changed.notify_one();
    }

    pub(super) fn take(&self, event: WatchEvent, is_ours: impl Fn(LedgerId) -> bool) {
        match event {
            WatchEvent::Deleted { key } => {
                if let Some(ledger) = parse_ledger_path(&key).filter(|ledger| is_ours(*ledger)) {
                    self.lock().deleted.insert(ledger);
                    self.changed.notify_one();
                }
            }
            WatchEvent::Resync => self.missed_some(),
            WatchEvent::Changed { .. } => {}
        }
    }

    /// Waits until there is something to [`drain`](Self::drain). Cancel-safe.
    pub(super) async fn something(&self) {
        self.changed.notified().await;
    }

    /// The deleted ledgers, and whether there may be more.
    pub(super) fn drain(&self) -> (BTreeSet<LedgerId>, bool) {
        let state = std::mem::take(&mut *self.lock());
        (state.deleted, state.missed)
    }
}
