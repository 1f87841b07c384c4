//! Tests the resumption of a topic's last ledger against three real bookies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::{Expect, Value};
use magnetar_common::pools::ServerSet;
use magnetar_common::{layout, ledger_id_ranges};
use magnetar_ledger::placement::Isolation;
use magnetar_proto_base::ids::{EntryId, Position};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_pulsar::managed_ledger::ManagedLedgerInfo;
use magnetar_proto_pulsar::stamp::Count;
use magnetar_test_bookies::Bookies;
use prost::Message;

use super::test_cluster::{Cluster, NAME, confirmed, read_all};
use super::*;
use crate::offload::{MemoryObjects, OffloadPolicy, Store, StoreInfo, Tier, TierSettings};

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const FOR_EVER: Retention = Retention { time: None, size_bytes: None };

struct Fixture {
    cluster: Cluster,
    clock: Arc<ManualClock>,
    written: Vec<(Position, Bytes)>,
    entry_bytes: usize,
}

impl Fixture {
    async fn start() -> Self {
        Self::on(Cluster::start().await)
    }

    fn on(mut cluster: Cluster) -> Self {
        let clock = ManualClock::new();
        cluster.env.clock = clock.clone();
        Fixture { cluster, clock, written: Vec::new(), entry_bytes: 10 }
    }

    async fn open_with(&self, config: MlConfig) -> ManagedLedger {
        let found = ManagedLedger::look(&self.cluster.env, NAME, true).await.unwrap();
        ManagedLedger::open_found(self.cluster.env.clone(), NAME, config, found).await.unwrap()
    }

    async fn open(&self) -> ManagedLedger {
        self.open_with(MlConfig { growth: LedgerGrowth::ALL, retention: FOR_EVER, ..MlConfig::default() })
            .await
    }

    async fn append(&mut self, ml: &mut ManagedLedger) -> Position {
        ml.make_writable().await.unwrap();
        let entry = Bytes::from(format!("{:1$}", self.written.len(), self.entry_bytes));
        let count = Count { messages: 1, others: 0 };
        let (position, _) = ml.append_stamped(entry.clone(), count, 1, |_| Bytes::new()).unwrap();
        confirmed(ml, position).await;
        self.written.push((position, entry));
        position
    }

    /// Loads the topic, appends an entry, and unloads the topic as an idle one.
    async fn visit(&mut self) -> Position {
        let mut ml = self.open().await;
        let position = self.append(&mut ml).await;
        unload(ml).await;
        position
    }

    async fn assert_all_readable(&self) {
        assert_eq!(read_all(&self.open().await).await, self.written);
    }

    async fn stored(&self, key: &str) -> Value {
        self.cluster.env.metadata.get(key).await.unwrap().unwrap()
    }

    async fn store(&self, key: &str, bytes: Bytes) {
        self.cluster.env.metadata.put(key, bytes, Expect::Any).await.unwrap();
    }

    /// Returns the bytes of the keys and records of the topic and its ledgers.
    async fn metadata_bytes(&self) -> usize {
        let ledgers = self.cluster.ledgers().await.into_iter().map(ledger_path);
        let mut bytes = 0;
        for key in ledgers.chain([layout::managed_ledger(NAME)]) {
            bytes += key.len() + self.stored(&key).await.bytes.len();
        }
        bytes
    }
}

async fn unload(ml: ManagedLedger) {
    ml.close_read(None, LastLedgerUse::Resumable).await.unwrap();
}

fn after(position: Position) -> Position {
    Position { entry_id: position.entry_id.next(), ..position }
}

fn assert_in_new_ledger(position: Position, earlier: Position) {
    assert!(
        position.ledger_id > earlier.ledger_id && position.entry_id == EntryId::ZERO,
        "{position} after {earlier}"
    );
}

#[tokio::test]
async fn an_unloaded_topic_continues_its_ledger_also_after_a_load_without_entries() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    unload(fixture.open().await).await;
    drop(fixture.open().await);
    assert_eq!(fixture.visit().await, after(first));
    assert_eq!(fixture.cluster.ledgers().await.len(), 1);
    assert_eq!(fixture.open().await.size_bytes(), 20);
    fixture.assert_all_readable().await;
}

