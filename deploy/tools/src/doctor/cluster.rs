//! Checks the health of a running cluster and of etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_broker_admin::cluster::upgrade::UpgradeStatus;
use magnetar_broker_admin::survey::{Alert, BookieState, Broker, Overview, Storage};
use magnetar_broker_maintenance::inventory::LARGE_TOPICS_MIN;
use magnetar_broker_maintenance::losses::Census;
use magnetar_broker_metadata::namespace::UNREAD_TIME;
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::{Environment, layout, version};
use serde_json::Value;

use super::Finding;
use crate::admin::{Refused, Rest};
use crate::metadata;

const CLOCK_SKEW_MS_MAX: u64 = 2_000;
const SLOW_ETCD: Duration = Duration::from_millis(100);

/// Checks that a broker responds. If none does, returns a failure when `is_expected` is set and a warning
/// otherwise.
pub fn reach(rest: &Rest, is_expected: bool) -> Result<(), Finding> {
    let Err(error) = rest.text("/status.html?alive=true") else { return Ok(()) };
    let finding = Finding::new("broker", error);
    let fix = "start a broker, for example with `magnetar standalone`";
    Err(if is_expected { finding.fail(fix) } else { finding.warn_if(true, fix) })
}

pub fn brokers(rest: &Rest) -> Vec<Finding> {
    let clock = SystemClock::default();
    let asked_ms = clock.unix_ms();
    let Overview { alerts, summary, storage, .. } =
        match rest.get("/admin/v2/broker-stats/overview?limit=0") {
            Ok(overview) => overview,
            Err(error) => {
                return vec![Finding::new("cluster", error).fail(
                    "connect to a broker of this version, and log in as a superuser or a metrics role",
                )];
            }
        };
    let jobs = super::jobs::check(&summary);
    let is_large = summary.total.topics + summary.unmeasured >= LARGE_TOPICS_MIN as u64;
    let answering: Vec<_> = summary.brokers.into_iter().filter(|broker| broker.error.is_none()).collect();
    let mut findings =
        vec![clocks(&answering, asked_ms, clock.unix_ms()), versions(rest.get("/admin/v2/upgrade"))];
    findings.extend(alerts.iter().map(alert_finding));
    findings.push(jobs);
    findings.extend(unread_messages(rest));
    findings.extend(super::secrets::check(rest));
    findings.push(if is_large {
        recent_replicas(rest.get("/admin/v2/bookies/replicas?cached=true"), &storage)
    } else {
        replicas(rest.get("/admin/v2/bookies/replicas"))
    });
    findings.push(match rest.text("/admin/v2/brokers/health") {
        Ok(_) => Finding::new("storage", "a test message was stored and read back"),
        Err(error) => Finding::new("storage", error).fail(
            "the broker could not store and read a test message; check the broker, the bookies and etcd",
        ),
    });
    findings
}

fn alert_finding(alert: &Alert) -> Finding {
    let finding = Finding::new("cluster", &alert.what);
    if alert.is_failure { finding.fail(&alert.advice) } else { finding.warn_if(true, &alert.advice) }
}

/// Returns no finding if the broker lacks the setting, or if the caller may not read it.
fn unread_messages(rest: &Rest) -> Option<Finding> {
    let settings: BTreeMap<String, Value> = rest.get("/admin/v2/brokers/configuration/runtime").ok()?;
    let is_off = |name: &str| settings.get(name).map(|value| value == "0" || *value == 0);
    if !is_off(UNREAD_TIME)? || !is_off("defaultRetentionTimeInMinutes")? {
        return None;
    }
    let finding = Finding::new(
        "retention",
        "a topic without a subscription and a retention policy deletes its messages unread",
    );
    let fix = format!(
        "keep them for 7 days with `magnetar admin brokers update-dynamic-config --config {UNREAD_TIME} --value 10080`"
    );
    Some(finding.warn_if(true, &fix))
}

