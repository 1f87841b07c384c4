//! Implements `bench soak`, which runs a compressed day of load against a cluster of processes. See
//! `magnetar_tests::soak`.

use anyhow::{Context, Result, bail};
use magnetar_tests::soak::{self, Plan};
use std::time::Duration;

const USAGE: &str = "usage: bench soak [--minutes N] [--rate N] [--brokers N] [--logs DIR]
  --minutes    duration (default 60); growth is checked only in runs of at least 8 minutes
  --rate       total messages per second on the long-lived topics (default 500)
  --brokers    number of brokers; the last one is restarted periodically (default 3)
  --logs       directory for the logs of all processes
Prints each process's memory, open files, threads, disk, etcd's size and p99 every minute, and fails if one of them grows
or a message is lost. Start it through tests/run, which provides etcd and the clients. Set MAGNETAR_BIN to use another magnetar binary.";

/// Runs `bench soak` with these arguments.
pub(super) fn run(arguments: &[String]) -> Result<()> {
    let mut plan = Plan { span: Duration::from_secs(60 * 60), rate: 500, brokers: 3, logs: None };
    for pair in arguments.chunks(2) {
        let [name, value] = pair else { bail!("{USAGE}") };
        let number = || value.parse::<u32>().ok().filter(|number| *number > 0).context(USAGE);
        match name.as_str() {
            "--minutes" => plan.span = Duration::from_secs(60) * number()?,
            "--rate" => plan.rate = number()?,
            "--brokers" => plan.brokers = number()? as usize,
            "--logs" => plan.logs = Some(value.into()),
            _ => bail!("{USAGE}"),
        }
    }
    let etcd = magnetar_tests::etcd::program().map_err(anyhow::Error::msg)?;
    let python = magnetar_tests::python::variable("MAGNETAR_PYTHON").map_err(anyhow::Error::msg)?;
    soak::run(etcd, python.as_ref(), &plan)
}
