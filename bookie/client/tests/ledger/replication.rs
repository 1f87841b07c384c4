//! Tests re-replication with real bookies and an in-memory metadata store.

use crate::cluster::{Cluster, append, options, payloads, read_all};
use crate::silent::FaultyStore;
use magnetar_common::Environment;
use magnetar_common::clock::{Clock, ManualClock, SystemClock};
use magnetar_common::layout;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MetadataStore, Op, SharedMetadata, Version};
use magnetar_ledger::replication::{AutoRecovery, DamageReporter, Settings, drain, set_paused, status};
use magnetar_ledger::{Client, ClientConfig, LedgerOptions};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::underreplication::{Mark, lock_path, mark_path};
use magnetar_test_bookies::Bookies;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Returns settings under which a lost bookie's ledgers are repaired without any delay.
pub(crate) fn without_delays() -> Settings {
    Settings {
        lost_bookie_delay: Duration::ZERO,
        open_ledger_grace: Duration::ZERO,
        integrity_interval: Duration::ZERO,
        ..Settings::default()
    }
}

pub(crate) async fn recovering(cluster: &Cluster, number: usize, settings: Settings) -> AutoRecovery {
    let client = Cluster::client(&cluster.metadata).await;
    AutoRecovery::start(client, Bookies::id(number), settings).await.expect("started")
}

/// Reports the damage of a running bookie until the result is dropped.
pub(crate) async fn reporting(cluster: &Cluster, number: usize) -> JoinSet<()> {
    let client = Cluster::client(&cluster.metadata).await;
    let reporter =
        DamageReporter::new(client, Bookies::id(number), cluster.bookie(number).damage(), Duration::ZERO);
    JoinSet::from_iter([reporter.run()])
}

/// Polls `holds` until it returns true, and panics after 300 s.
pub(crate) async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let clock = SystemClock::default();
    let asking = async {
        while !holds().await {
            clock.sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(300), asking)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for this condition: {what}"));
}

pub(crate) async fn written(cluster: &Cluster, options: LedgerOptions, count: u64) -> LedgerId {
    let mut writer = cluster.client.create(options).await.expect("a ledger");
    if count > 0 {
        append(&mut writer, 0..count).await;
    }
    let ledger = writer.id();
    writer.close().await.expect("closed");
    ledger
}

async fn names(cluster: &Cluster, ledger: LedgerId, bookie: &BookieId) -> bool {
    let record = cluster.client.metadata(ledger).await.expect("metadata");
    record.segments.values().any(|ensemble| ensemble.contains(bookie))
}

pub(crate) async fn is_marked(metadata: &SharedMetadata, ledger: LedgerId) -> bool {
    let status = status(metadata).await.expect("the status");
    status.marked.iter().any(|(marked, _)| *marked == ledger)
}

