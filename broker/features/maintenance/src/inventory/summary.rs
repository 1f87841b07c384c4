//! Computes the totals and the largest topics of a census. This module does no I/O.
//!
//! Every function here visits each topic of a broker, so it must stay in a crate that is compiled with optimisation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};

use magnetar_broker_log::failing_jobs::Failing;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::{Census, Row, Sort, Usage};

/// Maximum length of each list of problems in a summary.
pub const TROUBLED_MAX: usize = 10;

/// The filter, sort key and row limit of a summary.
#[derive(Clone)]
pub struct SummaryQuery {
    pub tenant: Option<String>,
    pub namespace: Option<String>,
    /// Text that a topic's name must contain; empty matches all topics.
    pub text: String,
    pub sort: Sort,
    pub limit: usize,
    /// Whether the partitions of a topic share one row.
    pub is_whole: bool,
}

/// The part of a census that a [`SummaryQuery`] selects.
pub struct Totals {
    pub total: Usage,
    /// The top topics by the query's sort key, in descending order.
    pub topics: Vec<Row>,
    /// The topics with the highest [`Usage::severity`].
    pub troubled: Vec<Row>,
    pub tenants: Vec<Row>,
    pub unmeasured: u64,
    pub damaged: Vec<String>,
}

impl SummaryQuery {
    pub fn includes(&self, topic: &TopicName) -> bool {
        self.includes_namespace(topic.namespace()) && self.matches(topic)
    }

    fn matches(&self, topic: &TopicName) -> bool {
        self.text.is_empty() || has_part(topic.as_str(), &self.text)
    }

    pub fn includes_namespace(&self, name: &NamespaceName) -> bool {
        self.tenant.as_ref().is_none_or(|tenant| tenant == name.tenant())
            && self.namespace.as_ref().is_none_or(|namespace| namespace == name.as_str())
    }

    /// The summary of a tenant or a namespace has only the jobs of its own topics.
    pub fn includes_job(&self, job: &Failing) -> bool {
        let is_cluster_wide = self.tenant.is_none() && self.namespace.is_none();
        is_cluster_wide || job.topic().is_some_and(|topic| self.includes(&topic))
    }
}

impl Census {
    pub fn summarize(&self, query: &SummaryQuery, now_ms: u64) -> Totals {
        let usage = |at: usize| self.usage(at, now_ms);
        let row = |at: usize| Row { name: self.topics[at].0.to_string(), usage: usage(at) };
        let mut chosen = self.topics_in(|namespace| query.includes_namespace(namespace));
        chosen.retain(|at| query.matches(&self.topics[*at].0));
        let mut by_namespace = vec![Usage::default(); self.namespaces.len()];
        for at in &chosen {
            by_namespace[self.namespace_of[*at]].add(&usage(*at));
        }
        let mut total = Usage::default();
        let mut tenants = BTreeMap::<&str, Usage>::new();
        for (namespace, sum) in self.namespaces.iter().zip(&by_namespace) {
            if sum.topics > 0 {
                total.add(sum);
                tenants.entry(namespace.tenant()).or_default().add(sum);
            }
        }
        let severities =
            chosen.iter().map(|at| (usage(*at).severity(), *at)).filter(|(severity, _)| *severity > 0);
        let (partitions, others): (Vec<usize>, Vec<usize>) =
            chosen.iter().partition(|at| query.is_whole && self.topics[**at].0.partition().is_some());
        let mut topics = Vec::from_iter(
            greatest(others.iter().map(|at| (query.sort.key(&usage(*at)), *at)), query.limit).map(row),
        );
        if !partitions.is_empty() {
            let wholes = whole_topics(partitions.iter().map(|at| (&self.topics[*at].0, usage(*at))), query);
            topics = Row::merged([topics, wholes], query.limit, |usage| query.sort.key(usage));
        }
        let damaged = self.damaged.iter().filter(|topic| query.includes(topic));
        Totals {
            total,
            topics,
            troubled: greatest(severities, TROUBLED_MAX).map(row).collect(),
            tenants: tenants.into_iter().map(|(name, usage)| Row { name: name.to_owned(), usage }).collect(),
            unmeasured: self.unmeasured.iter().filter(|topic| query.includes(topic)).count() as u64,
            damaged: damaged.take(TROUBLED_MAX).map(ToString::to_string).collect(),
        }
    }

