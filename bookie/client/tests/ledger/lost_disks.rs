//! Tests how a bookie that has lost all its data rejoins under its old id.

use crate::cluster::{Cluster, append, failure, options, payload, payloads, read_all};
use crate::proxy::ADD;
use crate::replication::{assert_complete, is_marked, recovering, reporting, until, without_delays, written};
use magnetar_common::clock::ManualClock;
use magnetar_common::metadata::Expect;
use magnetar_common::{Environment, layout};
use magnetar_ledger::replication::{AutoRecovery, Settings, drain, names, readmission};
use magnetar_ledger::{Client, ClientConfig, Event, LedgerError, LedgerOptions};
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::entry::BodyHeader;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use magnetar_proto_bookkeeper::underreplication::{Mark, mark_path};
use magnetar_test_bookies::Bookies;
use std::time::Duration;

/// Regression test: `forget` waited for replicas that no bookie could accept, so the cookie had to be deleted
/// manually.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_whose_disk_is_lost_rejoins_once_the_loss_is_confirmed() {
    let mut cluster = Cluster::start(3).await;
    let closed = written(&cluster, options(), 30).await;
    let mut open = cluster.client.create(options()).await.expect("a ledger");
    append(&mut open, 0..30).await;
    let ledgers = [closed, open.id()];
    let lost = Bookies::id(0);
    for ledger in ledgers {
        for bookie in [1, 2] {
            until("the bookie stores the entry", async || cluster.holds(bookie, ledger, 29).await).await;
        }
    }
    let refused =
        readmission::allow(&cluster.metadata, &lost).await.expect_err("the bookie is still running");
    assert!(refused.to_string().contains("stop it first"), "{refused}");
    cluster.stop(0).await;
    cluster.lose_disk(0);
    assert!(cluster.try_start_bookie(0).await.is_err(), "the loss was not confirmed");
    readmission::allow(&cluster.metadata, &lost).await.expect("the bookie is known and stopped");
    cluster.start_bookie(0).await;
    assert!(
        !readmission::is_allowed(&cluster.metadata, &lost).await.expect("read"),
        "readmission consumes the confirmation"
    );

    let _reporter = reporting(&cluster, 0).await;
    let recovery = recovering(&cluster, 0, without_delays()).await;
    for ledger in ledgers {
        until("the bookie has the entry again", async || cluster.holds(0, ledger, 29).await).await;
        until("closed", async || {
            let record = cluster.client.metadata(ledger).await.expect("metadata");
            matches!(record.state, LedgerState::Closed { .. })
        })
        .await;
        until("unmarked", async || !is_marked(&cluster.metadata, ledger).await).await;
        let record = assert_complete(&cluster, ledger).await;
        assert!(
            record.segments.values().all(|ensemble| ensemble.contains(&lost)),
            "the bookie stays in its ensembles"
        );
        let reader = cluster.client.open(ledger, b"").await.expect("closed");
        assert_eq!(read_all(&reader, 29).await, payloads(30));
    }
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_confirmation_applies_only_to_the_cookie_it_was_made_for() {
    let mut cluster = Cluster::start(3).await;
    let bookie = Bookies::id(0);
    cluster.stop(0).await;
    readmission::allow(&cluster.metadata, &bookie).await.expect("the bookie is known and stopped");
    let key = layout::readmission(&bookie);
    let confirmation = cluster.metadata.get(&key).await.expect("read").expect("confirmed");
    cluster.wipe(0).await;
    cluster.start_bookie(0).await;
    cluster.stop(0).await;
    cluster.lose_disk(0);
    cluster.metadata.put(&key, confirmation.bytes, Expect::Any).await.expect("put");
    assert!(cluster.try_start_bookie(0).await.is_err(), "the bookie has had a new cookie since");
    let outsider = magnetar_proto_bookkeeper::BookieId::new("stranger").expect("an id");
    let unknown = readmission::allow(&cluster.metadata, &outsider).await.expect_err("unknown");
    assert!(unknown.to_string().ends_with("known bookies: bookie-0, bookie-1, bookie-2"), "{unknown}");
    assert!(names::cookie(&cluster.metadata, &bookie).await.is_ok());
}

