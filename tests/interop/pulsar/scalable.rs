//! Tests Pulsar 5's client on scalable topics. `bench scalable` runs the same cases and longer ones, also
//! against Apache Pulsar.

use anyhow::Result;
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::{etcd, java, sample_or_full, scalable};

use super::{HEAP, run_in};

fn on_a_standalone(subjects: &[&str]) -> Result<()> {
    run_in(java::command_v5(HEAP), "pulsar-client-v5", scalable::MAIN, subjects)
}

/// Runs a test case that splits and merges segments many times.
fn with_many_changes(subject: &str) -> Result<()> {
    let jvm = java::command_v5(HEAP).map(|mut jvm| {
        jvm.arg(format!("-Dmagnetar.changes={}", sample_or_full(30, 200)));
        jvm
    });
    run_in(jvm, "pulsar-client-v5", scalable::MAIN, &[subject])
}

fn on_two_brokers(properties: &[&str], subjects: &[&str]) -> Result<()> {
    let what = format!("interop java/pulsar-client-v5 on two brokers {}", subjects.join(" "));
    let (etcd, mut jvm) = match etcd::program().and_then(|etcd| Ok((etcd, java::command_v5(HEAP)?))) {
        Ok(programs) => programs,
        Err(reason) => {
            println!("SKIPPED {what}: {reason}");
            return Ok(());
        }
    };
    jvm.args(properties);
    scalable::run(jvm, &mut Cluster::start(etcd, &Layout::local(2))?, subjects, |_| Ok(()))?;
    println!("RAN {what}");
    Ok(())
}

#[test]
fn subscriptions_and_checkpoints_lead_through_splits_and_merges() -> Result<()> {
    on_a_standalone(&["late", "away", "resume", "seek", "lost_ack", "namespace", "dead_letters"])
}

#[test]
fn more_stream_consumers_than_segments_all_get_a_share() -> Result<()> {
    on_a_standalone(&["buckets", "crowd"])
}

#[test]
fn many_changes_under_load_lose_repeat_and_reorder_nothing() -> Result<()> {
    with_many_changes("reshaping")
}

#[test]
#[ignore = "only `tests/run full` runs it"]
fn a_producer_that_is_busy_at_each_change_gets_all_its_receipts() -> Result<()> {
    with_many_changes("bursts")
}

#[test]
fn a_message_in_chunks_that_a_change_cuts_off_holds_nothing_up() -> Result<()> {
    on_a_standalone(&["chunks"])
}

#[test]
fn deduplication_drops_no_new_message_after_a_kill() -> Result<()> {
    on_a_standalone(&["deduplication"])
}

#[test]
fn regular_topics_migrate_under_their_clients_and_consumed_segments_leave() -> Result<()> {
    let all = ["migrate_plain", "migrate_partitioned", "forgetting"];
    on_two_brokers(&[], sample_or_full(&all[1..], &all[..]))
}

#[test]
#[ignore = "only `tests/run full` runs it"]
fn changes_go_on_while_brokers_are_killed() -> Result<()> {
    on_two_brokers(&["-Dmagnetar.changes=40", "-Dmagnetar.kills=2"], &["kills"])
}

#[test]
fn a_hundredfold_load_spreads_over_both_brokers_and_comes_together_again() -> Result<()> {
    on_two_brokers(&[], &["swell"])
}
