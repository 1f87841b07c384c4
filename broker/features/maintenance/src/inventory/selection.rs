//! Selects the topics and the lags that a scrape names, and sums the topics that it leaves out. This module does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use magnetar_common::topic_name::NamespaceName;

use super::group_lag::{GroupName, Lag};
use super::summary::greatest;
use super::{Census, Sort, Usage, whole_name};

/// The topics of a census, divided into those that a scrape names and the others.
#[derive(Default)]
pub struct Selection {
    /// The census indexes of the named topics.
    pub named: Vec<usize>,
    /// The sums of the other topics by namespace. The namespaces beyond the limit share one entry without a name.
    pub others: Vec<(Option<NamespaceName>, Others)>,
}

/// The sum over some topics that a scrape does not name.
#[derive(Clone, Copy, Default)]
pub struct Others {
    pub usage: Usage,
    /// Number of topics that are loaded.
    pub loaded: u64,
    /// Number of subscriptions. Unlike those of `usage`, they do not include consumer groups.
    pub subscriptions: u64,
    /// Number of entries that those subscriptions have not acknowledged.
    pub subscription_backlog: u64,
}

/// The lag of one group, summed over this broker's partitions of a topic.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct LagSum<'a> {
    pub messages: u64,
    pub group: &'a GroupName,
    pub topic: &'a str,
}

impl Others {
    fn add(&mut self, other: &Others) {
        self.usage.add(&other.usage);
        self.loaded += other.loaded;
        self.subscriptions += other.subscriptions;
        self.subscription_backlog += other.subscription_backlog;
    }
}

impl Census {
    /// Names at most `most` topics, of one tenant or of all, and sums the others for at most `most` namespaces.
    pub fn select(&self, tenant: Option<&str>, most: usize, now_ms: u64) -> Selection {
        let mut topics = self.topics_in(|namespace| tenant.is_none_or(|tenant| tenant == namespace.tenant()));
        if topics.len() <= most {
            return Selection { named: topics, others: Vec::new() };
        }
        let named = self.busiest(&topics, most, now_ms);
        topics.retain(|at| !named.contains(at));
        Selection { named: Vec::from_iter(named), others: self.sum_by_namespace(&topics, most, now_ms) }
    }

    /// Takes topics from each ranking in turn, so that many busy topics cannot hide a stuck one, nor the reverse.
    fn busiest(&self, topics: &[usize], most: usize, now_ms: u64) -> BTreeSet<usize> {
        let rank = |key: &dyn Fn(&Usage) -> u64| {
            let keys = topics.iter().map(|at| (key(&self.usage(*at, now_ms)), *at));
            Vec::from_iter(greatest(keys.filter(|(key, _)| *key > 0), most))
        };
        let mut rankings = vec![rank(&Usage::severity)];
        for (_, sort) in Sort::ALL {
            rankings.push(rank(&|usage: &Usage| sort.key(usage)));
        }
        let in_turns = (0..most).flat_map(|place| rankings.iter().filter_map(move |top| top.get(place)));
        let mut named = BTreeSet::new();
        for at in in_turns.chain(topics) {
            if named.len() == most {
                break;
            }
            named.insert(*at);
        }
        named
    }

    fn sum_by_namespace(
        &self,
        topics: &[usize],
        most: usize,
        now_ms: u64,
    ) -> Vec<(Option<NamespaceName>, Others)> {
        let mut sums = Vec::from_iter(self.namespaces.iter().map(|name| (name, Others::default())));
        for &at in topics {
            sums[self.namespace_of[at]].1.add(&Others {
                usage: self.usage(at, now_ms),
                loaded: u64::from(at < self.loaded),
                subscriptions: self.subscriptions[at].count.into(),
                subscription_backlog: self.subscriptions[at].backlog,
            });
        }
        sums.retain(|(_, sum)| sum.usage.topics > 0);
        sums.sort_unstable_by_key(|(name, sum)| (Reverse(sum.usage.topics), *name));
        let mut unnamed = Others::default();
        for (_, sum) in sums.iter().skip(most) {
            unnamed.add(sum);
        }
        let mut others =
            Vec::from_iter(sums.into_iter().take(most).map(|(name, sum)| (Some(name.clone()), sum)));
        if unnamed.usage.topics > 0 {
            others.push((None, unnamed));
        }
        others
    }

