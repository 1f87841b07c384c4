//! Runs the soak test for a few seconds. Checking for resource growth needs the long run of `bench soak`.

use anyhow::Result;
use magnetar_tests::{etcd, soak};
use std::time::Duration;

#[test]
fn a_short_soak_run_loses_nothing() -> Result<()> {
    let program = match etcd::program() {
        Ok(program) => program,
        Err(reason) => {
            println!("SKIPPED limits soak: {reason}");
            return Ok(());
        }
    };
    let plan = soak::Plan { span: Duration::from_secs(25), rate: 200, brokers: 2, logs: None };
    soak::run(program, &plan)
}
