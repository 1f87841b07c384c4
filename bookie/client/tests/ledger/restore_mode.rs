//! Tests that ledgers which have moved since a backup of the metadata store are found again after its restore.

use crate::cluster::{Cluster, append, options, payload, payloads, read_all};
use crate::replication::{is_marked, until, written};
use bytes::Bytes;
use magnetar_common::metadata::{Expect, SharedMetadata};
use magnetar_common::{Environment, cluster, layout, restore_mode};
use magnetar_ledger::restore::Comparison;
use magnetar_ledger::{LedgerError, LedgerOptions};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::BodyHeader;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_test_bookies::Bookies;
use std::collections::BTreeSet;
use tokio::task::JoinSet;

const ENTRIES: u64 = 7;

#[derive(Clone, Copy, PartialEq)]
enum Writes {
    /// No entry confirms an earlier one.
    OneBurst,
    OneByOne,
}

fn two_replicas() -> LedgerOptions {
    LedgerOptions { ensemble: 2, write_quorum: 2, ack_quorum: 2, ..options() }
}

async fn start(count: usize) -> Cluster {
    let mut bookies = Bookies::start(0).await;
    cluster::initialize(&bookies.metadata, &*Environment::system().random).await.expect("a cluster");
    for number in 0..count {
        bookies.start_bookie(number).await;
    }
    Cluster::of(bookies).await
}

async fn open_ledger(cluster: &Cluster, options: LedgerOptions) -> LedgerId {
    let mut writer = cluster.client.create(options).await.expect("a ledger");
    append(&mut writer, 0..ENTRIES).await;
    writer.id()
}

/// Returns the numbers of the running bookies that the ledger does not list.
async fn spares(cluster: &Cluster, ledger: LedgerId) -> Vec<usize> {
    let spares = cluster.spares_of(ledger).await;
    (0..cluster.count()).filter(|number| spares.contains(&Bookies::id(*number))).collect()
}

fn header(ledger_id: LedgerId, entry: u64) -> BodyHeader {
    let length = payloads(entry + 1).iter().map(|payload| payload.len() as u64).sum();
    BodyHeader { ledger_id, entry_id: EntryId(entry), last_add_confirmed: EntryId(entry).prev(), length }
}

/// Closes the ledger and moves all its replicas as a rebalance does. Returns when the old bookies have dropped theirs.
async fn move_ledger(cluster: &Cluster, ledger: LedgerId, to: &[usize], writes: Writes) {
    cluster.client.recover(ledger, b"").await.expect("the ledger is closed");
    let mut record = cluster.client.metadata(ledger).await.expect("metadata");
    let ensemble = Vec::from_iter(to[..record.ensemble_size as usize].iter().copied().map(Bookies::id));
    for entry in 0..ENTRIES {
        let mut header = header(ledger, entry);
        if writes == Writes::OneBurst {
            header.last_add_confirmed = None;
        }
        for slot in entry..entry + u64::from(record.write_quorum) {
            let bookie = &ensemble[slot as usize % ensemble.len()];
            cluster.write_directly(bookie, &header, &payload(entry)).await;
        }
    }
    let old = record.segments.insert(EntryId::ZERO, ensemble).expect("the first segment");
    cluster.metadata.put(&ledger_path(ledger), record.encode(), Expect::Any).await.expect("put");
    for bookie in old {
        let notice = format!("{}/{ledger}", layout::moved_from(&bookie));
        cluster.metadata.put(&notice, Bytes::new(), Expect::Any).await.expect("put");
        until("the old copy is dropped", async || cluster.metadata.get(&notice).await == Ok(None)).await;
    }
}

/// Restores the backup while no server runs, and then starts all bookies except those that are `down`.
async fn restore(cluster: &mut Cluster, backup: SharedMetadata, down: &[usize]) -> JoinSet<()> {
    for number in 0..cluster.count() {
        cluster.stop(number).await;
    }
    cluster.metadata = backup;
    let up = Vec::from_iter((0..cluster.count()).filter(|number| !down.contains(number)));
    start_comparing(cluster, &up).await
}

async fn start_comparing(cluster: &mut Cluster, numbers: &[usize]) -> JoinSet<()> {
    for number in numbers {
        cluster.start_bookie(*number).await;
    }
    cluster.client = Cluster::client(&cluster.metadata).await;
    compare(cluster, numbers)
}

