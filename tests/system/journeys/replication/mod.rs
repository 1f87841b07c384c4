//! Tests geo-replication, and migrations from another cluster.

use anyhow::Result;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn replicated_messages_arrive_once_and_in_order() -> Result<()> {
    run("replication/replication", Ok(()))
}

#[test]
fn a_namespace_moves_in_with_its_messages_and_positions() -> Result<()> {
    run("replication/migration", Ok(()))
}

#[test]
fn a_namespace_moves_in_from_apache_pulsar_and_its_clients_follow() -> Result<()> {
    let is_full =
        variable("MAGNETAR_TEST_FULL").map_err(|_| "only `tests/run full` fetches Pulsar 5".to_owned());
    run("replication/apache_migration", is_full.and(variable("MAGNETAR_PULSAR_SERVER")).map(drop))
}
