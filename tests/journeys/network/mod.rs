//! Tests clusters whose servers have their own network namespaces: brokers that are cut off, and credentials.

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
fn brokers_outlast_a_stalled_member_of_etcd_and_an_outage_of_all() -> Result<()> {
    run_in_own_network("network/etcd")
}

#[test]
fn an_open_cluster_is_secured_and_then_serves_only_its_members() -> Result<()> {
    run_in_own_network("network/credentials")
}
