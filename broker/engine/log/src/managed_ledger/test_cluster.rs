//! Starts three bookies and a ledger client for the tests of managed ledgers and cursors.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::Environment;
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_bookkeeper::paths::parse_ledger_path;
use magnetar_test_bookies::Bookies;

use super::changes::LogChanges;
use super::test_store::FailingStore;
use super::{ManagedLedger, MlConfig, MlEnv, MlError, MlEvent};
use crate::failing_jobs::FailingJobs;

pub struct Cluster {
    pub env: MlEnv,
    bookies: Bookies,
}

impl Cluster {
    pub async fn start() -> Self {
        Self::of(Bookies::start(3).await).await
    }

    pub async fn of(bookies: Bookies) -> Self {
        let metadata = bookies.metadata.clone();
        let environment = Environment::system();
        let clock = environment.clock.clone();
        let random = environment.random.clone();
        let ledgers =
            Client::new(metadata.clone(), environment, ClientConfig::default()).await.expect("a client");
        let failing_jobs = FailingJobs::new(Arc::clone(&clock));
        Self { env: MlEnv { ledgers, metadata, clock, random, failing_jobs }, bookies }
    }

    pub async fn open(&self, config: MlConfig) -> ManagedLedger {
        ManagedLedger::open(self.env.clone(), NAME, config).await.expect("opened")
    }

    /// Returns an environment whose metadata store becomes unavailable after `left` more transactions.
    /// `applies` decides whether the failing transactions are still applied.
    pub fn env_failing_after(&self, left: usize, applies: bool) -> MlEnv {
        let store = FailingStore { store: self.env.metadata.clone(), left: left.into(), applies };
        MlEnv { metadata: Arc::new(store), ..self.env.clone() }
    }

    /// Returns the ids of all ledgers in the metadata store.
    pub async fn ledgers(&self) -> BTreeSet<LedgerId> {
        let keys = self.env.metadata.scan("/ledgers/", None, usize::MAX).await.expect("scanned");
        keys.iter().filter_map(|(key, _)| parse_ledger_path(key)).collect()
    }

    pub async fn ledger_exists(&self, id: LedgerId) -> bool {
        self.env.ledgers.metadata(id).await.is_ok()
    }

    pub async fn stop_bookie(&mut self, number: usize) {
        self.bookies.stop(number).await;
    }

    pub async fn stop(self) {
        self.bookies.stop_all().await;
    }
}

pub const NAME: &str = "public/default/persistent/topic";

/// Returns a configuration that rolls over after ten entries.
pub fn small_ledgers() -> MlConfig {
    MlConfig { max_entries_per_ledger: 10, ..MlConfig::default() }
}

pub fn payload(number: usize) -> Bytes {
    Bytes::from(format!("entry {number}"))
}

/// Waits until this position is confirmed.
pub async fn confirmed(ml: &mut ManagedLedger, position: Position) {
    while ml.last_confirmed().is_none_or(|last| last < position) {
        if let MlEvent::Failed(error) = ml.next().await {
            panic!("{error}");
        }
    }
}

impl ManagedLedger {
    /// Waits until appends are accepted. Fails if no ledger can be created now, or if the managed ledger has failed.
    pub(crate) async fn make_writable(&mut self) -> Result<(), MlError> {
        self.create_error = None;
        while !self.try_open_ledger()? {
            let step = self.step().await;
            self.on_step(step);
        }
        Ok(())
    }
}

pub async fn append(ml: &mut ManagedLedger, numbers: std::ops::Range<usize>) -> Vec<Position> {
    ml.make_writable().await.expect("writable");
    let positions: Vec<Position> = numbers.map(|number| ml.append(payload(number)).expect("taken")).collect();
    confirmed(ml, *positions.last().expect("some")).await;
    positions
}

/// Reads all confirmed entries in small batches.
pub async fn read_all(ml: &ManagedLedger) -> Vec<(Position, Bytes)> {
    let reader = ml.reader();
    let mut all = Vec::new();
    let Some(up_to) = ml.last_confirmed() else { return all };
    let mut from = Position::new(LedgerId(0), EntryId(0));
    loop {
        let batch = reader.read(from, 7, 50, up_to).await.expect("readable");
        let Some((last, _)) = batch.last() else { return all };
        from = ml.ledgers().next_valid(*last);
        all.extend(batch);
    }
}