/// Waits until every entry of a closed ledger is on every bookie of its write set. Waiting is necessary
/// because an entry is acknowledged before its last replica is stored.
pub(crate) async fn assert_complete(cluster: &Cluster, ledger: LedgerId) -> LedgerMetadata {
    let record = cluster.client.metadata(ledger).await.expect("metadata");
    let LedgerState::Closed { last_entry, .. } = record.state else {
        panic!("the ledger is not closed: {record:?}")
    };
    let size = u64::from(record.ensemble_size);
    let copies = u64::from(record.write_quorum);
    for entry in 0..last_entry.map_or(0, |last| last.0 + 1) {
        let ensemble = record.ensemble_of(magnetar_proto_base::ids::EntryId(entry));
        for slot in (entry..entry + copies).map(|slot| (slot % size) as usize) {
            let number: usize = ensemble[slot].as_str()["bookie-".len()..].parse().expect("a number");
            until("every replica is stored", async || cluster.holds(number, ledger, entry).await).await;
        }
    }
    record
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_bookie_is_re_replicated_and_abandoned_ledgers_are_closed() {
    let mut cluster = Cluster::start(3).await;
    let striped = LedgerOptions { write_quorum: 2, ..options() };
    let full = written(&cluster, options(), 150).await;
    let striped = written(&cluster, striped, 40).await;
    let empty = written(&cluster, options(), 0).await;
    // This ledger stays open, and has no active writer that could replace a lost bookie in its last ensemble.
    let mut abandoned = cluster.client.create(options()).await.expect("a ledger");
    append(&mut abandoned, 0..20).await;
    let ledgers = [full, striped, empty, abandoned.id()];
    drop(abandoned);
    let recovery = recovering(&cluster, 1, without_delays()).await;
    let other = recovering(&cluster, 2, without_delays()).await;
    cluster.stop(0).await;
    let lost = Bookies::id(0);
    until("marked", async || is_marked(&cluster.metadata, full).await).await;
    assert!(
        names(&cluster, full, &lost).await,
        "the lost bookie stays in the ensemble while there is no replacement"
    );
    cluster.start_bookie(3).await;
    for ledger in ledgers {
        until("replaced", async || !names(&cluster, ledger, &lost).await).await;
        until("unmarked", async || !is_marked(&cluster.metadata, ledger).await).await;
        assert_complete(&cluster, ledger).await;
    }
    for (ledger, count) in [(full, 150), (striped, 40), (ledgers[3], 20)] {
        let reader = cluster.client.open(ledger, b"").await.expect("closed");
        assert_eq!(reader.last_entry().map(|last| last.0 + 1), Some(count));
        assert_eq!(read_all(&reader, count - 1).await, payloads(count));
    }
    let text = recovery.metrics().render() + &other.metrics().render();
    assert!(text.contains("auditor_is_leader 1") && text.contains("auditor_is_leader 0"), "{text}");
    recovery.stop().await;
    other.stop().await;
}

/// A store that remembers the largest number of repair locks after any of its transactions.
struct LockCounter {
    store: SharedMetadata,
    most: AtomicUsize,
}

impl Interceptor for LockCounter {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        Box::pin(async move {
            let versions = self.store.transact(ops).await?;
            let locks = self.store.children("/ledgers/underreplication/locks").await?;
            self.most.fetch_max(locks.len(), Ordering::Relaxed);
            Ok(versions)
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_repairs_a_bounded_number_of_small_ledgers_together() {
    let mut cluster = Cluster::start(3).await;
    let mut ledgers = Vec::new();
    for _ in 0..40 {
        let ledger = written(&cluster, options(), 2).await;
        assert_complete(&cluster, ledger).await;
        ledgers.push(ledger);
    }
    cluster.stop(0).await;
    cluster.start_bookie(3).await;
    let counter = Arc::new(LockCounter { store: cluster.metadata.clone(), most: AtomicUsize::new(0) });
    let client = Cluster::client(&(counter.clone() as SharedMetadata)).await;
    let recovery = AutoRecovery::start(client, Bookies::id(1), without_delays()).await.expect("started");
    let lost = Bookies::id(0);
    for ledger in ledgers {
        until("replaced", async || !names(&cluster, ledger, &lost).await).await;
        assert_complete(&cluster, ledger).await;
    }
    let most = counter.most.load(Ordering::Relaxed);
    assert!((2..=16).contains(&most), "the worker held {most} locks");
    recovery.stop().await;
}

/// Regression test: re-replication fenced a writer that could have continued on two of three bookies. The
/// writer then stopped, because there were too few bookies for a new ledger.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_keeps_its_ledger_until_there_are_bookies_for_the_next() {
    let mut cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    let ledger = writer.id();
    append(&mut writer, 0..10).await;
    cluster.stop(0).await;
    let recovery = recovering(&cluster, 1, without_delays()).await;
    let is_postponed = async || recovery.metrics().render().contains("replication_worker_ledgers_waiting 1");
    until("the repair is postponed", is_postponed).await;
    append(&mut writer, 10..20).await;
    let record = cluster.client.metadata(ledger).await.expect("metadata");
    assert_eq!(record.state, LedgerState::Open);

    drop(writer);
    cluster.start_bookie(3).await;
    until("the ledger is closed and re-replicated", async || !names(&cluster, ledger, &Bookies::id(0)).await)
        .await;
    assert_complete(&cluster, ledger).await;
    recovery.stop().await;
}

/// Regression test: a bookie that was shutting down still reported all its entries. The mark was removed, and
/// the ledger was not checked again for an hour.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unregistered_bookie_that_still_responds_is_replaced_despite_a_missed_event() {
    let mut cluster = Cluster::start(3).await;
    let ledger = written(&cluster, options(), 20).await;
    let lost = Bookies::id(0);
    let deaf = FaultyStore::over(&cluster.metadata);
    deaf.suppress_bookie_events();
    cluster.start_bookie(3).await;
    let client = Cluster::client(&(deaf as SharedMetadata)).await;
    cluster.metadata.delete(&layout::bookie(&lost), Expect::Any).await.expect("unregistered");
    let mark = Mark { replicas: [lost.as_str().to_owned()].into(), ..Mark::default() };
    cluster.metadata.put(&mark_path(ledger), mark.encode().into(), Expect::Missing).await.expect("marked");
    let recovery = AutoRecovery::start(client, Bookies::id(1), without_delays()).await.expect("started");
    until("unmarked", async || !is_marked(&cluster.metadata, ledger).await).await;
    until("the unregistered bookie still responds", async || cluster.holds(0, ledger, 7).await).await;
    assert!(!names(&cluster, ledger, &lost).await, "replaced");
    assert_complete(&cluster, ledger).await;
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_without_a_readable_replica_stays_marked_until_its_bookie_returns() {
    let mut cluster = Cluster::start(2).await;
    let one = LedgerOptions { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..options() };
    let ledger = written(&cluster, one, 10).await;
    let before = cluster.client.metadata(ledger).await.expect("metadata");
    let holder = usize::from(before.last_segment().1[0] == Bookies::id(1));
    let recovery = recovering(&cluster, 1 - holder, without_delays()).await;
    cluster.stop(holder).await;
    let tried = "replication_worker_NUM_ENTRIES_UNABLE_TO_READ_FOR_REPLICATION 0";
    until("a repair was attempted", async || !recovery.metrics().render().contains(tried)).await;
    assert!(is_marked(&cluster.metadata, ledger).await);
    assert_eq!(cluster.client.metadata(ledger).await, Ok(before.clone()));
    cluster.start_bookie(holder).await;
    until("unmarked", async || !is_marked(&cluster.metadata, ledger).await).await;
    assert_eq!(cluster.client.metadata(ledger).await, Ok(before));
    let copies = "replication_worker_NUM_ENTRIES_WRITTEN 0";
    assert!(recovery.metrics().render().contains(copies), "the bookie had every entry, so nothing is copied");
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_is_drained_while_it_serves() {
    let mut cluster = Cluster::start(4).await;
    let leaving = Bookies::id(0);
    let mut ledgers = Vec::new();
    for _ in 0..6 {
        ledgers.push(written(&cluster, options(), 20).await);
    }
    let recovery = recovering(&cluster, 0, without_delays()).await;
    let clock = Environment::system().clock;
    drain::request(&cluster.metadata, &leaving).await.expect("the store responds");
    let mut draining = recovery.draining();
    draining.wait_for(|wanted| *wanted).await.expect("the drain request is noticed");
    cluster.bookie(0).set_draining(true);
    until("empty", async || {
        drain::progress(&cluster.metadata, &clock, &leaving).await.expect("the status is readable").is_done()
    })
    .await;
    until("no ledger is marked", async || {
        status(&cluster.metadata).await.expect("the status is readable").marked.is_empty()
    })
    .await;
    for ledger in ledgers {
        assert_complete(&cluster, ledger).await;
    }
    let refused =
        drain::forget(&cluster.metadata, &clock, &leaving).await.expect_err("the bookie is still running");
    assert!(refused.to_string().contains("stop it first"), "{refused}");
    recovery.stop().await;
    cluster.stop(0).await;
    drain::forget(&cluster.metadata, &clock, &leaving).await.expect("forgotten");
    assert!(drain::draining(&cluster.metadata).await.expect("read").is_empty());
}

/// Regression test: a reader with outdated metadata failed after re-replication had moved the entries to
/// other bookies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_with_stale_metadata_finds_re_replicated_entries() {
    let mut cluster = Cluster::start(2).await;
    let one = LedgerOptions { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..options() };
    let ledger = written(&cluster, one, 20).await;
    let reader = cluster.client.open(ledger, b"").await.expect("closed");
    let record = cluster.client.metadata(ledger).await.expect("metadata");
    let holder = usize::from(record.last_segment().1[0] == Bookies::id(1));
    let recovery = recovering(&cluster, 1 - holder, without_delays()).await;
    drain::request(&cluster.metadata, &Bookies::id(holder)).await.expect("the store responds");
    until("moved", async || !names(&cluster, ledger, &Bookies::id(holder)).await).await;
    recovery.stop().await;
    cluster.stop(holder).await;
    assert_eq!(read_all(&reader, 19).await, payloads(20));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_integrity_check_detects_missing_entries() {
    let cluster = Cluster::start(4).await;
    let ledger = written(&cluster, options(), 25).await;
    let mut record = cluster.client.metadata(ledger).await.expect("metadata");
    let outsider = (0..4).find(|number| !record.last_segment().1.contains(&Bookies::id(*number)));
    let outsider = outsider.expect("one of the four bookies is outside the ensemble");
    record.segments.last_entry().expect("a segment").get_mut()[1] = Bookies::id(outsider);
    cluster.metadata.put(&ledger_path(ledger), record.encode(), Expect::Any).await.expect("put");
    assert!(!cluster.holds(outsider, ledger, 7).await);

    let clock = ManualClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    let settings = Settings { integrity_interval: Duration::from_secs(60), ..without_delays() };
    let recovery = AutoRecovery::start(client, Bookies::id(outsider), settings).await.expect("started");
    until("copied", async || {
        clock.advance(Duration::from_millis(200));
        cluster.holds(outsider, ledger, 24).await
    })
    .await;
    until("unmarked", async || {
        clock.advance(Duration::from_millis(200));
        !is_marked(&cluster.metadata, ledger).await
    })
    .await;
    assert_eq!(assert_complete(&cluster, ledger).await, record);
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_bookie_gets_the_entries_that_it_missed_in_a_ledger_that_is_still_open() {
    let mut cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    append(&mut writer, 0..10).await;
    let away = cluster.stop_first_of(&writer).await;
    append(&mut writer, 10..20).await;
    append(&mut writer, 20..21).await;
    cluster.start_bookie(away).await;

    let clock = ManualClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    let settings = Settings { integrity_interval: Duration::from_secs(60), ..without_delays() };
    let recovery = AutoRecovery::start(client, Bookies::id(away), settings).await.expect("started");
    until("copied", async || {
        clock.advance(Duration::from_millis(200));
        cluster.holds(away, writer.id(), 10).await && cluster.holds(away, writer.id(), 19).await
    })
    .await;
    // The writer was not fenced.
    append(&mut writer, 21..22).await;
    recovery.stop().await;
}

/// Starts the repair of bookie 0 with a daily integrity check, and returns when the first check is over.
async fn after_first_daily_check(cluster: &Cluster) -> (Arc<ManualClock>, AutoRecovery) {
    let clock = ManualClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    let day = Duration::from_secs(24 * 3600);
    let settings = Settings { integrity_interval: day, lost_bookie_delay: day, ..Settings::default() };
    let recovery = AutoRecovery::start(client, Bookies::id(0), settings).await.expect("started");
    // The first check begins within five minutes.
    until("the first check is over", async || {
        clock.advance(Duration::from_millis(500));
        clock.now() > Duration::from_secs(400)
    })
    .await;
    (clock, recovery)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entries_that_a_read_only_bookie_refuses_count_as_missing_until_it_has_them() {
    let cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    let ledger = writer.id();
    append(&mut writer, 0..10).await;
    until("the bookie has the last entry", async || cluster.holds(0, ledger, 9).await).await;
    let (clock, recovery) = after_first_daily_check(&cluster).await;

    // Otherwise the repair would remove the mark at once, because only a full bookie refuses copies too.
    set_paused(&cluster.metadata, true).await.expect("paused");
    cluster.bookie(0).set_read_only(true);
    append(&mut writer, 10..20).await;
    writer.close().await.expect("closed");
    until("the ledger is marked", async || {
        clock.advance(Duration::from_millis(500));
        assert!(clock.now() < Duration::from_secs(3600), "the ledger still counts as complete");
        is_marked(&cluster.metadata, ledger).await
    })
    .await;

    set_paused(&cluster.metadata, false).await.expect("resumed");
    until("the bookie has the refused entries", async || {
        clock.advance(Duration::from_millis(500));
        cluster.holds(0, ledger, 10).await && cluster.holds(0, ledger, 19).await
    })
    .await;
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_that_is_writable_again_gets_the_missed_entries_long_before_its_daily_check() {
    let mut cluster = Cluster::start(3).await;
    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    append(&mut writer, 0..10).await;
    until("the bookie has the last entry", async || cluster.holds(0, writer.id(), 9).await).await;

    let (clock, recovery) = after_first_daily_check(&cluster).await;
    cluster.stop(0).await;
    append(&mut writer, 10..20).await;
    append(&mut writer, 20..21).await;
    cluster.start_bookie(0).await;
    until("copied", async || {
        clock.advance(Duration::from_millis(500));
        assert!(clock.now() < Duration::from_secs(3600), "the bookie still lacks entries");
        cluster.holds(0, writer.id(), 10).await && cluster.holds(0, writer.id(), 19).await
    })
    .await;
    recovery.stop().await;
}

/// Regression test: an integrity check that could not list the bookie's entries counted as complete, and was
/// not repeated for a day.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inconclusive_integrity_check_is_retried_soon() {
    let cluster = Cluster::start(4).await;
    let ledger = written(&cluster, options(), 25).await;
    let mut record = cluster.client.metadata(ledger).await.expect("metadata");
    let outsider = (0..4).find(|number| !record.last_segment().1.contains(&Bookies::id(*number)));
    let outsider = outsider.expect("one of the four bookies is outside the ensemble");
    record.segments.last_entry().expect("a segment").get_mut()[1] = Bookies::id(outsider);
    cluster.metadata.put(&ledger_path(ledger), record.encode(), Expect::Any).await.expect("put");
    let key = layout::bookie(&Bookies::id(outsider));
    let registration = cluster.metadata.get(&key).await.expect("read").expect("registered");
    cluster.metadata.delete(&key, Expect::Any).await.expect("the bookie's registration can be deleted");

    let clock = ManualClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    // The long delay keeps the bookie from counting as lost during the test.
    let day = Duration::from_secs(24 * 3600);
    let settings = Settings { integrity_interval: day, lost_bookie_delay: day, ..Settings::default() };
    let recovery = AutoRecovery::start(client, Bookies::id(outsider), settings).await.expect("started");
    let checked = "bookie_integrity_LEDGERS_CHECKED 0\n";
    until("an integrity check has run", async || {
        clock.advance(Duration::from_secs(1));
        !recovery.metrics().render().contains(checked)
    })
    .await;
    assert!(!is_marked(&cluster.metadata, ledger).await, "an inconclusive check must not mark the ledger");
    let lease = registration.lease.expect("the registration has a lease");
    cluster.metadata.put_ephemeral(&key, registration.bytes, Expect::Missing, lease).await.expect("put");
    until("copied", async || {
        clock.advance(Duration::from_millis(100));
        cluster.holds(outsider, ledger, 24).await
    })
    .await;
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_that_a_bookie_finds_damaged_gets_a_good_copy_from_the_others() {
    let mut cluster = Cluster::start(3).await;
    let ledger = written(&cluster, options(), 30).await;
    until("the bookie stores the entry", async || cluster.holds(0, ledger, 17).await).await;
    cluster.stop(0).await;
    cluster.damage(0, b"entry 17");
    cluster.start_bookie(0).await;
    assert!(!cluster.holds(0, ledger, 17).await, "damaged");
    let _reporter = reporting(&cluster, 0).await;
    let recovery = recovering(&cluster, 0, without_delays()).await;
    until("the corrupt entry is readable again", async || cluster.holds(0, ledger, 17).await).await;
    until("the repair is counted", async || recovery.metrics().render().contains("ENTRIES_MENDED 1\n")).await;
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_released_although_the_response_to_it_was_lost_and_its_mark_is_gone() {
    let cluster = Cluster::start(1).await;
    let faulty = FaultyStore::over(&cluster.metadata);
    let client = Cluster::client(&(faulty.clone() as SharedMetadata)).await;
    let recovery = AutoRecovery::start(client, Bookies::id(0), without_delays()).await;
    let store = &cluster.metadata;
    let ledger = LedgerId(999);
    let is_locked = async || store.get(&lock_path(ledger)).await.expect("get").is_some();
    // The first lost response may be the auditor's.
    loop {
        faulty.lose_answers_of_writes();
        store.put(&mark_path(ledger), Mark::default().encode().into(), Expect::Any).await.expect("marked");
        faulty.lost_answer.notified().await;
        if is_locked().await {
            break;
        }
        faulty.recover_from_outage();
    }
    _ = store.delete(&mark_path(ledger), Expect::Any).await;
    faulty.recover_from_outage();
    until("the lock is released", async || !is_locked().await).await;
    recovery.expect("started").stop().await;
}
