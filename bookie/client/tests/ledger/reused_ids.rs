//! Tests that ledgers are not mixed when a metadata store is restored from a backup and allocates ids that
//! bookies already hold.

use crate::cluster::{Cluster, append, confirmed, failure, options, payload, payloads, read_all};
use crate::proxy::READ;
use crate::replication::{assert_complete, recovering, until, without_delays, written};
use bytes::Bytes;
use magnetar_common::bookies::{self, Bookies as Registered};
use magnetar_common::metadata::MetadataError;
use magnetar_ledger::{Client, LedgerError, LedgerOptions, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::BodyHeader;
use std::time::Duration;

fn foreign(number: u64) -> Bytes {
    Bytes::from(format!("another ledger's entry {number}"))
}

async fn write_foreign(client: &Client, entries: u64) -> LedgerId {
    let mut writer = client.create(options()).await.expect("a ledger");
    for number in 0..entries {
        writer.append(foreign(number)).expect("open");
    }
    confirmed(&mut writer, entries - 1).await;
    writer.id()
}

/// Recovers a ledger and returns all its payloads.
async fn recovered(cluster: &Cluster, id: LedgerId) -> Vec<Bytes> {
    let reader = cluster.client.recover(id, b"").await.expect("recovered");
    match reader.last_entry() {
        Some(last) => read_all(&reader, last.0).await,
        None => Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ledgers_made_after_a_restore_hold_their_own_entries_and_no_others() {
    let mut cluster = Cluster::start(3).await;
    let before = write_foreign(&cluster.client, 1).await;
    let backup = cluster.backup().await;
    for _ in 0..4 {
        write_foreign(&cluster.client, 10).await;
    }
    cluster.restore(backup).await;
    for _ in 0..6 {
        let mut writer = cluster.client.create(options()).await.expect("a ledger");
        let id = writer.id();
        append(&mut writer, 0..5).await;
        drop(writer);
        assert_eq!(recovered(&cluster, id).await, payloads(5), "ledger {id}");
    }
    assert_eq!(recovered(&cluster, before).await, [foreign(0)], "a ledger from before the backup is intact");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_ledger_made_after_a_restore_stays_empty() {
    let mut cluster = Cluster::start(3).await;
    let backup = cluster.backup().await;
    write_foreign(&cluster.client, 10).await;
    cluster.restore(backup).await;
    let id = cluster.client.create(options()).await.expect("a ledger").id();
    assert_eq!(recovered(&cluster, id).await, [] as [Bytes; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_id_range_starts_even_if_the_first_ledgers_since_the_backup_are_deleted() {
    let mut cluster = Cluster::start(3).await;
    let backup = cluster.backup().await;
    // Allocating ids without using them simulates ledgers that were deleted and garbage-collected on every
    // bookie.
    for _ in 0..50 {
        cluster.client.new_id().await.expect("an id");
    }
    let lost = write_foreign(&cluster.client, 1).await;
    cluster.restore(backup).await;
    let id = cluster.client.new_id().await.expect("an id");
    assert!(id.0 >> 32 > 0, "{id} is in the same range as the reused id {lost}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_that_others_take_at_the_same_time_are_no_sign_of_a_restore() {
    let cluster = Cluster::start(3).await;
    for _ in 0..20 {
        let others = Cluster::client(&cluster.metadata).await;
        let late = Cluster::client(&cluster.metadata).await;
        let (_, id) = tokio::join!(write_foreign(&others, 1), late.new_id());
        assert_eq!(id.expect("an id").0 >> 32, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_with_an_unchecked_id_is_never_created() {
    let cluster = Cluster::start(3).await;
    let asked = cluster.client.create(options()).await.expect("a ledger").id();
    let draft = cluster.client.draft(LedgerId(asked.0 + 7), options()).expect("there are enough bookies");
    let made = cluster.metadata.transact(vec![draft.put()]).await;
    assert!(matches!(made, Err(MetadataError::Conflict { .. })), "{made:?}");
}

/// Returns a writer whose only spare bookie holds an entry of a different ledger with the same id.
async fn with_conflicting_spare(cluster: &Cluster, options: LedgerOptions) -> Writer {
    let mut writer = cluster.client.create(options).await.expect("a ledger");
    append(&mut writer, 0..10).await;
    for spare in cluster.spares_of(writer.id()).await {
        write_directly(cluster, &spare, writer.id(), 3, &foreign(3)).await;
    }
    writer
}

/// Writes one entry directly to a bookie, with the ledger length that the preceding test payloads add up to.
async fn write_directly(
    cluster: &Cluster,
    bookie: &magnetar_proto_bookkeeper::BookieId,
    ledger_id: LedgerId,
    entry: u64,
    payload: &[u8],
) {
    let length = payloads(entry).iter().map(|before| before.len() as u64).sum::<u64>() + payload.len() as u64;
    let last_add_confirmed = entry.checked_sub(1).map(EntryId);
    let header = BodyHeader { ledger_id, entry_id: EntryId(entry), last_add_confirmed, length };
    cluster.write_directly(bookie, &header, payload).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_large_cluster_the_ensemble_reveals_an_id_that_is_in_use() {
    let cluster = Cluster::start(17).await;
    let reserve_used_id = async || {
        let id = cluster.client.reserve_id().await.expect("an id");
        // Every ensemble of three includes one of these bookies.
        for number in 0..15 {
            write_directly(&cluster, &magnetar_test_bookies::Bookies::id(number), id, 0, &foreign(0)).await;
        }
        id
    };
    let id = reserve_used_id().await;
    assert!(cluster.client.create_as(id, options()).await.expect("a response").is_none());
    assert!(cluster.client.draft_reserved(reserve_used_id().await, options()).await.is_err());

    let mut writer = cluster.client.create(options()).await.expect("a ledger");
    append(&mut writer, 0..5).await;
    assert_eq!(recovered(&cluster, writer.id()).await, payloads(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_with_another_ledger_of_the_same_id_is_never_a_replacement() {
    let mut cluster = Cluster::start(4).await;
    let mut writer = with_conflicting_spare(&cluster, options()).await;
    let refused = cluster.spares_of(writer.id()).await;
    cluster.stop_first_of(&writer).await;
    append(&mut writer, 10..20).await;
    cluster.start_bookie(4).await;
    let mut number = 20;
    while cluster.client.metadata(writer.id()).await.expect("metadata").segments.len() < 2 {
        append(&mut writer, number..number + 1).await;
        number += 1;
    }
    assert_eq!(cluster.spares_of(writer.id()).await, refused);
    let id = writer.id();
    drop(writer);
    assert_eq!(recovered(&cluster, id).await, payloads(number));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_another_bookie_a_writer_ends_rather_than_mix_two_ledgers() {
    let mut cluster = Cluster::start(3).await;
    let both = LedgerOptions { ensemble: 2, write_quorum: 2, ack_quorum: 2, ..options() };
    let mut writer = with_conflicting_spare(&cluster, both).await;
    cluster.stop_first_of(&writer).await;
    writer.append(payload(10)).expect("open");
    assert!(matches!(failure(&mut writer).await, LedgerError::NotEnoughBookies { .. }));
}

/// Creates a ledger whose recovery needs the spare bookie: its last entry is on only one of its two bookies,
/// and the other one is stopped.
async fn to_be_recovered_elsewhere(cluster: &mut Cluster) -> LedgerId {
    let both = LedgerOptions { ensemble: 2, write_quorum: 2, ack_quorum: 2, ..options() };
    let mut writer = cluster.client.create(both).await.expect("a ledger");
    append(&mut writer, 0..10).await;
    let record = cluster.client.metadata(writer.id()).await.expect("metadata");
    write_directly(cluster, &record.last_segment().1[1], writer.id(), 10, &payload(10)).await;
    cluster.stop_first_of(&writer).await;
    writer.id()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_goes_on_where_an_earlier_one_has_left_copies() {
    let mut cluster = Cluster::start(3).await;
    let id = to_be_recovered_elsewhere(&mut cluster).await;
    let third = cluster.spares_of(id).await.remove(0);
    write_directly(&cluster, &third, id, 10, &payload(10)).await;
    assert_eq!(recovered(&cluster, id).await, payloads(11));
    assert!(cluster.spares_of(id).await.is_empty());
}

/// A bookie that is in one of the ledger's ensembles is not asked about the id, so nothing else rules it out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_fails_instead_of_alternating_between_bookies_that_are_down_but_registered() {
    let mut cluster = Cluster::start(3).await;
    let both = LedgerOptions { ensemble: 2, write_quorum: 2, ack_quorum: 2, ..options() };
    let mut writer = cluster.client.create(both).await.expect("a ledger");
    append(&mut writer, 0..5).await;
    let registered = Registered::read(&cluster.metadata).await.expect("the bookies");
    cluster.stop_first_of(&writer).await;
    append(&mut writer, 5..10).await;
    let record = cluster.client.metadata(writer.id()).await.expect("metadata");
    write_directly(&cluster, &record.last_segment().1[1], writer.id(), 10, &payload(10)).await;
    cluster.stop_first_of(&writer).await;
    let lease = cluster.metadata.grant_lease(Duration::MAX).await.expect("a lease");
    for (bookie, info) in registered.writable() {
        bookies::register(&cluster.metadata, bookie, info, lease.id()).await.expect("registered");
    }
    let id = writer.id();
    let client = Cluster::client(&cluster.metadata).await;
    let failed = client.recover(id, b"").await.err();
    assert!(matches!(failed, Some(LedgerError::NotEnoughBookies { .. })), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_writes_nothing_to_a_bookie_that_holds_another_ledger_of_that_number() {
    let mut cluster = Cluster::start(3).await;
    let id = to_be_recovered_elsewhere(&mut cluster).await;
    let third = cluster.spares_of(id).await.remove(0);
    write_directly(&cluster, &third, id, 10, &foreign(10)).await;
    let refused = cluster.client.recover(id, b"").await.err();
    assert!(matches!(refused, Some(LedgerError::NotEnoughBookies { .. })), "{refused:?}");
    // After the stopped bookie restarts, recovery returns exactly the ledger's own entries.
    let away = (0..3).find(|number| !cluster.is_running(*number)).expect("stopped");
    cluster.start_bookie(away).await;
    let all = loop {
        match cluster.client.recover(id, b"").await {
            Ok(reader) => break read_all(&reader, 10).await,
            Err(LedgerError::NotEnoughBookies { .. }) => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(all, payloads(11));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bookie_whose_entries_all_lie_behind_the_end_of_a_ledger_receives_its_replicas() {
    let mut cluster = Cluster::start(4).await;
    let id = written(&cluster, options(), 30).await;
    let spare = cluster.spares_of(id).await.remove(0);
    write_directly(&cluster, &spare, id, 30, &payload(30)).await;
    let lost = (0..4).find(|number| magnetar_test_bookies::Bookies::id(*number) != spare).expect("a member");
    cluster.stop(lost).await;
    let recovery = recovering(&cluster, (lost + 1) % 4, without_delays()).await;
    until("the spare bookie is a member", async || !cluster.spares_of(id).await.contains(&spare)).await;
    assert_complete(&cluster, id).await;
    recovery.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_first_ledgers_checks_the_counter_once() {
    let cluster = Cluster::start(3).await;
    let proxy = cluster.proxy(0).await;
    let mut reads = Vec::new();
    for ledgers in [1, 50] {
        let client = Cluster::client(&cluster.metadata).await;
        let before = proxy.faults.seen(READ);
        futures::future::try_join_all((0..ledgers).map(|_| client.create(options()))).await.expect("ledgers");
        reads.push(proxy.faults.seen(READ) - before);
    }
    assert!(reads[1] < 2 * reads[0], "{reads:?}");
}

/// A closing topic waits for the writes of its cursors one by one, and polls no other meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_creation_that_is_no_longer_polled_holds_up_no_other() {
    let cluster = Cluster::start(3).await;
    let proxy = cluster.proxy(0).await;
    let client = Cluster::client(&cluster.metadata).await;
    let before = proxy.faults.seen(READ);
    let mut first = Box::pin(client.create(options()));
    while proxy.faults.seen(READ) == before {
        assert!(futures::poll!(&mut first).is_pending(), "the counter is checked before a ledger is created");
        tokio::task::yield_now().await;
    }
    let second = tokio::time::timeout(Duration::from_secs(20), client.create(options())).await;
    second.expect("the creation should not wait for the first one").expect("a ledger");
}
