//! Runs the soak test for a few seconds. Checking for resource growth needs the long run of `bench soak`.

use anyhow::Result;
use magnetar_tests::{etcd, python, soak};
use std::time::Duration;

#[test]
#[ignore = "only `tests/run full` runs it"]
fn a_short_soak_run_loses_nothing() -> Result<()> {
    let programs = etcd::program().and_then(|etcd| Ok((etcd, python::variable("MAGNETAR_PYTHON")?)));
    let (etcd, python) = match programs {
        Ok(programs) => programs,
        Err(reason) => {
            println!("SKIPPED limits soak: {reason}");
            return Ok(());
        }
    };
    let plan = soak::Plan { span: Duration::from_secs(25), rate: 200, brokers: 2, logs: None };
    soak::run(etcd, python.as_ref(), &plan)
}
