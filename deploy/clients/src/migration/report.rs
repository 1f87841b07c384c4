//! Holds and prints what a verb of a migration has found.

use std::collections::BTreeSet;
use std::fmt;

use magnetar_common::text::{count, printable};
use serde::{Deserialize, Serialize};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    pub(super) topics: Vec<TopicReport>,
    /// The names of the consumer groups or subscriptions whose positions are copied.
    pub(super) groups: BTreeSet<String>,
    /// The obstacles that concern no single topic.
    pub(super) problems: Vec<String>,
    /// The things that are not copied, or need a decision.
    pub(super) notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) seconds_left: Option<u64>,
    pub(super) conclusion: String,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct TopicReport {
    pub(super) topic: String,
    pub(super) partitions: u32,
    /// Number of Kafka's offsets or Pulsar's entries that are still to be copied.
    pub(super) lag: u64,
    /// The sum of the end offsets of a Kafka topic in the source.
    #[serde(skip_serializing)]
    pub(super) source_end: u64,
    pub(super) problem: Option<String>,
    pub(super) notes: Vec<String>,
}

impl Report {
    pub fn concluded(self, conclusion: &str) -> Report {
        Report { conclusion: conclusion.to_owned(), ..self }
    }

    pub(super) fn lag(&self) -> u64 {
        self.topics.iter().map(|topic| topic.lag).sum()
    }

    fn all_problems(&self) -> impl Iterator<Item = String> {
        let of_topics = self
            .topics
            .iter()
            .filter_map(|topic| Some(format!("topic {}: {}", topic.topic, topic.problem.as_ref()?)));
        let of_topics = Vec::from_iter(of_topics);
        let others =
            Vec::from_iter(self.problems.iter().filter(|problem| !of_topics.contains(problem)).cloned());
        of_topics.into_iter().chain(others)
    }

    pub(super) fn first_problem(&self) -> Option<String> {
        self.all_problems().next()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Vec::from_iter(self.topics.iter().map(|topic| printable(&topic.topic)));
        if let Some(width) = names.iter().map(|name| name.chars().count().max("TOPIC".len())).max() {
            writeln!(f, "{:width$}  PARTITIONS  {:>13}", "TOPIC", "LEFT TO COPY")?;
            for (name, topic) in names.iter().zip(&self.topics) {
                writeln!(f, "{name:width$}  {:>10}  {:>13}", topic.partitions, count(topic.lag))?;
            }
        }
        if !self.groups.is_empty() {
            writeln!(
                f,
                "positions: {}",
                Vec::from_iter(self.groups.iter().map(|name| printable(name))).join(", ")
            )?;
        }
        let of_topics = self
            .topics
            .iter()
            .flat_map(|topic| topic.notes.iter().map(|note| format!("topic {}: {note}", topic.topic)));
        for note in of_topics.chain(self.notes.iter().cloned()) {
            writeln!(f, "note: {}", printable(&note))?;
        }
        for problem in self.all_problems() {
            writeln!(f, "problem: {}", printable(&problem))?;
        }
        f.write_str(&self.conclusion)
    }
}