#[tokio::test]
async fn a_delayed_deletion_of_a_finished_ledger_keeps_later_entries() {
    let mut fixture = Fixture::start().await;
    let deleted = fixture.visit().await;
    let mut ml = fixture.open().await;
    ml.start_writing();
    ml.finish_ledger(deleted.ledger_id);
    let kept = fixture.append(&mut ml).await;
    assert_in_new_ledger(kept, deleted);
    assert_eq!(ml.trim_up_to(None, deleted), 1);
    assert_eq!(read_all(&ml).await, fixture.written[1..]);
}

#[tokio::test]
async fn a_producer_that_sends_nothing_does_not_prolong_the_retention() {
    let mut fixture = Fixture::start().await;
    let id = fixture.visit().await.ledger_id;
    let mut ml = fixture.open().await;
    let span = ml.ledgers().span(id);
    fixture.clock.advance(MINUTE);
    ml.make_writable().await.unwrap();
    unload(ml).await;
    assert_eq!(fixture.open().await.ledgers().span(id), span);
}

#[tokio::test]
async fn the_indexes_of_a_resumed_ledger_go_on() {
    let mut fixture = Fixture::start().await;
    let mut ml = fixture.open().await;
    ml.index(Vec::new()).await.unwrap();
    let first = fixture.append(&mut ml).await;
    unload(ml).await;
    assert_eq!(fixture.visit().await, after(first));
    let ml = fixture.open().await;
    let indexes = ml.ledgers().get(first.ledger_id).unwrap().indexes.unwrap();
    assert_eq!((indexes.first, indexes.end, ml.ledgers().next_index()), (0, 2, Some(2)));
}

#[tokio::test]
async fn a_crash_keeps_all_entries_of_a_resumed_ledger_and_ends_it() {
    let mut fixture = Fixture::start().await;
    for entries_before_crash in 0..2 {
        let mut last = fixture.visit().await;
        let mut ml = fixture.open().await;
        ml.make_writable().await.unwrap();
        for _ in 0..entries_before_crash {
            last = fixture.append(&mut ml).await;
        }
        drop(ml);
        assert_in_new_ledger(fixture.visit().await, last);
        fixture.assert_all_readable().await;
    }
}

#[tokio::test]
async fn only_the_latest_owner_resumes_a_ledger() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    let mut earlier = fixture.open().await;
    let mut later = fixture.open().await;
    assert!(matches!(earlier.make_writable().await, Err(MlError::Fenced(_))));
    assert_eq!(fixture.append(&mut later).await, after(first));
}

/// A cursor at the end of the topic may point into the empty ledger, and would skip further entries of the one before.
#[tokio::test]
async fn a_ledger_is_not_resumed_after_a_later_one_was_deleted_as_empty() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    let quorums = Quorums { ensemble: 2, write: 2, ack: 2 };
    let mut ml = fixture.open_with(MlConfig { quorums, ..MlConfig::default() }).await;
    ml.make_writable().await.unwrap();
    assert_eq!(ml.ledgers().len(), 2, "a ledger with other quorums is not resumed");
    unload(ml).await;
    assert_in_new_ledger(fixture.visit().await, first);
}

#[tokio::test]
async fn a_ledger_is_not_resumed_after_another_kind_of_broker_has_written_the_record() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    let key = layout::managed_ledger(NAME);
    let record = ManagedLedgerInfo::decode(fixture.stored(&key).await.bytes).unwrap();
    fixture.store(&key, ManagedLedgerInfo { magnetar_owner: None, ..record }.encode_to_vec().into()).await;
    assert_in_new_ledger(fixture.visit().await, first);
}

#[tokio::test]
async fn a_ledger_is_not_resumed_after_an_operator_has_unloaded_the_topic() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    fixture.open().await.close().await.unwrap();
    assert_in_new_ledger(fixture.visit().await, first);
}

#[tokio::test]
async fn a_ledger_is_not_resumed_beyond_its_age_limit() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    fixture.clock.advance(150 * MINUTE);
    assert_eq!(fixture.visit().await, after(first));
    fixture.clock.advance(150 * MINUTE);
    assert_in_new_ledger(fixture.visit().await, first);
}

#[tokio::test]
async fn a_ledger_is_not_resumed_without_one_of_its_bookies() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    fixture.cluster.stop_bookie(0).await;
    let client = &fixture.cluster.env.ledgers;
    let end = magnetar_ledger::ClosedLedger { last_entry: Some(first.entry_id), length: 10 };
    let options = MlConfig::default().ledger_options(NAME, None);
    assert!(client.draft_reopened(first.ledger_id, end, &options).await.unwrap().is_none());
}

