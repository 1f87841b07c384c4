//! Implements `bench scalable`, which runs the full-length suite for scalable topics against two Magnetar
//! brokers or Apache Pulsar's standalone.

use std::time::Duration;

use anyhow::{Error, Result, bail};
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::{driver, etcd, java, process, scalable, usage, wait};

use super::apache::Apache;
use super::contender::{Contender, Program};

const USAGE: &str = "usage: bench scalable [--apache] [-DNAME=VALUE…] [SUBJECT…]
  --apache     run against Apache Pulsar 5.0.1; cases that kill a broker kill its only process
  -D…          magnetar.changes (default 200), magnetar.kills (3), magnetar.seed (1)
  SUBJECT      test cases of Scalable.java, such as reshaping, kills, delays, swell_as_shipped, idle_scalable (default: all)
Run it through tests/run, which builds the Java program. Set MAGNETAR_BIN to use another magnetar binary.";

const SUBJECTS: &str = "late away resume seek lost_ack namespace dead_letters buckets crowd migrate_plain \
                        migrate_partitioned migrate_queues forgetting delays bursts chunks reshaping kills";

const CLUSTER_ONLY_SUBJECTS: [&str; 3] = ["idle_regular", "idle_scalable", "swell_as_shipped"];

/// Duration of the idle measurement. The brokers get twice as long to settle first.
const IDLE_PERIOD: Duration = Duration::from_secs(30);

/// Runs `bench scalable`. Each test case gets its own JVM, because a failed case leaves its clients running.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let (flags, mut subjects): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|word| word.starts_with('-'));
    let (properties, flags): (Vec<&str>, Vec<&str>) =
        flags.into_iter().partition(|flag| flag.starts_with("-D"));
    let is_apache = match flags[..] {
        [] => false,
        ["--apache"] => true,
        _ => bail!("{USAGE}"),
    };
    if subjects.is_empty() {
        subjects.extend(
            SUBJECTS.split_whitespace().chain(CLUSTER_ONLY_SUBJECTS.into_iter().filter(|_| !is_apache)),
        );
    }
    let jvm = |subject: &str| {
        let mut jvm = java::command_v5("-Xmx2g").map_err(Error::msg)?;
        // These cases need a long timeout: merges start after five idle minutes, and Apache Pulsar checks for
        // sealed segments once a minute.
        jvm.args(["swell_as_shipped", "forgetting"].contains(&subject).then_some("-Dmagnetar.patience=600"))
            .args(&properties);
        Ok::<_, Error>(jvm)
    };
    let mut failed = Vec::new();
    let mut note = |subject: &str, outcome: Result<()>| {
        failed.extend(outcome.err().map(|error| (subject.to_owned(), error)))
    };
    if is_apache {
        let mut apache = Contender::start(&Program::Apache(Apache::fetch("5.0.1")?), &process::binary(), 3)?;
        for subject in subjects {
            let mut jvm = jvm(subject)?;
            jvm.args([scalable::MAIN, &apache.url(false), &apache.http_url(), subject]);
            let handle_request = |line: &str| {
                if line == "RESTART-KILL" { apache.kill_and_restart().map(|()| true) } else { Ok(false) }
            };
            note(subject, driver::run_with(&mut jvm, handle_request));
        }
    } else {
        for subject in subjects {
            let mut cluster = Cluster::start(etcd::program().map_err(Error::msg)?, &Layout::local(2))?;
            note(subject, scalable::run(jvm(subject)?, &mut cluster, &[subject], measure_idle_brokers));
        }
    }
    for (subject, error) in &failed {
        eprintln!("{subject}: {error:#}");
    }
    match Vec::from_iter(failed.into_iter().map(|(subject, _)| subject)).join(" ") {
        failed if failed.is_empty() => Ok(()),
        failed => bail!("failed: {failed}"),
    }
}

fn measure_idle_brokers(cluster: &Cluster) -> Result<()> {
    let cpu =
        || cluster.brokers.iter().map(|broker| usage::cpu_seconds(broker.role.pid())).sum::<Result<f64>>();
    let requests = || cluster.etcd.metric("grpc_server_started_total");
    wait::pause(IDLE_PERIOD * 2);
    let requests_before = requests();
    let cpu_before = cpu()?;
    wait::pause(IDLE_PERIOD);
    let rss_mb =
        cluster.brokers.iter().map(|broker| usage::rss_mb(broker.role.pid())).sum::<Result<f64>>()?;
    let seconds = IDLE_PERIOD.as_secs_f64();
    println!(
        "both brokers: {:.1} MB, {:.2} % of a core, {:.1} etcd requests per second; etcd database: {:.1} MB",
        rss_mb,
        (cpu()? - cpu_before) * 100.0 / seconds,
        (requests() - requests_before) / seconds,
        cluster.etcd.metric("etcd_mvcc_db_total_size_in_bytes") / 1e6
    );
    Ok(())
}
