//! Tests the Helm chart, the plain manifests, the Compose file and the image. Each test runs one Python suite next to this file.
//! No pod runs: a real API server checks the objects, and their containers are started in network namespaces.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::{run_suite, variable};

fn helm() -> Result<(), String> {
    variable("MAGNETAR_HELM").map(drop)
}

fn helm_and_etcd() -> Result<(), String> {
    helm().and(etcd::program().map(drop))
}

fn control_plane() -> Result<(), String> {
    helm_and_etcd().and(variable("MAGNETAR_KUBE_CONTROLLER_MANAGER").map(drop))
}

#[test]
fn the_chart_rejects_bad_values_and_agrees_with_the_manifests() -> Result<()> {
    run_suite("system/kubernetes", "chart", helm())
}

#[test]
fn an_api_server_accepts_the_objects_and_no_upgrade_stops_a_bookie() -> Result<()> {
    let needs = helm_and_etcd().and(variable("MAGNETAR_KUBE_APISERVER").map(drop));
    run_suite("system/kubernetes", "apiserver", needs)
}

#[test]
fn the_rendered_containers_run_and_deliver_messages() -> Result<()> {
    run_suite("system/kubernetes", "processes", helm_and_etcd())
}

#[test]
fn each_way_to_deploy_serves_only_health_probes_without_credentials() -> Result<()> {
    run_suite("system/kubernetes", "ports", helm_and_etcd())
}

#[test]
fn an_upgrade_restarts_and_removes_pods_only_when_that_is_safe() -> Result<()> {
    run_suite("system/kubernetes", "rollout", control_plane())
}

#[test]
#[ignore = "only `tests/run full` runs it"]
fn both_layers_grow_and_shrink_under_load_while_the_controller_is_killed() -> Result<()> {
    run_suite("system/kubernetes", "controller", control_plane().and(variable("MAGNETAR_OPENWIRE").map(drop)))
}

#[test]
fn the_image_runs_the_example_of_the_readme() -> Result<()> {
    run_suite("system/kubernetes", "image", Ok(()))
}
