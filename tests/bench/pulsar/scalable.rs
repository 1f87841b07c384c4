//! `bench scalable`: the suite for scalable topics at full length, against two brokers of ours or against Apache Pulsar's standalone.

use std::time::Duration;

use anyhow::{Error, Result, bail};
use magnetar_tests::cluster::{Cluster, Layout};
use magnetar_tests::{driver, etcd, java, process, scalable, usage, wait};

use super::apache::Apache;
use super::contender::{Contender, Program};
use crate::cluster::Sample;

const USAGE: &str = "usage: bench scalable [--apache] [-DNAME=VALUE…] [SUBJECT…]
  --apache     against Apache Pulsar 5.0.1, whose one process is killed where a broker of ours is
  -D…          magnetar.changes (default 200), magnetar.kills (3), magnetar.seed (1)
  SUBJECT      those of Scalable.java, such as reshaping, kills, delays, swell_as_shipped, idle_scalable (default: all)
Run it through tests/run, which builds the Java program. MAGNETAR_BIN names a binary other than the one beside the bench.";

const SUBJECTS: &str = "late away resume seek lost_ack namespace dead_letters buckets crowd migrate_plain \
                        migrate_partitioned migrate_queues forgetting delays bursts chunks reshaping kills";

const OF_TWO_BROKERS: [&str; 3] = ["idle_regular", "idle_scalable", "swell_as_shipped"];

/// For how long idle brokers are watched, after twice as long to settle.
const REST: Duration = Duration::from_secs(30);

/// Each subject has a JVM of its own: one that has failed leaves its clients running.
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
        subjects.extend(SUBJECTS.split_whitespace().chain(OF_TWO_BROKERS.into_iter().filter(|_| !is_apache)));
    }
    let machine = |subject: &str| {
        let mut machine = java::command_v5("-Xmx2g").map_err(Error::msg)?;
        // Merges begin after five quiet minutes, and Apache's looks for sealed segments once a minute.
        machine
            .args(["swell_as_shipped", "forgetting"].contains(&subject).then_some("-Dmagnetar.patience=600"))
            .args(&properties);
        Ok::<_, Error>(machine)
    };
    let mut failed = Vec::new();
    let mut note = |subject: &str, outcome: Result<()>| {
        failed.extend(outcome.err().map(|error| (subject.to_owned(), error)))
    };
    if is_apache {
        let mut apache = Contender::start(&Program::Apache(Apache::fetch("5.0.1")?), &process::binary(), 3)?;
        for subject in subjects {
            let mut machine = machine(subject)?;
            machine.args([scalable::MAIN, &apache.url(false), &apache.http_url(), subject]);
            let answer = |line: &str| {
                if line == "RESTART-KILL" { apache.kill_and_restart().map(|()| true) } else { Ok(false) }
            };
            note(subject, driver::run_with(&mut machine, answer));
        }
    } else {
        for subject in subjects {
            let mut cluster = Cluster::start(etcd::program().map_err(Error::msg)?, &Layout::local(2))?;
            note(subject, scalable::run(machine(subject)?, &mut cluster, &[subject], at_rest));
        }
    }
    failed.iter().for_each(|(subject, error)| eprintln!("{subject}: {error:#}"));
    match Vec::from_iter(failed.into_iter().map(|(subject, _)| subject)).join(" ") {
        failed if failed.is_empty() => Ok(()),
        failed => bail!("failed: {failed}"),
    }
}

fn at_rest(cluster: &Cluster) -> Result<()> {
    let cpu =
        || cluster.brokers.iter().map(|broker| usage::cpu_seconds(broker.role.pid())).sum::<Result<f64>>();
    wait::pause(REST * 2);
    let (before, cpu_before) = (Sample::of(cluster)?, cpu()?);
    wait::pause(REST);
    let (after, seconds) = (Sample::of(cluster)?, REST.as_secs_f64());
    println!(
        "both brokers: {:.1} MB, {:.2} % of a core, {:.1} requests a second to etcd, whose database has {:.1} MB",
        after.rss_mb,
        (cpu()? - cpu_before) * 100.0 / seconds,
        (after.requests - before.requests) / seconds,
        after.db_mb
    );
    Ok(())
}
