//! Tests servers that cannot use something, and secured clusters. Each host has its own network namespace.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::network::{self, NamespaceStatus};

use super::run;

fn run_in_own_network(suite: &str) -> Result<()> {
    match network::enter()? {
        NamespaceStatus::Done => Ok(()),
        NamespaceStatus::None(reason) => run(suite, Err(reason)),
        NamespaceStatus::Inside => run(suite, etcd::program().map(drop)),
    }
}

#[test]
fn a_broker_that_is_cut_off_steps_aside_and_is_named() -> Result<()> {
    run_in_own_network("network/stepping_aside")
}

#[test]
fn servers_and_commands_avoid_a_learner_of_etcd() -> Result<()> {
    run("network/etcd_learner", etcd::program().map(drop))
}

#[test]
fn etcds_user_needs_no_root_role() -> Result<()> {
    run("network/etcd_user", etcd::program().map(drop))
}

#[test]
fn new_topics_are_refused_before_etcd_or_a_tenants_quota_is_full() -> Result<()> {
    run("network/etcd_space", etcd::program().map(drop))
}

#[test]
fn brokers_outlast_a_stalled_member_of_etcd_and_an_outage_of_all() -> Result<()> {
    run_in_own_network("network/etcd")
}

#[test]
fn an_open_cluster_is_secured_and_then_serves_only_its_members() -> Result<()> {
    run_in_own_network("network/credentials")
}