fn compare(cluster: &Cluster, numbers: &[usize]) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for number in numbers {
        let list_ledgers = cluster.bookie(*number).ledger_lister();
        tasks.spawn(Comparison::new(cluster.client.clone(), Bookies::id(*number), list_ledgers).run());
    }
    tasks
}

/// Begins the mode as an operator does.
async fn begin(cluster: &Cluster) {
    restore_mode::begin(&cluster.metadata, &Environment::system().clock, &BTreeSet::new())
        .await
        .expect("begun");
}

/// Waits until the mode waits for exactly these bookies. For none, it waits until the mode has ended.
async fn wait_for_pending(cluster: &Cluster, numbers: &[usize]) {
    let expected = BTreeSet::from_iter(numbers.iter().map(|number| Bookies::id(*number).to_string()));
    let clock = Environment::system().clock;
    let is_reached = async || match restore_mode::read(&cluster.metadata, &clock).await.expect("the mode") {
        Some(mode) => !numbers.is_empty() && mode.pending(&cluster.metadata).await.as_ref() == Ok(&expected),
        None => true,
    };
    until("the other bookies have compared their ledgers", &is_reached).await;
    let is_on = cluster.metadata.get(layout::RESTORE_MODE).await.expect("the mode").is_some();
    assert_eq!(is_on, !numbers.is_empty(), "the mode must be on while bookies are pending");
}

async fn recovered(cluster: &Cluster, ledger: LedgerId) -> Result<Vec<Bytes>, LedgerError> {
    let reader = cluster.client.recover(ledger, b"").await?;
    match reader.last_entry() {
        Some(last) => Ok(read_all(&reader, last.0).await),
        None => Ok(Vec::new()),
    }
}

async fn assert_recovery_waits(cluster: &Cluster, ledger: LedgerId) {
    let error = recovered(cluster, ledger).await.expect_err("the recovery must wait");
    assert!(error.to_string().contains("restore mode"), "{error}");
    assert_eq!(cluster.client.metadata(ledger).await.expect("metadata").state, LedgerState::InRecovery);
}

