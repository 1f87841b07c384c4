//! Presents the storage engines of a bookie as one. A bookie has an engine for each journal directory, with its own
//! lock, caches and threads, and each ledger belongs to one of them.
//!
//! The bookie is read-only while any shard is, and has failed once any shard has.

pub(crate) mod claim;
mod generation;
pub(crate) mod layout;
mod reports;

use std::sync::Arc;

use futures::future::{BoxFuture, select_all};
use magnetar_common::local_damage::{DamagedLedger, LocalDamage};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::watch;

use crate::engine::damage::EngineDamage;
use crate::engine::{Engine, Mode, ReadOnlyReason};
use crate::error::FatalError;
use crate::metrics::Metrics;
use crate::server::Durable;

pub(crate) type Shard = Arc<Engine<Durable>>;

/// The engines of a bookie, of which there is at least one. Clones share them.
#[derive(Clone)]
pub(crate) struct Shards(Arc<[Shard]>);

impl Shards {
    pub(crate) fn new(engines: Vec<Shard>) -> Self {
        assert!(!engines.is_empty(), "a bookie has at least one journal");
        Shards(engines.into())
    }

    pub(crate) fn all(&self) -> &[Shard] {
        &self.0
    }

    pub(crate) fn number_of(&self, ledger: LedgerId) -> usize {
        if self.0.len() == 1 { 0 } else { layout::shard_of(ledger, self.0.len()) }
    }

    pub(crate) fn of(&self, ledger: LedgerId) -> &Shard {
        &self.0[self.number_of(ledger)]
    }

    /// Returns the metrics, which all shards share.
    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        self.0[0].metrics()
    }

    pub(crate) fn mode(&self) -> Mode {
        self.0.iter().map(|shard| *shard.mode().borrow()).fold(Mode::default(), Mode::and)
    }

    /// Returns a watch that follows [`mode`](Self::mode). Must be called in a tokio runtime.
    pub(crate) fn watch_mode(&self) -> watch::Receiver<Mode> {
        if let [only] = self.all() {
            return only.mode();
        }
        let mut modes = Vec::from_iter(self.0.iter().map(|shard| shard.mode()));
        let (sender, receiver) = watch::channel(self.mode());
        let shards = self.clone();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = sender.closed() => return,
                    _ = select_all(modes.iter_mut().map(|mode| Box::pin(mode.changed()))) => {}
                }
                let mode = shards.mode();
                sender.send_if_modified(|known| std::mem::replace(known, mode) != mode);
            }
        });
        receiver
    }

    pub(crate) fn set_read_only(&self, reason: ReadOnlyReason, holds: bool) {
        for shard in self.all() {
            shard.set_read_only(reason, holds);
        }
    }

    pub(crate) fn failure(&self) -> Option<FatalError> {
        self.0.iter().find_map(|shard| shard.failure().borrow().clone())
    }

    /// Waits until a shard has failed. Cancel-safe.
    pub(crate) async fn failed(&self) -> FatalError {
        let failed = |shard: &Shard| {
            let mut failure = shard.failure();
            Box::pin(async move { failure.wait_for(Option::is_some).await.ok()?.clone() })
        };
        select_all(self.0.iter().map(failed)).await.0.unwrap_or(FatalError::Stopped)
    }

    /// Flushes every shard. Returns false if entries are left because the disks are full. Blocks on disk I/O.
    pub(crate) fn flush_now(&self) -> Result<bool, FatalError> {
        let mut is_complete = true;
        for shard in self.all() {
            is_complete &= shard.flush_now().inspect_err(|error| shard.fail(error.clone()))?;
        }
        Ok(is_complete)
    }

    /// Stops every shard without a flush; see [`Engine::abandon`].
    pub(crate) fn abandon(&self) {
        for shard in self.all() {
            shard.abandon();
        }
    }
}

/// The view of a bookie that re-replication gets.
pub(crate) struct ShardDamage {
    shards: Shards,
    damage: Vec<EngineDamage<Durable>>,
}

impl ShardDamage {
    pub(crate) fn new(shards: Shards) -> Self {
        ShardDamage { damage: shards.all().iter().cloned().map(EngineDamage).collect(), shards }
    }
}

impl LocalDamage for ShardDamage {
    fn damaged_ledgers(&self) -> Vec<DamagedLedger> {
        let mut all = Vec::from_iter(self.damage.iter().flat_map(LocalDamage::damaged_ledgers));
        all.sort_unstable_by_key(|damaged| damaged.ledger);
        all
    }

    fn more_damage(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            select_all(self.damage.iter().map(LocalDamage::more_damage)).await;
        })
    }

    fn intact_entries(&self, ledger: LedgerId) -> Vec<EntryId> {
        self.damage[self.shards.number_of(ledger)].intact_entries(ledger)
    }

    fn forget_damage(&self, repaired: Vec<DamagedLedger>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for (number, damage) in self.damage.iter().enumerate() {
                let mut own = repaired.clone();
                own.retain(|damaged| self.shards.number_of(damaged.ledger) == number);
                damage.forget_damage(own).await;
            }
        })
    }
}