    /// Returns the `most` largest lags of the groups of one tenant or of all, and the number of the others.
    pub fn largest_lags(&self, tenant: Option<&str>, most: usize) -> (Vec<&Lag>, usize) {
        let mut lags = self.lags_of(tenant);
        let omitted = lags.len().saturating_sub(most);
        if omitted > 0 {
            lags.select_nth_unstable_by(most, |one, other| {
                let by_name =
                    || (&self.topics[one.at].0, &one.group).cmp(&(&self.topics[other.at].0, &other.group));
                other.messages.cmp(&one.messages).then_with(by_name)
            });
            lags.truncate(most);
        }
        (lags, omitted)
    }

    /// Returns the `most` largest sums of the groups of one tenant or of all, and the number of the others.
    pub fn largest_lag_sums(&self, tenant: Option<&str>, most: usize) -> (Vec<LagSum<'_>>, usize) {
        let mut sums = HashMap::<(&GroupName, &str), u64>::new();
        for lag in self.lags_of(tenant) {
            *sums.entry((&*lag.group, whole_name(&self.topics[lag.at].0))).or_default() += lag.messages;
        }
        let mut sums = Vec::from_iter(sums.into_iter().map(|((group, topic), messages)| LagSum {
            messages,
            group,
            topic,
        }));
        let omitted = sums.len().saturating_sub(most);
        if omitted > 0 {
            sums.select_nth_unstable_by(most, |one, other| other.cmp(one));
            sums.truncate(most);
        }
        (sums, omitted)
    }

    fn lags_of(&self, tenant: Option<&str>) -> Vec<&Lag> {
        let is_selected =
            |lag: &&Lag| tenant.is_none_or(|tenant| lag.group.namespace.split('/').next() == Some(tenant));
        self.lags.known.iter().filter(is_selected).collect()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_topic::Gauges;

    use super::*;

    const NOW_MS: u64 = 10_000_000;

    /// Returns 100 busy topics with large backlogs in ten tenants, and one topic with a single old message.
    fn census() -> Census {
        let mut topics = Vec::new();
        for number in 1..=100_u32 {
            let gauges = Gauges {
                rate_in: number as f32,
                backlog: 1_000 - u64::from(number),
                storage_bytes: 10,
                oldest_ms: NOW_MS - 1_000,
                subscriptions: 1,
                is_oldest_consumed: true,
                ..Gauges::default()
            };
            topics.push((format!("t{}/n/{number}", number % 10).parse().unwrap(), gauges));
        }
        let stuck = Gauges {
            backlog: 1,
            oldest_ms: 1,
            subscriptions: 1,
            is_oldest_consumed: true,
            ..Gauges::default()
        };
        topics.push(("t0/n/stuck".parse().unwrap(), stuck));
        Census::of(topics)
    }

    fn names<'a>(census: &'a Census, selection: &Selection) -> Vec<&'a str> {
        selection.named.iter().map(|at| census.topics[*at].0.local()).collect()
    }

    #[test]
    fn the_busiest_and_the_stuck_topics_are_named_and_the_others_complete_the_totals() {
        let census = census();
        let selection = census.select(None, 3, NOW_MS);
        assert_eq!(names(&census, &selection), ["1", "100", "stuck"]);
        let has_name = Vec::from_iter(selection.others.iter().map(|(name, _)| name.is_some()));
        assert_eq!(has_name, [true, true, true, false]);
        let mut sum = Usage::default();
        for at in &selection.named {
            sum.add(&census.usage(*at, NOW_MS));
        }
        for (_, others) in &selection.others {
            sum.add(&others.usage);
        }
        let figures = |usage: Usage| (usage.topics, usage.msg_backlog, usage.storage_size, usage.msg_rate_in);
        assert_eq!(figures(sum), figures(census.total(NOW_MS)));
    }

    #[test]
    fn a_tenant_within_the_limit_has_all_its_topics_named() {
        let census = census();
        let selection = census.select(Some("t3"), 10, NOW_MS);
        assert_eq!(names(&census, &selection), ["3", "13", "23", "33", "43", "53", "63", "73", "83", "93"]);
        assert!(selection.others.is_empty());
    }
}
