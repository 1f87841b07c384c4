//! Tests that open topics keep working while etcd is down for longer than any lease, or repeatedly loses its
//! leader.

use super::{Run, rounds};
use anyhow::{Context, Result, ensure};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{CommandLookupTopic, ServerError};
use magnetar_tests::cluster::Layout;
use magnetar_tests::env_number;
use magnetar_tests::raw::Connection;
use magnetar_tests::site::Site;
use magnetar_tests::wait;
use std::time::Duration;

/// Seconds of outage in CI. Longer than a lease and than the timeout of an etcd operation.
const OUTAGE_FOR_CI: u64 = 12;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "only `tests/run full` runs it"]
async fn open_topics_accept_messages_while_etcd_is_down_and_everything_resumes() -> Result<()> {
    let Some(mut run) = Run::start("etcd-down", 10).await? else { return Ok(()) };
    let outage = Duration::from_secs(env_number("MAGNETAR_CHAOS_OUTAGE_S", OUTAGE_FOR_CI));
    let from = run.now();
    run.cluster.etcd.kill()?;
    while run.now() < from + outage {
        run.wait_for_receipts(20).await;
    }
    for broker in &run.cluster.brokers {
        let refused = lookup_of_a_new_topic(&broker.address)?;
        let retried = refused == Some(ServerError::MetadataError);
        ensure!(retried, "a lookup without etcd: {refused:?}");
    }
    run.wait_for_receipts(20).await;
    let during = run.now();
    run.cluster.etcd.restart()?;
    run.cluster.wait_for_brokers();
    run.wait_for_receipts(20).await;
    let longest = undisturbed(&run, from, during)?;
    println!("chaos/etcd-down: {outage:?} without etcd, longest time without a receipt {longest:?}");
    for broker in &run.cluster.brokers {
        let response = lookup_of_a_new_topic(&broker.address)?;
        ensure!(response.is_none(), "a lookup after etcd has come back: {response:?}");
    }
    run.record_gaps(from)?;
    run.finish().await.map(drop)
}

/// Returns the longest time that any producer went without a receipt. Fails if a producer had to reconnect.
fn undisturbed(run: &Run, from: Duration, until: Duration) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for publisher in &run.publishers {
        let log = publisher.log();
        longest = longest.max(log.longest_gap(from, until));
        let error = log.errors.iter().find(|(at, _)| *at >= from && *at < until);
        ensure!(error.is_none(), "{}: {error:?} without etcd's leader", publisher.topic);
    }
    Ok(longest)
}

/// Looks up a topic that was never used, and returns the error code of the response, if any.
fn lookup_of_a_new_topic(address: &str) -> Result<Option<ServerError>> {
    let mut connection = Connection::connect(address)?;
    connection.send(CommandLookupTopic {
        topic: "persistent://public/default/never-seen-before".into(),
        request_id: 1,
        ..Default::default()
    })?;
    connection.expect(|frame| match frame.command {
        Command::LookupTopicResponse(response) => Some(response.error.map(|_| response.error())),
        _ => None,
    })
}

/// Number of leader kills in CI.
const KILLS_FOR_CI: usize = 2;
const KILL_INTERVAL_FOR_CI: Duration = Duration::from_secs(6);
/// Interval between kills in the full run. With it, `MAGNETAR_CHAOS_ROUNDS=10` takes five minutes.
const KILL_INTERVAL: Duration = Duration::from_secs(30);

/// Timeout for an etcd leader election, which normally takes about a second.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_topics_accept_messages_while_etcd_repeatedly_loses_its_leader() -> Result<()> {
    let layout = Layout { etcd: vec![Site::local(); 3], ..Layout::local(2) };
    let Some(mut run) = Run::start_as("etcd-leader", &layout, 10).await? else { return Ok(()) };
    let rounds = rounds(0);
    let (kills, interval) =
        if rounds == 0 { (KILLS_FOR_CI, KILL_INTERVAL_FOR_CI) } else { (rounds, KILL_INTERVAL) };
    let from = run.now();
    for _ in 0..kills {
        let began = run.now();
        let leader = wait::until("a leader", ELECTION_TIMEOUT, || run.cluster.etcd.leader());
        run.cluster.etcd.kill_member(leader)?;
        let next = wait::until("another leader", ELECTION_TIMEOUT, || run.cluster.etcd.leader());
        ensure!(next != leader, "the killed member is still the leader");
        run.cluster.etcd.restart_member(leader)?;
        while run.now() < began + interval {
            run.wait_for_receipts(20).await;
        }
    }
    let until = run.now();
    let longest = undisturbed(&run, from, until)?;
    println!(
        "chaos/etcd-leader: {kills} leaders killed in {:?}, longest time without a receipt {longest:?}",
        until - from
    );
    run.cluster.wait_for_brokers();
    let known = run.cluster.brokers.first().context("a broker")?;
    let response = lookup_of_a_new_topic(&known.address)?;
    ensure!(response.is_none(), "a lookup after the leader kills: {response:?}");
    run.finish().await.map(drop)
}