fn replicas(counted: anyhow::Result<Census>) -> Finding {
    let census = match Refused::tolerate(404, counted) {
        Ok(Some(census)) => census,
        // The manual has operators run this command before an upgrade, so an older broker is no failure.
        Ok(None) => {
            let finding =
                Finding::new("replicas", "their state is unknown, because this broker cannot count them");
            return finding.warn_if(true, "run `magnetar bookie under-replicated`, or upgrade the brokers");
        }
        Err(error) => {
            return Finding::new("replicas", format!("their state is unknown: {error}")).fail("check etcd");
        }
    };
    let finding = Finding::new("replicas", census.figures());
    if census.without_replica() + census.unrecoverable > 0 {
        finding.fail("start any bookie that is not running; if the data is lost for good, run `magnetar admin bookies accept-loss`")
    } else if census.under_replicated + census.undecodable > 0 {
        finding.fail("run `magnetar admin bookies replicas`, which shows what each ledger waits for")
    } else {
        finding
    }
}

/// Judges the broker's latest count, because a new one reads every ledger of a large cluster. The count can be older than a
/// fault, so it passes only if the present state of the bookies agrees with it.
fn recent_replicas(counted: anyhow::Result<Census>, storage: &Storage) -> Finding {
    const COUNT: &str = "run `magnetar admin bookies replicas`, which counts every ledger now";
    let is_missing = |state| matches!(state, BookieState::Silent | BookieState::Away);
    let is_doubtful =
        storage.error.is_some() || storage.bookies.iter().any(|bookie| is_missing(bookie.state));
    let mut finding = match counted {
        Ok(census) => {
            let mut finding = replicas(Ok(census));
            finding.seen += ", at the broker's latest count";
            finding
        }
        Err(error) => {
            Finding::new("replicas", format!("they were not checked: {error}")).warn_if(true, COUNT)
        }
    };
    if finding.is_failure() {
        return finding;
    }
    if !storage.under_replicated_ledgers.is_empty() {
        finding.seen += "; some ledgers are under-replicated now";
        return finding.fail(COUNT);
    }
    finding.warn_if(is_doubtful, COUNT)
}

/// Checks for clock skew between this machine and the brokers. Each broker read its clock between `asked_ms`
/// and `answered_ms`.
fn clocks(brokers: &[Broker], asked_ms: u64, answered_ms: u64) -> Finding {
    let apart = |broker: &Broker| {
        asked_ms.saturating_sub(broker.time_ms).max(broker.time_ms.saturating_sub(answered_ms))
    };
    match brokers.iter().max_by_key(|broker| apart(broker)).filter(|broker| apart(broker) > CLOCK_SKEW_MS_MAX)
    {
        None => Finding::new("clock", "the clocks of the brokers and this machine agree"),
        Some(broker) => Finding::new(
            "clock",
            format!(
                "the clocks of broker {} and this machine are {} s apart",
                broker.id,
                apart(broker) / 1000
            ),
        )
        .warn_if(
            true,
            "run NTP on both (`timedatectl set-ntp true`); message expiry, delayed delivery and token \
             expiry depend on the clock",
        ),
    }
}

fn versions(status: anyhow::Result<UpgradeStatus>) -> Finding {
    const FINISH: &str = "finish the upgrade so that all run the same release";
    let own = version::full();
    let status = match Refused::tolerate(404, status) {
        Ok(Some(status)) => status,
        Ok(None) => {
            let text = format!("this program is release {own}, and the broker runs an earlier one");
            return Finding::new("versions", text).warn_if(true, FINISH);
        }
        Err(error) => {
            return Finding::new("versions", format!("they are unknown: {error}")).fail("check etcd");
        }
    };
    let mut releases = BTreeSet::new();
    for server in &status.servers {
        let Some(newest) = server.format_version else { continue };
        // A bookie that announces no release may be Apache's, to which the format version does not apply.
        if newest < status.format_version && server.version.is_some() {
            let text = format!(
                "{} does not support the cluster's format version {}",
                server.name, status.format_version
            );
            return Finding::new("versions", text).fail("upgrade that server");
        }
        releases.insert(server.version.as_deref().unwrap_or("a release that is not announced"));
    }
    let finding = Finding::new(
        "versions",
        format!(
            "this program is release {own}; the servers run {}, with format version {}",
            Vec::from_iter(releases.iter().copied()).join(" and "),
            status.format_version
        ),
    );
    if releases.len() > 1 {
        finding.warn_if(true, &format!("{FINISH}; `magnetar admin upgrade status` lists the servers"))
    } else if status.format_version < status.newest_format_version {
        finding.warn_if(
            true,
            "run `magnetar admin upgrade finalize` once every server runs and you are sure that you will not roll back",
        )
    } else {
        finding.warn_if(!releases.contains(own.as_str()), "use the servers' release for this program too")
    }
}

