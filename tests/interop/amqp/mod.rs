//! Tests RabbitMQ's clients on Magnetar. Each test runs one Python suite next to this file, which starts its own processes.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

#[test]
fn queues_and_exchanges_behave_as_rabbitmqs_do() -> Result<()> {
    run_suite("interop/amqp", "model", Ok(()))
}

#[test]
fn frames_and_refusals_are_those_that_each_client_expects() -> Result<()> {
    run_suite("interop/amqp", "wire", Ok(()))
}

#[test]
fn a_queue_is_a_topic_with_permissions_backups_and_a_management_api() -> Result<()> {
    run_suite("interop/amqp", "features", Ok(()))
}

#[test]
fn a_client_stays_within_its_permissions_and_its_namespaces_policies() -> Result<()> {
    run_suite("interop/amqp", "isolation", Ok(()))
}

#[test]
fn users_permissions_and_policies_work_as_in_rabbitmq() -> Result<()> {
    run_suite("interop/amqp", "access", variable("MAGNETAR_RABBITMQ").map(drop))
}

#[test]
fn the_backlog_of_a_rabbitmq_moves_in() -> Result<()> {
    run_suite("interop/amqp", "migration", variable("MAGNETAR_RABBITMQ").map(drop))
}

#[test]
fn tools_read_back_what_they_have_written_through_the_management_api() -> Result<()> {
    run_suite("interop/amqp", "management", Ok(()))
}

#[test]
fn each_binding_has_its_own_record() -> Result<()> {
    run_suite("interop/amqp", "bindings", Ok(()))
}

#[test]
fn queues_keep_working_while_their_tenants_memory_is_scarce() -> Result<()> {
    run_suite("interop/amqp", "memory", Ok(()))
}

#[test]
fn no_confirmed_message_is_lost_when_queues_move_or_their_brokers_are_killed() -> Result<()> {
    run_suite("interop/amqp", "cluster", etcd::program().map(drop))
}

#[test]
fn large_messages_pass_through_a_cluster_and_reach_the_readers_of_other_protocols() -> Result<()> {
    run_suite("interop/amqp", "large", etcd::program().map(drop))
}

#[test]
fn celery_runs_tasks_and_controls_its_workers() -> Result<()> {
    run_suite("interop/amqp", "celery", Ok(()))
}
