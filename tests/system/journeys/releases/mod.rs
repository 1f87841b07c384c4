//! Tests that the data and the clusters of earlier releases keep working.

use anyhow::Result;
use magnetar_tests::etcd;
use magnetar_tests::python::variable;

use super::run;

#[test]
fn the_data_of_every_release_opens_whole() -> Result<()> {
    run("releases/data", variable("MAGNETAR_FAKETIME").map(drop))
}

#[test]
fn clusters_of_earlier_releases_are_upgraded() -> Result<()> {
    let is_full =
        variable("MAGNETAR_TEST_FULL").map_err(|_| "only `tests/run full` builds those releases".to_owned());
    run("releases/upgrade", is_full.and(etcd::program()).map(drop))
}