    /// Returns the usage of the topic with this index.
    pub fn usage(&self, at: usize, now_ms: u64) -> Usage {
        Usage::of(&self.topics[at].1, now_ms)
    }

    /// Returns the sum over all measured topics.
    pub fn total(&self, now_ms: u64) -> Usage {
        let mut total = Usage::default();
        for (_, gauges) in &self.topics {
            total.add(&Usage::of(gauges, now_ms));
        }
        total
    }

    /// Returns the indexes of the top `most` topics by a sort key.
    pub fn largest(&self, sort: Sort, most: usize, now_ms: u64) -> Vec<usize> {
        let keys = (0..self.topics.len()).map(|at| (sort.key(&self.usage(at, now_ms)), at));
        greatest(keys, most).collect()
    }

    /// Returns the `most` topics whose subscriptions have the largest backlogs.
    pub fn largest_subscription_backlogs(&self, most: usize) -> Vec<TopicName> {
        let subscribed = self.subscriptions.iter().enumerate().filter(|(_, totals)| totals.count > 0);
        let top = greatest(subscribed.map(|(at, totals)| (totals.backlog, at)), most);
        top.map(|at| self.topics[at].0.clone()).collect()
    }

    /// Returns the number of subscriptions, without consumer groups.
    pub fn count_subscriptions(&self) -> usize {
        self.subscriptions.iter().map(|totals| totals.count as usize).sum()
    }

    /// Returns the indexes of the topics in the selected namespaces.
    pub(super) fn topics_in(&self, is_selected: impl Fn(&NamespaceName) -> bool) -> Vec<usize> {
        let selected = Vec::from_iter(self.namespaces.iter().map(is_selected));
        (0..self.topics.len()).filter(|at| selected[self.namespace_of[*at]]).collect()
    }
}

/// Takes (key, census index) pairs and returns the indexes of the `most` greatest keys, in descending order.
pub(super) fn greatest(keys: impl Iterator<Item = (u64, usize)>, most: usize) -> impl Iterator<Item = usize> {
    let mut kept = BinaryHeap::new();
    for item in keys.map(|(key, at)| (Reverse(key), at)) {
        if kept.len() < most {
            kept.push(item);
        } else if let Some(mut least) = kept.peek_mut().filter(|least| item < **least) {
            *least = item;
        }
    }
    kept.into_sorted_vec().into_iter().map(|(_, at)| at)
}

/// Returns a name without its partition, and does not allocate.
pub fn whole_name(topic: &TopicName) -> &str {
    if topic.partition().is_none() {
        return topic.as_str();
    }
    let name = topic.as_str().trim_end_matches(|last: char| last.is_ascii_digit());
    name.strip_suffix("-partition-").unwrap_or(name)
}

/// Adds up partitions by their topic, and returns the top rows.
fn whole_topics<'a>(
    partitions: impl Iterator<Item = (&'a TopicName, Usage)>,
    query: &SummaryQuery,
) -> Vec<Row> {
    let mut places = HashMap::<&str, usize>::new();
    let mut sums = Vec::<(&str, Usage)>::new();
    for (partition, usage) in partitions {
        let name = whole_name(partition);
        let at = *places.entry(name).or_insert_with(|| {
            sums.push((name, Usage::default()));
            sums.len() - 1
        });
        sums[at].1.add(&usage);
    }
    let top = greatest(sums.iter().map(|(_, usage)| query.sort.key(usage)).zip(0..), query.limit);
    top.map(|at| Row { name: sums[at].0.to_owned(), usage: sums[at].1 }).collect()
}

/// Returns whether a name contains a text that is not empty, in upper or lower case.
fn has_part(name: &str, text: &str) -> bool {
    let name = name.as_bytes();
    let text = text.as_bytes();
    let mut starts = memchr::memchr2_iter(text[0].to_ascii_lowercase(), text[0].to_ascii_uppercase(), name);
    starts
        .any(|start| name.get(start..start + text.len()).is_some_and(|part| part.eq_ignore_ascii_case(text)))
}
