//! Buffers the ledger deletions that the watch has reported until the collector processes them. The buffer is
//! bounded by the number of ledgers on this bookie.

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
        self.state.lock().expect("the deletion buffer lock is not poisoned")
    }

    /// Records that deletions may have been missed, so that the collector runs a sweep to find them.
    pub(super) fn request_sweep(&self) {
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
            WatchEvent::Resync => self.request_sweep(),
            WatchEvent::Changed { .. } => {}
        }
    }

    /// Waits until [`drain`](Self::drain) has something to return. Cancel-safe.
    pub(super) async fn wait_for_change(&self) {
        self.changed.notified().await;
    }

    /// Takes the buffered deletions. Also returns whether a sweep is needed because deletions may have been
    /// missed.
    pub(super) fn drain(&self) -> (BTreeSet<LedgerId>, bool) {
        let state = std::mem::take(&mut *self.lock());
        (state.deleted, state.missed)
    }
}