/// Moves an open ledger after a backup, restores the backup, and requires that a recovery finds every entry.
async fn assert_found_after_move(bookies: usize, options: LedgerOptions, writes: Writes) {
    let mut cluster = start(bookies).await;
    let ledger = open_ledger(&cluster, options).await;
    let backup = cluster.backup().await;
    move_ledger(&cluster, ledger, &spares(&cluster, ledger).await, writes).await;
    let _tasks = restore(&mut cluster, backup, &[]).await;
    wait_for_pending(&cluster, &[]).await;
    assert_eq!(recovered(&cluster, ledger).await, Ok(payloads(ENTRIES)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_ledger_with_one_burst_of_writes_is_found_after_a_restore() {
    assert_found_after_move(4, two_replicas(), Writes::OneBurst).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_ledger_is_found_among_more_than_sixteen_bookies() {
    assert_found_after_move(17, two_replicas(), Writes::OneByOne).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_ledger_is_found_although_no_bookie_has_all_its_entries() {
    assert_found_after_move(6, LedgerOptions { write_quorum: 2, ..options() }, Writes::OneByOne).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_ledger_is_not_closed_as_empty_while_its_new_bookies_are_down() {
    let mut cluster = start(4).await;
    let ledger = open_ledger(&cluster, two_replicas()).await;
    let backup = cluster.backup().await;
    let new = spares(&cluster, ledger).await;
    move_ledger(&cluster, ledger, &new, Writes::OneByOne).await;
    let _tasks = restore(&mut cluster, backup, &new).await;
    wait_for_pending(&cluster, &new).await;
    assert_recovery_waits(&cluster, ledger).await;

    // One replica is enough to open the ledger.
    let _first = start_comparing(&mut cluster, &new[..1]).await;
    wait_for_pending(&cluster, &new[1..]).await;
    assert_eq!(recovered(&cluster, ledger).await, Ok(payloads(ENTRIES)));
    assert!(is_marked(&cluster.metadata, ledger).await, "the second replica must be restored");
    let _second = start_comparing(&mut cluster, &new[1..]).await;
    wait_for_pending(&cluster, &[]).await;
    assert!(cluster.spares_of(ledger).await.iter().all(|bookie| *bookie != Bookies::id(new[1])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mode_waits_for_bookies_that_joined_after_the_backup_and_lists_their_closed_ledgers() {
    let mut cluster = start(2).await;
    let ledger = written(&cluster, two_replicas(), ENTRIES).await;
    let backup = cluster.backup().await;
    let new = [2, 3];
    for number in new {
        cluster.start_bookie(number).await;
    }
    move_ledger(&cluster, ledger, &new, Writes::OneByOne).await;
    let _old = restore(&mut cluster, backup, &new).await;
    wait_for_pending(&cluster, &new).await;
    assert_eq!(cluster.client.is_gone(ledger).await, Ok(false), "a topic must not skip the ledger");
    let _new = start_comparing(&mut cluster, &new).await;
    wait_for_pending(&cluster, &[]).await;
    assert_eq!(spares(&cluster, ledger).await, [0, 1]);
    assert_eq!(recovered(&cluster, ledger).await, Ok(payloads(ENTRIES)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_a_writer_added_to_other_bookies_after_the_backup_are_not_cut_off() {
    let cluster = start(4).await;
    let ledger = open_ledger(&cluster, two_replicas()).await;
    let new = spares(&cluster, ledger).await;
    for number in &new {
        cluster.write_directly(&Bookies::id(*number), &header(ledger, ENTRIES), &payload(ENTRIES)).await;
    }
    begin(&cluster).await;
    assert_recovery_waits(&cluster, ledger).await;
    let _tasks = compare(&cluster, &[0, 1, 2, 3]);
    wait_for_pending(&cluster, &[]).await;
    assert_eq!(recovered(&cluster, ledger).await, Ok(payloads(ENTRIES + 1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_ledger_with_the_same_id_is_not_taken_for_a_moved_one() {
    let cluster = start(3).await;
    let ledger = open_ledger(&cluster, two_replicas()).await;
    let spare = cluster.spares_of(ledger).await.remove(0);
    for entry in 0..ENTRIES + 3 {
        cluster.write_directly(&spare, &header(ledger, entry), b"another").await;
    }
    begin(&cluster).await;
    let _tasks = compare(&cluster, &[0, 1, 2]);
    wait_for_pending(&cluster, &[]).await;
    assert_eq!(recovered(&cluster, ledger).await, Ok(payloads(ENTRIES)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_bookie_holds_up_only_empty_ledgers_from_the_backup_until_an_operator_ends_the_mode() {
    let cluster = start(3).await;
    let filled = open_ledger(&cluster, two_replicas()).await;
    let empty = cluster.client.create(two_replicas()).await.expect("a ledger").id();
    begin(&cluster).await;
    let _tasks = compare(&cluster, &[0, 1]);
    wait_for_pending(&cluster, &[2]).await;
    until("the client sees the mode", async || cluster.client.is_in_restore_mode()).await;

    assert_eq!(recovered(&cluster, filled).await, Ok(payloads(ENTRIES)));
    let new = cluster.client.create(two_replicas()).await.expect("a ledger").id();
    assert_eq!(recovered(&cluster, new).await, Ok(Vec::new()));
    assert_recovery_waits(&cluster, empty).await;

    restore_mode::end(&cluster.metadata).await.expect("ended");
    assert_eq!(recovered(&cluster, empty).await, Ok(Vec::new()));
    until("the client sees the end of the mode", async || !cluster.client.is_in_restore_mode()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_restart_nor_a_forgotten_bookie_is_taken_for_a_restore() {
    let mut cluster = start(2).await;
    written(&cluster, two_replicas(), ENTRIES).await;
    for number in 0..2 {
        cluster.stop(number).await;
    }
    cluster.start_bookie(0).await;
    cluster.metadata.delete(&layout::cookie(&Bookies::id(1)), Expect::Any).await.expect("forgotten");
    let started = cluster.try_start_bookie(1).await;
    assert!(started.is_err(), "a forgotten bookie must not rejoin with its data");
    assert_eq!(cluster.metadata.get(layout::RESTORE_MODE).await, Ok(None));
}
