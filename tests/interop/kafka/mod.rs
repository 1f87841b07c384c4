//! Kafka's clients and tools on Magnetar's topics. One test for each Python suite beside this file, which starts its own processes.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

fn run(suite: &str, needs: Result<(), String>) -> Result<()> {
    run_suite("interop/kafka", suite, needs)
}

#[test]
fn records_are_stored_once_and_read_by_the_clients_of_both_protocols() -> Result<()> {
    run("records", Ok(()))
}

#[test]
fn groups_share_partitions_and_keep_their_offsets() -> Result<()> {
    run("groups", Ok(()))
}

#[test]
fn members_keep_their_partitions_over_restarts_and_changes_of_protocol() -> Result<()> {
    run("membership", Ok(()))
}

#[test]
fn topics_are_administered_and_keep_what_their_configuration_says() -> Result<()> {
    run("topics", Ok(()))
}

#[test]
fn a_deletion_leaves_nothing_behind_while_clients_are_connected() -> Result<()> {
    run("deletion", etcd::program().map(drop))
}

#[test]
fn a_role_of_kafkas_does_no_more_than_it_may() -> Result<()> {
    run("rights", Ok(()))
}

#[test]
fn repeated_batches_and_bad_input_harm_no_topic() -> Result<()> {
    run("wire", Ok(()))
}

#[test]
fn kafkas_own_client_and_tools_work() -> Result<()> {
    run("java", variable("MAGNETAR_KAFKA").map(drop))
}

#[test]
fn each_record_comes_once_while_brokers_and_bookies_are_killed() -> Result<()> {
    run("cluster", variable("MAGNETAR_KAFKA").and(etcd::program()).map(drop))
}
