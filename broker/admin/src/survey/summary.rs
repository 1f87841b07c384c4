//! Totals and the largest topics: of one broker's census, and of several brokers together. No IO.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::str::FromStr;

use magnetar_broker_core::service::Census;
use magnetar_broker_topic::Gauges;
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

/// A backlog of this age without a consumer is worth an alert.
const FORSAKEN_SECONDS: u64 = 3_600;
const TROUBLED_MAX: usize = 10;
const TENANTS_MAX: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    pub total: Usage,
    /// The largest, in order.
    pub topics: Vec<Row>,
    /// Some of those that are over a quota, wait for a rate, or have an old backlog and no consumer.
    pub troubled: Vec<Row>,
    /// Those that store most.
    pub tenants: Vec<Row>,
    pub brokers: Vec<Broker>,
    /// Topics that are left out because their figures are not known yet.
    pub unmeasured: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Row {
    pub name: String,
    #[serde(flatten)]
    pub usage: Usage,
}

/// Of one topic, or of many. A partition counts as a topic.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Usage {
    pub topics: u64,
    /// Bytes of one copy.
    pub storage_size: u64,
    /// Entries, over all subscriptions.
    pub msg_backlog: u64,
    /// Of the oldest of them, about.
    pub backlog_age_seconds: u64,
    pub msg_rate_in: f64,
    pub msg_rate_out: f64,
    pub producers: u64,
    pub consumers: u64,
    pub subscriptions: u64,
    /// Topics that wait for a rate.
    pub throttled: u64,
    /// Topics whose backlog quota keeps producers out.
    pub over_quota: u64,
    /// Topics whose oldest backlog has no consumer.
    pub unconsumed: u64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Broker {
    pub id: String,
    pub version: String,
    /// By its own clock, in ms since 1970.
    pub time_ms: u64,
    pub usage: Usage,
    /// Why its topics are missing here.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sort {
    Backlog,
    Size,
    Rate,
    Age,
}

/// Which topics count, and how many are listed.
#[derive(Clone)]
pub(crate) struct Choice {
    pub(crate) tenant: Option<String>,
    pub(crate) namespace: Option<String>,
    /// A part of their names.
    pub(crate) text: String,
    pub(crate) sort: Sort,
    pub(crate) limit: usize,
}

impl Sort {
    pub const ALL: [(&str, Sort); 4] =
        [("backlog", Sort::Backlog), ("size", Sort::Size), ("rate", Sort::Rate), ("age", Sort::Age)];

    fn key(self, usage: &Usage) -> u64 {
        match self {
            Sort::Backlog => usage.msg_backlog,
            Sort::Size => usage.storage_size,
            Sort::Rate => ((usage.msg_rate_in + usage.msg_rate_out) * 100.0) as u64,
            Sort::Age => usage.backlog_age_seconds,
        }
    }
}

impl FromStr for Sort {
    type Err = String;

    fn from_str(text: &str) -> Result<Sort, String> {
        let found = Sort::ALL.into_iter().find(|(name, _)| *name == text).map(|(_, sort)| sort);
        found.ok_or_else(|| format!("topics are not sorted by {text:?}; use backlog, size, rate or age"))
    }
}

impl Usage {
    pub(crate) fn of(gauges: &Gauges, now_ms: u64) -> Usage {
        Usage {
            topics: 1,
            storage_size: gauges.storage_bytes,
            msg_backlog: gauges.backlog,
            backlog_age_seconds: if gauges.oldest_ms == 0 {
                0
            } else {
                now_ms.saturating_sub(gauges.oldest_ms) / 1000
            },
            msg_rate_in: gauges.rate_in.into(),
            msg_rate_out: gauges.rate_out.into(),
            producers: gauges.producers.into(),
            consumers: gauges.consumers.into(),
            subscriptions: gauges.subscriptions.into(),
            throttled: gauges.is_throttled.into(),
            over_quota: gauges.is_over_quota.into(),
            unconsumed: (gauges.backlog > 0 && !gauges.is_oldest_consumed).into(),
        }
    }

