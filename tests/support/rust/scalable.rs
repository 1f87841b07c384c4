//! Runs the Java suite for scalable topics (`Scalable.java`) against a cluster, and kills brokers when the
//! suite requests it.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::cluster::Cluster;
use crate::{driver, http, wait};

pub const MAIN: &str = "magnetar.pulsar.Scalable";

/// Timeout for a killed broker's lease to expire on a busy machine.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the named test cases with `jvm`, a `java` command without a main class. Calls `measure` whenever a
/// case prints `MEASURE`.
pub fn run(
    mut jvm: Command,
    cluster: &mut Cluster,
    subjects: &[&str],
    measure: fn(&Cluster) -> Result<()>,
) -> Result<()> {
    let http_urls: Vec<&str> = cluster.brokers.iter().map(|broker| broker.http.as_str()).collect();
    let service_url = format!("pulsar://{}", cluster.addresses().join(","));
    jvm.args([MAIN, &service_url, &http_urls.join(",")]).args(subjects);
    let done = driver::run_with(&mut jvm, |line| match line {
        "RESTART-KILL" => kill_the_busiest(cluster).map(|()| true),
        "MEASURE" => measure(cluster).map(|()| true),
        _ => Ok(false),
    });
    done.map_err(|error| {
        let logs: Vec<String> = cluster.brokers.iter().map(|broker| broker.role.log().join("\n")).collect();
        anyhow!("{error:#}\nlogs of the brokers:\n{}", logs.join("\n\n"))
    })
}

/// Kills the broker with the most bundles. Restarts it after the other broker has taken over, and moves half
/// of the bundles back.
fn kill_the_busiest(cluster: &mut Cluster) -> Result<()> {
    let dying = usize::from(cluster.brokers[1].bundles()?.len() >= cluster.brokers[0].bundles()?.len());
    cluster.brokers[dying].role.kill()?;
    let listed = format!("{}/admin/v2/brokers", cluster.brokers[1 - dying].http);
    wait::until("the killed broker's lease has expired", FAILOVER_TIMEOUT, || {
        (http::get(&listed).ok()?.json().ok()?.as_array()?.len() == 1).then_some(())
    });
    wait::until("the other broker has taken over the bundles", FAILOVER_TIMEOUT, || {
        (cluster.brokers[1 - dying].bundles().ok()?.len() >= 4).then_some(())
    });
    cluster.brokers[dying].role.restart()?;
    cluster.wait_for_brokers();
    let from = &cluster.brokers[1 - dying];
    let to = &cluster.brokers[dying];
    for bundle in from.bundles()?.iter().step_by(2) {
        // The status is ignored because a bundle that fails to move is still served.
        http::put(
            &format!("{}/admin/v2/namespaces/{bundle}/unload?destinationBroker={}", from.http, to.id()),
            None,
        )?;
    }
    Ok(())
}
