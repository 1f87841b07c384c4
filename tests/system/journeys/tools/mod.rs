//! Tests the command line and the REST API as an operator's tools.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn mistakes_are_answered_with_the_next_step() -> Result<()> {
    run("tools/mistakes", Ok(()))
}

#[test]
fn lists_doctor_bundle_and_contexts_report_the_actual_state() -> Result<()> {
    run("tools/tools", Ok(()))
}

#[test]
fn any_broker_answers_for_the_whole_cluster() -> Result<()> {
    run("tools/cluster", etcd::program().map(drop))
}

#[test]
fn a_tenant_is_served_by_the_brokers_of_its_pool() -> Result<()> {
    run("tools/broker_pools", etcd::program().map(drop))
}

#[test]
fn files_and_settings_are_read_as_people_write_them() -> Result<()> {
    run("tools/files", etcd::program().map(drop))
}

#[test]
fn the_rest_api_agrees_with_its_openapi_description() -> Result<()> {
    run("tools/openapi", Ok(()))
}

#[test]
fn doctor_checks_the_version_of_each_etcd_member() -> Result<()> {
    run("tools/etcd_versions", etcd::program().map(drop))
}

#[test]
fn doctor_reports_missing_bookies_and_the_production_checklist() -> Result<()> {
    run("tools/doctor", etcd::program().map(drop))
}

#[test]
fn a_change_is_planned_before_it_is_applied() -> Result<()> {
    run("tools/plans", etcd::program().map(drop))
}

#[test]
fn the_everyday_commands_need_few_arguments() -> Result<()> {
    run("tools/everyday", etcd::program().map(drop))
}

#[test]
fn a_cluster_is_made_to_match_a_file() -> Result<()> {
    run("tools/apply", Ok(()))
}

#[test]
fn a_local_cluster_is_started_scaled_and_stopped() -> Result<()> {
    run("tools/local", etcd::program().map(drop))
}

#[test]
#[ignore = "only `tests/run full` runs it"]
fn a_local_cluster_grows_and_shrinks_under_load_while_its_controller_is_killed() -> Result<()> {
    run("tools/sizing", variable("MAGNETAR_OPENWIRE").and(etcd::program()).map(drop))
}
