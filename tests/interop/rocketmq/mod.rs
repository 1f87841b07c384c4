//! Tests RocketMQ's clients on Magnetar. Each test runs one Python suite next to this file, which starts its own processes.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

#[test]
fn the_java_clients_and_mqadmin_run_unchanged() -> Result<()> {
    run_suite("interop/rocketmq", "java", variable("MAGNETAR_ROCKETMQ").map(drop))
}

#[test]
fn a_queue_is_a_partition_with_permissions_backups_and_a_diagnosis() -> Result<()> {
    run_suite("interop/rocketmq", "features", Ok(()))
}

#[test]
fn messages_reach_only_the_clients_that_may_see_them() -> Result<()> {
    run_suite("interop/rocketmq", "isolation", Ok(()))
}

#[test]
fn no_acknowledged_delayed_or_committed_message_is_lost_when_brokers_are_killed() -> Result<()> {
    run_suite("interop/rocketmq", "cluster", etcd::program().map(drop))
}
