//! The suite for scalable topics (`Scalable.java`) against a cluster whose brokers it may have killed.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::cluster::Cluster;
use crate::{driver, http, wait};

pub const MAIN: &str = "magnetar.pulsar.Scalable";

/// Bounds the end of a lease, on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// Runs the subjects in `machine`, a JVM that is still without its main class. Some of them wait for `measure`.
pub fn run(
    mut machine: Command,
    cluster: &mut Cluster,
    subjects: &[&str],
    measure: fn(&Cluster) -> Result<()>,
) -> Result<()> {
    let http_urls: Vec<&str> = cluster.brokers.iter().map(|broker| broker.http.as_str()).collect();
    let service_url = format!("pulsar://{}", cluster.addresses().join(","));
    machine.args([MAIN, &service_url, &http_urls.join(",")]).args(subjects);
    let done = driver::run_with(&mut machine, |line| match line {
        "RESTART-KILL" => kill_the_busiest(cluster).map(|()| true),
        "MEASURE" => measure(cluster).map(|()| true),
        _ => Ok(false),
    });
    done.map_err(|error| {
        let logs: Vec<String> = cluster.brokers.iter().map(|broker| broker.role.log().join("\n")).collect();
        anyhow!("{error:#}\nlogs of the brokers:\n{}", logs.join("\n\n"))
    })
}

/// It comes back only when the other one has taken over, and gets half of the bundles again.
fn kill_the_busiest(cluster: &mut Cluster) -> Result<()> {
    let dying = usize::from(cluster.brokers[1].bundles()?.len() >= cluster.brokers[0].bundles()?.len());
    cluster.brokers[dying].role.kill()?;
    let listed = format!("{}/admin/v2/brokers", cluster.brokers[1 - dying].http);
    wait::until("the lease has ended", SOON, || {
        (http::get(&listed).ok()?.json().ok()?.as_array()?.len() == 1).then_some(())
    });
    wait::until("its bundles are served", SOON, || {
        (cluster.brokers[1 - dying].bundles().ok()?.len() >= 4).then_some(())
    });
    cluster.brokers[dying].role.restart()?;
    cluster.wait_for_brokers();
    let (from, to) = (&cluster.brokers[1 - dying], &cluster.brokers[dying]);
    for bundle in from.bundles()?.iter().step_by(2) {
        // One that does not move stays served.
        http::put(
            &format!("{}/admin/v2/namespaces/{bundle}/unload?destinationBroker={}", from.http, to.id()),
            None,
        )?;
    }
    Ok(())
}