pub async fn etcd(settings: &metadata::Settings) -> Finding {
    let environment = Environment::system();
    let read = async {
        let store = metadata::connect(settings, "check of etcd", &environment).await?;
        let began = environment.clock.now();
        store.get(layout::INSTANCE_ID).await?;
        anyhow::Ok(environment.clock.now() - began)
    };
    match read.await {
        Ok(time) => Finding::new("etcd", format!("a read takes {time:.1?}"))
            .warn_if(time > SLOW_ETCD, "run etcd on a dedicated disk, close to the brokers"),
        Err(error) => Finding::new("etcd", format!("{error:#}"))
            .fail("start etcd, or correct --metadata and its credentials"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_that_cannot_be_counted_are_a_failure() {
        assert!(replicas(Err(anyhow::anyhow!("no response"))).is_failure());
        assert!(!replicas(Ok(Census::default())).is_failure());
    }

    #[test]
    fn an_earlier_count_of_the_replicas_passes_only_if_nothing_contradicts_it() {
        let judge = |counted: anyhow::Result<Census>, storage: Storage| {
            recent_replicas(counted, &storage).to_string()
        };
        let healthy = || Ok(Census::default());
        assert!(judge(healthy(), Storage::default()).starts_with("ok"));
        assert!(judge(Err(anyhow::anyhow!("still being counted")), Storage::default()).starts_with("WARN"));
        let unreadable = Storage { error: Some("no response".into()), ..Storage::default() };
        assert!(judge(healthy(), unreadable).starts_with("WARN"));
        let marked = Storage { under_replicated_ledgers: vec![7], ..Storage::default() };
        assert!(judge(healthy(), marked).starts_with("FAIL"));
    }

    #[test]
    fn a_clock_that_differs_is_named_and_a_slow_answer_is_not() {
        let brokers =
            [Broker { id: "b:1".into(), version: "0.0.1".into(), time_ms: 60_000, ..Broker::default() }];
        assert!(clocks(&brokers, 50_000, 70_000).to_string().starts_with("ok"));
        assert!(clocks(&brokers, 0, 1_000).to_string().contains("b:1 and this machine are 59 s apart"));
    }

    #[test]
    fn a_mixed_cluster_and_an_upgrade_that_is_not_finalised_are_reported() {
        let finding = |format_version: u32, bookie: Option<String>| {
            let servers = [Some(version::full()), bookie].map(
                |version| serde_json::json!({ "name": "server", "version": version, "formatVersion": 2 }),
            );
            let status = serde_json::json!({ "formatVersion": format_version, "newestFormatVersion": 2, "servers": servers });
            versions(Ok(serde_json::from_value(status).unwrap())).to_string()
        };
        assert!(finding(2, Some(version::full())).starts_with("ok"));
        assert!(finding(1, Some(version::full())).contains("upgrade finalize"));
        assert!(finding(3, Some(version::full())).starts_with("FAIL"));
        assert!(finding(1, None).contains("finish the upgrade"));
        assert!(finding(2, Some(format!("{} (other)", version::NUMBER))).contains("finish the upgrade"));
    }
}
