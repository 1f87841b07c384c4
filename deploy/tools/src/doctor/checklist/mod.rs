//! Defines the production checklist of `docs/operate/checklist.md`, and prints its outcomes.
//!
//! `magnetar doctor --production` calls this module. A check whose facts are missing is unknown, and never passes.

mod checks;
mod etcd_members;
mod facts;
#[cfg(test)]
mod tests;

use std::fmt;

pub use facts::Facts;
use magnetar_common::text::printable;

/// One line of the checklist.
struct Check {
    name: &'static str,
    requirement: &'static str,
    remedy: &'static str,
    /// The function that decides, or `None` if only a person can.
    judge: Option<fn(&Facts) -> Judgement>,
}

/// The verdict of a check, or the reason why it is unknown.
type Judgement = Result<Verdict, String>;

/// A check's verdict, with what it has seen.
enum Verdict {
    Met(String),
    Unmet(String),
}

const CHECKS: &[Check] = &[
    Check {
        name: "brokers",
        requirement: "At least two brokers run.",
        remedy: "Start another broker, on another machine.",
        judge: Some(checks::brokers),
    },
    Check {
        name: "services",
        requirement: "All brokers have the same protocols and object stores.",
        remedy: "Start every broker with the same port flags and `--object-store`.",
        judge: Some(checks::services),
    },
    Check {
        name: "replication",
        requirement: "Every message gets three replicas, and two before its receipt.",
        remedy: "Raise `--write-quorum` and `--ack-quorum`, or the persistence policy.",
        judge: Some(checks::replication),
    },
    Check {
        name: "spare-bookie",
        requirement: "Every topic can start a ledger after the loss of a bookie.",
        remedy: "Run one writable bookie more than the largest ensemble.",
        judge: Some(checks::spare_bookie),
    },
    Check {
        name: "racks",
        requirement: "The bookies are in three racks or zones, and enough remain after the loss of one.",
        remedy: "Give every bookie its `--rack`. Three replicas in three racks need five bookies.",
        judge: Some(checks::racks),
    },
    Check {
        name: "etcd",
        requirement: "Three members of etcd respond.",
        remedy: "Run three members, and list each in `--metadata`.",
        judge: Some(checks::etcd),
    },
    Check {
        name: "authentication",
        requirement: "Every client must log in.",
        remedy: "Enable authentication on every broker, without an anonymous role.",
        judge: Some(checks::authentication),
    },
    Check {
        name: "tls",
        requirement: "Brokers accept only TLS, and use it to each other and to the bookies.",
        remedy: "Give every server `--credentials`, or `--tls-cert`, `--tls-key`, `--tls-ca` and `--tls-required`.",
        judge: Some(checks::tls),
    },
    Check {
        name: "backups",
        requirement: "Backups have a schedule, and one has succeeded within two of its intervals.",
        remedy: "Run `magnetar backup schedule --every 1d --keep 7`. If backups fail, `magnetar backup create` shows why.",
        judge: Some(checks::backups),
    },
    Check {
        name: "quotas",
        requirement: "Every tenant has a storage quota.",
        remedy: "Run `magnetar admin tenants set-limits TENANT --max-storage-bytes SIZE`.",
        judge: Some(checks::quotas),
    },
    Check {
        name: "upgrade",
        requirement: "All servers run one release, and the upgrade to it is finalised.",
        remedy: "Upgrade and start every server, and then run `magnetar admin upgrade finalize`.",
        judge: Some(checks::upgrade),
    },
    Check {
        name: "private-servers",
        requirement: "Only brokers and operators can use etcd and the bookies.",
        remedy: "Require certificates or passwords there, or close their ports to clients.",
        judge: None,
    },
    Check {
        name: "etcd-snapshots",
        requirement: "etcd has regular snapshots.",
        remedy: "Run `etcdctl snapshot save` from a timer.",
        judge: None,
    },
    Check {
        name: "restore-drill",
        requirement: "A backup has been restored as a test.",
        remedy: "Restore one into a standalone with another `--cluster`.",
        judge: None,
    },
    Check {
        name: "alerts",
        requirement: "The alerts reach a person.",
        remedy: "Load `deploy/monitoring/alerts.yaml` into Prometheus, and stop a bookie as a test.",
        judge: None,
    },
];

/// The outcome of one line of the checklist.
pub struct Outcome {
    check: &'static Check,
    judgement: Option<Judgement>,
}

pub fn outcomes(facts: &Facts) -> Vec<Outcome> {
    CHECKS.iter().map(|check| Outcome { check, judgement: check.judge.map(|judge| judge(facts)) }).collect()
}

impl Outcome {
    pub fn is_failure(&self) -> bool {
        matches!(self.judgement, Some(Ok(Verdict::Unmet(_))))
    }

    pub fn is_unknown(&self) -> bool {
        matches!(self.judgement, Some(Err(_)))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mark, seen) = match &self.judgement {
            Some(Ok(Verdict::Met(seen))) => ("ok", seen.as_str()),
            Some(Ok(Verdict::Unmet(seen))) => ("FAIL", seen.as_str()),
            Some(Err(reason)) => ("UNKNOWN", reason.as_str()),
            None => ("MANUAL", self.check.requirement),
        };
        write!(f, "{mark:9}{:17}{}", self.check.name, printable(seen))?;
        if self.is_failure() {
            write!(f, "\n{:26}fix: {}", "", self.check.remedy)?;
        }
        Ok(())
    }
}
