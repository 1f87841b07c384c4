//! Tests what operators do by hand: finding a message, running `topics why`, making mistakes and using the
//! console. Each test runs one Python suite next to this file, which starts its own processes and sets up its
//! cases with the official client.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

fn run(suite: &str, needs: Result<(), String>) -> Result<()> {
    run_suite("journeys", suite, needs)
}

#[test]
fn messages_are_found_and_decoded_without_a_trace() -> Result<()> {
    run("browse", Ok(()))
}

#[test]
fn a_bookie_that_is_not_what_it_seems_costs_no_message() -> Result<()> {
    run("identity", etcd::program().map(drop))
}

#[test]
fn messages_are_edited_and_dead_letters_replayed() -> Result<()> {
    run("edit", Ok(()))
}

#[test]
fn replicated_messages_arrive_once_and_in_order() -> Result<()> {
    run("replication", Ok(()))
}

#[test]
fn a_namespace_moves_in_with_its_messages_and_positions() -> Result<()> {
    run("migration", Ok(()))
}

#[test]
fn a_namespace_moves_in_from_apache_pulsar_and_its_clients_follow() -> Result<()> {
    let is_full =
        variable("MAGNETAR_TEST_FULL").map_err(|_| "only `tests/run full` fetches Pulsar 5".to_owned());
    run("apache_migration", is_full.and(variable("MAGNETAR_PULSAR_SERVER")).map(drop))
}

#[test]
fn why_names_the_cause_that_was_staged() -> Result<()> {
    run("why", Ok(()))
}

#[test]
fn mistakes_are_answered_with_the_next_step() -> Result<()> {
    run("mistakes", Ok(()))
}

#[test]
fn lists_doctor_bundle_and_contexts_report_the_actual_state() -> Result<()> {
    run("tools", Ok(()))
}

#[test]
fn a_role_sees_no_more_than_it_may() -> Result<()> {
    run("rights", Ok(()))
}

#[test]
fn users_and_rules_are_managed_from_the_command_line() -> Result<()> {
    run("users", etcd::program().map(drop))
}

#[test]
fn the_console_signs_on_through_an_openid_provider() -> Result<()> {
    run("sign_on", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn any_broker_answers_for_the_whole_cluster() -> Result<()> {
    run("cluster", etcd::program().map(drop))
}

#[test]
fn the_console_works_in_a_browser() -> Result<()> {
    run("console", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn every_action_of_the_console_works_for_an_allowed_role_and_for_no_other() -> Result<()> {
    run("actions", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn readers_of_every_protocol_are_listed_reset_and_deleted() -> Result<()> {
    run("readers", etcd::program().map(drop))
}

#[test]
fn the_console_serves_the_users_of_kafka_and_amqp() -> Result<()> {
    run("protocol_pages", variable("MAGNETAR_CHROMIUM").map(drop))
}

#[test]
fn a_stock_websocket_client_publishes_and_consumes() -> Result<()> {
    run("websocket", etcd::program().map(drop))
}

#[test]
fn metrics_logs_and_traces_show_what_happened() -> Result<()> {
    run("monitoring", etcd::program().map(drop))
}

#[test]
fn prometheus_fires_each_alert_for_its_cause() -> Result<()> {
    run("alerts", etcd::program().and(variable("MAGNETAR_PROMETHEUS")).map(drop))
}

#[test]
fn a_healthy_system_fills_each_panel_and_raises_no_alert() -> Result<()> {
    run("dashboards", etcd::program().and(variable("MAGNETAR_PROMETHEUS")).map(drop))
}

#[test]
fn both_metrics_endpoints_have_lags_and_queue_lengths() -> Result<()> {
    run("metrics", etcd::program().and(variable("MAGNETAR_PROMETHEUS")).map(drop))
}

#[test]
fn lost_disks_are_reported_repaired_and_replaced() -> Result<()> {
    run("repair", etcd::program().map(drop))
}

#[test]
fn lost_entries_can_be_accepted_or_deleted() -> Result<()> {
    run("losses", etcd::program().map(drop))
}

#[test]
fn added_bookies_and_brokers_get_their_share() -> Result<()> {
    run("scaling", etcd::program().map(drop))
}

#[test]
fn unread_messages_are_kept_and_their_removal_is_reported() -> Result<()> {
    run("unread", etcd::program().map(drop))
}

#[test]
fn offloaded_ledgers_are_read_and_deleted_like_all_others() -> Result<()> {
    run("offload", etcd::program().and(variable("MAGNETAR_SEAWEEDFS")).map(drop))
}

#[test]
fn a_backup_restores_messages_positions_and_definitions() -> Result<()> {
    run("backup", etcd::program().and(variable("MAGNETAR_SEAWEEDFS")).map(drop))
}

#[test]
fn files_and_settings_are_read_as_people_write_them() -> Result<()> {
    run("files", etcd::program().map(drop))
}

#[test]
fn the_rest_api_agrees_with_its_openapi_description() -> Result<()> {
    run("openapi", Ok(()))
}

#[test]
fn clusters_of_earlier_releases_are_upgraded_and_rolled_back_under_load() -> Result<()> {
    let is_full =
        variable("MAGNETAR_TEST_FULL").map_err(|_| "only `tests/run full` builds those releases".to_owned());
    run("upgrade", is_full.and(etcd::program()).map(drop))
}