    pub(crate) fn add(&mut self, other: &Usage) {
        self.topics += other.topics;
        self.storage_size += other.storage_size;
        self.msg_backlog += other.msg_backlog;
        self.backlog_age_seconds = self.backlog_age_seconds.max(other.backlog_age_seconds);
        self.msg_rate_in += other.msg_rate_in;
        self.msg_rate_out += other.msg_rate_out;
        self.producers += other.producers;
        self.consumers += other.consumers;
        self.subscriptions += other.subscriptions;
        self.throttled += other.throttled;
        self.over_quota += other.over_quota;
        self.unconsumed += other.unconsumed;
    }

    /// Greater is graver; 0 is none.
    fn trouble(&self) -> u64 {
        match self {
            Usage { over_quota: 1.., .. } => u64::MAX,
            Usage { throttled: 1.., .. } => u64::MAX - 1,
            Usage { unconsumed: 1.., backlog_age_seconds: FORSAKEN_SECONDS.., .. } => self.msg_backlog,
            _ => 0,
        }
    }
}

impl Choice {
    fn takes(&self, topic: &TopicName) -> bool {
        self.tenant.as_ref().is_none_or(|tenant| tenant == topic.namespace().tenant())
            && self.namespace.as_ref().is_none_or(|namespace| namespace == topic.namespace().as_str())
            && (self.text.is_empty() || topic.as_str().contains(&self.text))
    }
}

/// Of the topics at these places in the census those with the greatest keys, in order.
fn greatest(keys: impl Iterator<Item = (u64, usize)>, most: usize) -> impl Iterator<Item = usize> {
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

/// The places in the census of its largest topics.
pub(crate) fn largest(census: &Census, sort: Sort, most: usize, now_ms: u64) -> impl Iterator<Item = usize> {
    greatest(census.topics.iter().map(move |(_, gauges)| sort.key(&Usage::of(gauges, now_ms))).zip(0..), most)
}

impl Summary {
    /// Without `brokers`.
    pub(crate) fn of(census: &Census, choice: &Choice, now_ms: u64) -> Summary {
        let usage = |at: usize| Usage::of(&census.topics[at].1, now_ms);
        let row = |at: usize| Row { name: census.topics[at].0.to_string(), usage: usage(at) };
        let chosen: Vec<usize> =
            (0..census.topics.len()).filter(|at| choice.takes(&census.topics[*at].0)).collect();
        let (mut total, mut tenants) = (Usage::default(), vec![Usage::default(); census.tenants.len()]);
        for at in &chosen {
            tenants[census.tenant_of[*at]].add(&usage(*at));
        }
        tenants.iter().for_each(|usage| total.add(usage));
        let tenants =
            census.tenants.iter().map(|(name, number)| Row { name: name.clone(), usage: tenants[*number] });
        let troubles =
            chosen.iter().map(|at| (usage(*at).trouble(), *at)).filter(|(trouble, _)| *trouble > 0);
        Summary {
            total,
            topics: greatest(chosen.iter().map(|at| (choice.sort.key(&usage(*at)), *at)), choice.limit)
                .map(row)
                .collect(),
            troubled: greatest(troubles, TROUBLED_MAX).map(row).collect(),
            tenants: tenants.filter(|row| row.usage.topics > 0).collect(),
            brokers: Vec::new(),
            unmeasured: census.unmeasured.iter().filter(|topic| choice.takes(topic)).count() as u64,
        }
    }

    pub(crate) fn merge(mut self, other: Summary, choice: &Choice) -> Summary {
        self.total.add(&other.total);
        self.unmeasured += other.unmeasured;
        self.brokers.extend(other.brokers);
        self.brokers.sort_by(|a, b| a.id.cmp(&b.id));
        Summary {
            topics: merged([self.topics, other.topics], choice.limit, |usage| choice.sort.key(usage)),
            troubled: merged([self.troubled, other.troubled], TROUBLED_MAX, Usage::trouble),
            tenants: merged([self.tenants, other.tenants], TENANTS_MAX, |usage| usage.storage_size),
            ..self
        }
    }
}

fn merged(lists: [Vec<Row>; 2], most: usize, key: impl Fn(&Usage) -> u64) -> Vec<Row> {
    let mut by_name = BTreeMap::<String, Usage>::new();
    lists.into_iter().flatten().for_each(|row| by_name.entry(row.name).or_default().add(&row.usage));
    let mut rows: Vec<_> = by_name.into_iter().map(|(name, usage)| Row { name, usage }).collect();
    rows.sort_by_key(|row| Reverse(key(&row.usage)));
    rows.truncate(most);
    rows
}
