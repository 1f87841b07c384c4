//! What a running cluster tells of itself, and whether etcd answers.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker::survey::{Broker, Overview};
use magnetar_common::clock::{Clock, SystemClock};
use magnetar_common::{Environment, layout};

use super::Finding;
use crate::admin::Rest;
use crate::metadata;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CLOCKS_APART_MS: u64 = 2_000;
const SLOW_ETCD: Duration = Duration::from_millis(100);

/// An error: no broker answers. That is a failure if one `is_expected`.
pub(crate) fn reach(rest: &Rest, is_expected: bool) -> Result<(), Finding> {
    let Err(error) = rest.text("/status.html") else { return Ok(()) };
    let (finding, cure) = (Finding::new("broker", error), "start one: `magnetar standalone`");
    Err(if is_expected { finding.fail(cure) } else { finding.warn_if(true, cure) })
}

pub(crate) fn brokers(rest: &Rest) -> Vec<Finding> {
    let clock = SystemClock::default();
    let asked_ms = clock.unix_ms();
    let Overview { alerts, summary, .. } = match rest.get("/admin/v2/broker-stats/overview?limit=0") {
        Ok(overview) => overview,
        Err(error) => {
            return vec![
                Finding::new("cluster", error)
                    .fail("ask a broker of this version, as a superuser or a metrics role"),
            ];
        }
    };
    let answering: Vec<_> = summary.brokers.into_iter().filter(|broker| broker.error.is_none()).collect();
    let mut findings = vec![clocks(&answering, asked_ms, clock.unix_ms()), versions(&answering)];
    findings
        .extend(alerts.iter().map(|alert| Finding::new("cluster", &alert.what).warn_if(true, &alert.advice)));
    findings.push(match rest.text("/admin/v2/brokers/health") {
        Ok(_) => Finding::new("storage", "a test message was stored and read back"),
        Err(error) => {
            Finding::new("storage", error).fail("mend the bookies or etcd first: nothing can be published")
        }
    });
    findings
}

/// Each broker has read its clock between the two times.
fn clocks(brokers: &[Broker], asked_ms: u64, answered_ms: u64) -> Finding {
    let apart = |broker: &Broker| {
        asked_ms.saturating_sub(broker.time_ms).max(broker.time_ms.saturating_sub(answered_ms))
    };
    match brokers.iter().max_by_key(|broker| apart(broker)).filter(|broker| apart(broker) > CLOCKS_APART_MS) {
        None => Finding::new("clock", "the brokers and this machine agree"),
        Some(broker) => Finding::new(
            "clock",
            format!("broker {} and this machine are {} s apart", broker.id, apart(broker) / 1000),
        )
        .warn_if(
            true,
            "run NTP on both (`timedatectl set-ntp true`): expiry, delays and tokens go by the clock",
        ),
    }
}

fn versions(brokers: &[Broker]) -> Finding {
    let all = Vec::from_iter(brokers.iter().map(|broker| broker.version.as_str()).collect::<BTreeSet<_>>());
    Finding::new("versions", format!("this program is {VERSION}, the brokers are {}", all.join(" and ")))
        .warn_if(all != [VERSION], "finish the upgrade, so that all are the same")
}

pub(crate) async fn etcd(settings: &metadata::Settings) -> Finding {
    let environment = Environment::system();
    let read = async {
        let store = metadata::connect(settings, "check of etcd", &environment).await?;
        let began = environment.clock.now();
        store.get(layout::INSTANCE_ID).await?;
        anyhow::Ok(environment.clock.now() - began)
    };
    match read.await {
        Ok(time) => Finding::new("etcd", format!("a read takes {time:.1?}"))
            .warn_if(time > SLOW_ETCD, "give etcd a disk of its own, near the brokers"),
        Err(error) => {
            Finding::new("etcd", format!("{error:#}")).fail("start etcd, or correct --metadata and its login")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_or_a_version_that_differs_is_named_and_a_slow_answer_is_not() {
        let brokers =
            [Broker { id: "b:1".into(), version: "0.0.1".into(), time_ms: 60_000, ..Broker::default() }];
        assert!(clocks(&brokers, 50_000, 70_000).to_string().starts_with("ok"));
        assert!(clocks(&brokers, 0, 1_000).to_string().contains("b:1 and this machine are 59 s apart"));
        assert!(versions(&brokers).to_string().contains("finish the upgrade"));
    }
}