/// Regression test: one of three bookies had missed the fence and another had lost it with its disk. Together
/// they formed an ack quorum for a writer that was paused while its ledger was closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_writer_stays_fenced_after_a_bookie_loses_its_disk() {
    let mut cluster = Cluster::start(3).await;
    // The proxy makes the bookie that still has its data respond last.
    let slow = cluster.proxy(1).await;
    let sleeper = Cluster::client(&cluster.metadata).await;
    let mut writer = sleeper.create(options()).await.expect("a ledger");
    append(&mut writer, 0..10).await;
    for bookie in 0..3 {
        until("the bookie stores the entry", async || cluster.holds(bookie, writer.id(), 9).await).await;
    }
    cluster.stop(2).await;
    let other = Cluster::client(&cluster.metadata).await;
    other.recover(writer.id(), b"").await.expect("closed");
    cluster.start_bookie(2).await;
    cluster.stop(0).await;
    cluster.lose_disk(0);
    readmission::allow(&cluster.metadata, &Bookies::id(0)).await.expect("the bookie is known and stopped");
    cluster.start_bookie(0).await;
    slow.faults.delay(ADD, Duration::from_secs(1));
    writer.append(payload(10)).expect("the writer has not noticed the fence yet");
    failure(&mut writer).await;
    assert_eq!(writer.reader().last_entry().map(|last| last.0), Some(9), "nothing more was acknowledged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_writer_stays_fenced_after_all_its_bookies_were_replaced_by_empty_ones() {
    for entries in [0, 10] {
        let mut cluster = Cluster::start(3).await;
        let sleeper = Cluster::client(&cluster.metadata).await;
        let mut writer = sleeper.create(options()).await.expect("a ledger");
        if entries > 0 {
            append(&mut writer, 0..entries).await;
        }
        cluster.client.recover(writer.id(), b"").await.expect("closed");
        for bookie in 0..3 {
            cluster.stop(bookie).await;
            cluster.lose_disk(bookie);
            drain::forget_by_force(&cluster.metadata, &Bookies::id(bookie)).await.expect("it has stopped");
            cluster.start_bookie(bookie).await;
        }
        // Another ledger of the same client connects first, so that the writer's adds do not fail.
        until("the client has connected to all bookies", async || {
            let Ok(mut other) = sleeper.create(options()).await else { return false };
            other.append(payload(0)).expect("the ledger is new");
            matches!(other.next().await, Event::Confirmed { .. })
        })
        .await;
        writer.append(payload(entries)).expect("the writer has not noticed the fence yet");
        assert_eq!(writer.next().await, Event::Failed(LedgerError::Fenced(writer.id())), "{entries} entries");
    }
}

/// Regression test: Apache bookies with DbLedgerStorage never respond to the request for their entry list, so
/// every repair attempt timed out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_that_cannot_list_its_entries_receives_all_of_them() {
    let mut cluster = Cluster::start(3).await;
    let ledgers = [written(&cluster, options(), 40).await, written(&cluster, options(), 5).await];
    cluster.start_bookie(3).await;
    let mute = cluster.proxy(3).await;
    mute.faults.drop_v3_requests();
    let one = LedgerOptions { ensemble: 1, write_quorum: 1, ack_quorum: 1, ..options() };
    // This ledger is stored only on the bookie that cannot list its entries, so its repair must succeed
    // without another source.
    let alone = loop {
        let ledger = written(&cluster, one.clone(), 5).await;
        let record = cluster.client.metadata(ledger).await.expect("metadata");
        if record.last_segment().1[0] == Bookies::id(3) {
            break ledger;
        }
    };
    let mark = Mark { replicas: ["bookie-3".to_owned()].into(), ..Mark::default() };
    cluster.metadata.put(&mark_path(alone), mark.encode().into(), Expect::Missing).await.expect("marked");
    cluster.stop(0).await;

    let clock = ManualClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    let settings = Settings { copy_bytes_per_second: 0, ..without_delays() };
    let recovery = AutoRecovery::start(client, Bookies::id(1), settings).await.expect("started");
    for ledger in ledgers {
        until("replaced", async || {
            clock.advance(Duration::from_millis(100));
            let record = cluster.client.metadata(ledger).await.expect("metadata");
            record.segments.values().all(|ensemble| !ensemble.contains(&Bookies::id(0)))
        })
        .await;
        assert_complete(&cluster, ledger).await;
    }
    until("unmarked", async || {
        clock.advance(Duration::from_millis(100));
        !is_marked(&cluster.metadata, alone).await
    })
    .await;
    recovery.stop().await;
    assert!(cluster.metadata.get(&layout::bookie(&Bookies::id(3))).await.expect("read").is_some());
}

/// Regression test: entries of an older ledger with the same id were mistaken for replicas, and readers
/// received another topic's messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_with_an_older_ledger_of_the_same_id_receives_no_replicas() {
    let mut cluster = Cluster::start(3).await;
    let ledger = written(&cluster, options(), 20).await;
    cluster.start_bookie(3).await;
    for entry in (0..20).map(EntryId) {
        let header = BodyHeader { ledger_id: ledger, entry_id: entry, last_add_confirmed: None, length: 7 };
        cluster.write_directly(&Bookies::id(3), &header, b"another").await;
    }
    cluster.stop(0).await;
    let recovery = recovering(&cluster, 1, without_delays()).await;
    let is_postponed = async || recovery.metrics().render().contains("replication_worker_ledgers_waiting 1");
    until("the repair is postponed", is_postponed).await;
    let record = cluster.client.metadata(ledger).await.expect("metadata");
    assert!(!record.last_segment().1.contains(&Bookies::id(3)), "{record:?}");
    cluster.start_bookie(4).await;
    until("unmarked", async || !is_marked(&cluster.metadata, ledger).await).await;
    assert!(assert_complete(&cluster, ledger).await.last_segment().1.contains(&Bookies::id(4)));
    recovery.stop().await;
}
