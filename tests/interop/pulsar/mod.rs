//! Tests the official Java clients against a real standalone. Each test runs a group of cases, and each case
//! is a class in `magnetar.pulsar`.
//!
//! `tests/run` builds the Java programs in `interop/java` and sets MAGNETAR_JAVA and MAGNETAR_JAVA_V5.
//! Without them, the tests print the reason and are skipped.

mod scalable;

use std::process::Command;

use anyhow::{Context, Result};
use magnetar_tests::process::Standalone;
use magnetar_tests::{driver, java, sample_or_full};

const HEAP: &str = "-Xmx512m";

fn run(subjects: &[&str]) -> Result<()> {
    let program = java::built().map(|built| java::command(&built, HEAP));
    run_in(program, "pulsar-client", "magnetar.pulsar.Main", subjects)
}

fn run_in(program: Result<Command, String>, client: &str, main: &str, subjects: &[&str]) -> Result<()> {
    let what = [&[client], subjects].concat().join(" ");
    let mut program = match program {
        Ok(program) => program,
        Err(reason) => {
            println!("SKIPPED interop java/{what}: {reason}");
            return Ok(());
        }
    };
    let dir = tempfile::tempdir()?;
    let mut standalone = Standalone::start(dir.path())?;
    program.arg(main).args([standalone.service_url(), standalone.http_url()]).args(subjects);
    driver::run(&mut program, &mut standalone).with_context(|| format!("java {subjects:?}"))?;
    println!("RAN interop java/{what}");
    Ok(())
}

#[test]
fn messages_come_once_acknowledged_and_again_if_not() -> Result<()> {
    run(&["redelivery", "dead_letters", "batch_index", "delays"])
}

#[test]
fn keys_stay_in_order_at_one_consumer() -> Result<()> {
    run(&["key_shared"])
}

#[test]
fn several_topics_are_consumed_as_one() -> Result<()> {
    run(&["patterns", "partitions"])
}

#[test]
fn readers_and_consumers_go_where_they_are_told() -> Result<()> {
    run(&["positions"])
}

#[test]
fn producers_share_a_topic_as_they_asked_for() -> Result<()> {
    run(&["access_modes"])
}

#[test]
fn the_messages_and_acknowledgements_of_a_transaction_take_effect_together() -> Result<()> {
    run(&["transactions"])
}

#[test]
fn a_transaction_of_the_client_of_pulsar_5_spans_regular_topics_and_splits() -> Result<()> {
    run_in(
        java::command_v5(HEAP),
        "pulsar-client-v5 transactions",
        "magnetar.pulsar.SegmentTransactions",
        &[],
    )
}

#[test]
fn large_and_encrypted_messages_come_back_whole() -> Result<()> {
    run(&["chunks", "encryption"])
}

#[test]
fn deduplication_drops_only_repeated_messages_also_after_a_kill() -> Result<()> {
    run(&["deduplication", "replicator"])
}

#[test]
fn schemas_evolve_as_far_as_readers_and_writers_agree() -> Result<()> {
    run(&["schemas", "values"])
}

#[test]
fn a_compacted_topic_shows_the_newest_of_each_key() -> Result<()> {
    run(&["compaction"])
}

#[test]
fn consumers_come_and_go_and_nothing_is_lost_stuck_or_reordered() -> Result<()> {
    run(&["churn"])
}

#[test]
fn the_client_of_pulsar_5_sees_regular_topics_as_segments() -> Result<()> {
    run_in(java::command_v5(HEAP), "pulsar-client-v5", "magnetar.pulsar.Segments", &[])
}

/// The `positions` case is excluded. After a seek, a 5.0.1 consumer may not receive the messages that it had
/// just acknowledged, even from Apache's broker.
#[test]
fn the_classic_client_of_pulsar_5_passes_as_well() -> Result<()> {
    let subjects =
        ["redelivery", "key_shared", "patterns", "partitions", "access_modes", "schemas", "compaction"];
    let subjects = sample_or_full(&["redelivery", "partitions", "schemas"][..], &subjects);
    run_in(java::command_v5(HEAP), "pulsar-client 5", "magnetar.pulsar.Main", subjects)
}