#[tokio::test]
async fn a_ledger_is_not_resumed_after_its_namespace_has_moved_to_another_pool() {
    let bookies = Bookies::start_with(6, |config| {
        if config.bookie_id >= Some(Bookies::id(3)) {
            config.pool = "gold".parse().unwrap();
        }
    });
    let mut fixture = Fixture::on(Cluster::of(bookies.await).await);
    let first = fixture.visit().await;
    let mut ml = fixture.open().await;
    ml.set_isolation(Isolation { servers: ServerSet::of("gold".parse().unwrap()) });
    let moved = fixture.append(&mut ml).await;
    assert_in_new_ledger(moved, first);
    let record = fixture.cluster.env.ledgers.metadata(moved.ledger_id).await.unwrap();
    assert!(record.last_segment().1.iter().all(|bookie| *bookie >= Bookies::id(3)));
    assert_eq!(read_all(&ml).await, fixture.written);
}

/// The bookies have the second entry, so writing another one under its id would mix the two.
#[tokio::test]
async fn a_ledger_is_not_resumed_at_an_end_that_a_restored_metadata_store_shows() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    let mut backup = Vec::new();
    for key in [layout::managed_ledger(NAME), ledger_path(first.ledger_id)] {
        backup.push((fixture.stored(&key).await.bytes, key));
    }
    assert_eq!(fixture.visit().await, after(first));
    for (bytes, key) in backup {
        fixture.store(&key, bytes).await;
    }
    assert_in_new_ledger(fixture.visit().await, first);
}

/// The owner before the restore may have resumed the ledger, and may still write to it.
#[tokio::test]
async fn a_ledger_is_not_resumed_after_a_restore_has_begun_a_new_range_of_ids() {
    let mut fixture = Fixture::start().await;
    let first = fixture.visit().await;
    let env = &fixture.cluster.env;
    ledger_id_ranges::start_above(&env.metadata, &env.ledgers.env().clock, 0).await.unwrap();
    assert_in_new_ledger(fixture.visit().await, first);
}

/// The full run has a message every ten minutes throughout. The default run pauses longer after the first week.
#[tokio::test]
async fn a_quiet_topic_that_offloads_at_once_takes_at_most_4_kb_of_metadata_for_a_year() {
    let mut fixture = Fixture::start().await;
    fixture.entry_bytes = 1_000;
    let info = StoreInfo { bucket: "bucket".into(), accepts_offloading: true, ..StoreInfo::default() };
    let settings =
        TierSettings { cache_bytes: 128 << 20, upload_bytes_per_second: 0, deletion_grace: Duration::ZERO };
    let stores = vec![Store::new(info, Arc::new(MemoryObjects::default()))];
    let tier = Tier::new(stores, settings, fixture.clock.clone());
    let policy = OffloadPolicy {
        threshold_bytes: Some(0),
        deletion_lag: Some(Duration::ZERO),
        ..OffloadPolicy::MANUAL
    };
    let is_full_run = std::env::var_os("MAGNETAR_TEST_FULL").is_some();
    let mut elapsed = Duration::ZERO;
    let mut bytes_max = 0;
    while elapsed < 365 * DAY {
        let mut ml = fixture.open().await;
        ml.set_tier(Arc::clone(&tier));
        ml.set_offload_policy(&policy);
        fixture.append(&mut ml).await;
        let is_on_bookies = |(_, info): (_, &LedgerInfo)| info.entries().is_some() && !info.is_released();
        while ml.ledgers().iter().any(is_on_bookies) {
            let step = ml.step().await;
            ml.on_step(step);
        }
        unload(ml).await;
        bytes_max = bytes_max.max(fixture.metadata_bytes().await);
        let pause = if is_full_run || elapsed < 7 * DAY { 10 * MINUTE } else { DAY };
        fixture.clock.advance(pause);
        elapsed += pause;
    }
    let mut ml = fixture.open().await;
    println!(
        "{} entries are in {} ledgers, with at most {bytes_max} bytes of metadata",
        fixture.written.len(),
        ml.ledgers().len()
    );
    assert!(bytes_max <= 4_000, "{bytes_max}");
    assert_eq!(fixture.cluster.ledgers().await.len(), 1, "all other ledgers are offloaded");
    ml.set_tier(tier);
    assert!(read_all(&ml).await == fixture.written);
}
