//! Drives the brokers' mirror of a Kafka cluster.

use anyhow::{Context, Result, bail};
use magnetar_common::text::count;
use magnetar_common::topic_name::NamespaceName;
use magnetar_tools::admin::{Refused, Rest, encode};
use serde_json::Value;

use super::{Attempt, Report, Source};

/// Number of checks in a row that must find the source unchanged, because Kafka does not list its producers.
const QUIET_CHECKS: u32 = 5;

const NOT_COPIED: &str =
    "ACLs, users, quotas and transactional ids are not copied, and neither are aborted records";

pub struct KafkaSource {
    target: Rest,
    path: String,
    /// The mirror's record, if the source was given.
    settings: Option<Value>,
    /// The sum of the source's end offsets at the last check, and the number of checks since it changed.
    quiet: (u64, u32),
}

impl KafkaSource {
    pub fn new(target: Rest, namespace: &NamespaceName, settings: Option<Value>) -> Self {
        let path = format!("/admin/v2/mirrors/{}/{}", encode(namespace.tenant()), encode(namespace.local()));
        KafkaSource { target, path, settings, quiet: (0, 0) }
    }

    fn call_with_settings(&self, verb: &str) -> Result<Report> {
        let settings =
            self.settings.clone().context("give the source with --from, as in --from kafka://host:9092")?;
        let mut report: Report =
            serde_json::from_value(self.target.post(format!("{}/{verb}", self.path), settings)?)?;
        report.notes.push(NOT_COPIED.into());
        Ok(report)
    }
}

impl Source for KafkaSource {
    fn plan(&mut self) -> Result<Report> {
        self.call_with_settings("plan")
    }

    fn start(&mut self) -> Result<Report> {
        self.call_with_settings("start")
    }

    fn status(&mut self) -> Result<Report> {
        self.target.get(&format!("{}/status", self.path))
    }

    fn try_finish(&mut self) -> Result<Attempt> {
        let mut report = self.status()?;
        let end = report.topics.iter().map(|topic| topic.source_end).sum();
        self.quiet = (end, if end == self.quiet.0 { self.quiet.1 + 1 } else { 0 });
        let lagging = (report.lag() > 0).then(|| {
            format!(
                "{} offsets are not copied yet; stop the source's producers, and end their transactions",
                count(report.lag())
            )
        });
        let unsettled = (self.quiet.1 < QUIET_CHECKS)
            .then(|| "the source has not been free of writes for long enough".to_owned());
        if let Some(reason) = report.first_problem().or(lagging).or(unsettled) {
            return Ok(Attempt::Waiting(reason));
        }
        let Some(promoted) =
            Refused::tolerate(409, self.target.post(format!("{}/promote", self.path), Value::Null))?
        else {
            return Ok(Attempt::Waiting("the source has new records".into()));
        };
        match promoted["isSourceUnchanged"].as_bool() {
            Some(true) => {}
            Some(false) => bail!(
                "the mirror has ended, but the source got records or partitions meanwhile; those are not here"
            ),
            None => bail!(
                "the mirror has ended and its topics accept messages, but the source could not be checked for \
                 later records; compare the end offsets on both sides before clients move"
            ),
        }
        let different =
            promoted["differentGroups"].as_array().into_iter().flatten().filter_map(Value::as_str);
        report.notes.extend(different.map(|group| {
            format!("group {group} keeps its own offsets, because it is ahead here or has members")
        }));
        let conclusion = if promoted["uncomparedTopics"].as_array().is_none_or(Vec::is_empty) {
            "every partition ends at the same offset on both sides; clients can move"
        } else {
            "the mirror has ended, but the topics that were promoted earlier may lack records of the source"
        };
        Ok(Attempt::Finished(report.concluded(conclusion)))
    }

    fn fail_over(&mut self) -> Result<Report> {
        let promoted = self.target.post(format!("{}/failover", self.path), Value::Null)?;
        let conclusion = match promoted["promotedTopics"].as_u64() {
            Some(0) => {
                "the namespace has no mirrored topic, so no topic was changed; see --namespace".to_owned()
            }
            _ => format!(
                "{} topics accept messages now; they lack whatever the mirror had not copied",
                promoted["promotedTopics"]
            ),
        };
        Ok(Report::default().concluded(&conclusion))
    }
}
