//! Keeps the leader's sizes of all topics under a quota, and grants the brokers their allowances. No IO.
//!
//! The usage of an account and the allowances that brokers may still have add up to at most its quota plus
//! [`GRANT_BYTES_MIN`]. Dead letters have a reserve beyond that.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_broker_topic::storage_quota::{Grant, StorageLimits};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

/// The smallest allowance of a broker that is writing, so that an account does reach its quota.
pub(super) const GRANT_BYTES_MIN: u64 = 256 << 10;
/// The brokers that are not writing together get the unused quota divided by this number.
const IDLE_DIVISOR: u64 = 4;
/// Dead letters may exceed the quota by the quota divided by this number.
const RESERVE_DIVISOR: u64 = 6;
/// Time for which a new leader grants nothing, while the brokers report the allowances that they still have.
const WARM_UP_TIME: Duration = Duration::from_secs(3);
/// Time without a report after which a broker's allowances are given to others. Its topics have new owners by then.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A broker's report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// A number that the broker has drawn at its start.
    pub(super) broker: u64,
    /// The term of the leader to which the broker has sent the sizes of all its loaded topics, with this report.
    pub(super) term: Option<u64>,
    /// The bytes of the topics whose sizes have changed.
    pub(super) sizes: BTreeMap<String, u64>,
    /// The rest of the broker's allowance for each account.
    pub(super) unused: BTreeMap<String, u64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Grants {
    pub(super) term: u64,
    pub(super) by_account: BTreeMap<String, Grant>,
}

/// The size of a topic according to its record.
pub(super) struct StoredSize {
    pub(super) topic: TopicName,
    pub(super) bytes: u64,
    /// Whether `bytes` is the whole size. It is not while a ledger is open, or if the record is damaged.
    pub(super) is_exact: bool,
}

#[derive(Default)]
struct Sizes {
    /// The bytes of each topic by its local name, with the time of the last report.
    topics: BTreeMap<Box<str>, (u64, Duration)>,
    total: u64,
    /// The bytes that retention policies kept at the last reading, whether or not they were consumed.
    retained: u64,
}

#[derive(Default)]
struct Broker {
    reported_at: Duration,
    /// The bytes that the broker may still write for each account, whether or not the last answer has reached it.
    reserved: BTreeMap<String, u64>,
    granted: BTreeMap<String, u64>,
}

pub(super) struct Book {
    term: u64,
    grants_from: Duration,
    namespaces: BTreeMap<String, Sizes>,
    /// The accounts whose topics have all been read, with the time and the duration of the last reading.
    measured: BTreeMap<String, (Duration, Duration)>,
    brokers: BTreeMap<u64, Broker>,
    /// The sum of the brokers' reservations for each account.
    reserved: BTreeMap<String, u64>,
}

impl Book {
    pub(super) fn new(term: u64, now: Duration, has_other_brokers: bool) -> Book {
        Book {
            term,
            grants_from: if has_other_brokers { now + WARM_UP_TIME } else { now },
            namespaces: BTreeMap::new(),
            measured: BTreeMap::new(),
            brokers: BTreeMap::new(),
            reserved: BTreeMap::new(),
        }
    }

    pub(super) fn term(&self) -> u64 {
        self.term
    }

    pub(super) fn used_bytes(&self, account: &str) -> u64 {
        self.sum(account, |sizes| sizes.total)
    }

    fn sum(&self, account: &str, bytes_of: fn(&Sizes) -> u64) -> u64 {
        if account.contains('/') {
            return self.namespaces.get(account).map_or(0, bytes_of);
        }
        // '0' is the character after '/'.
        let of_tenant = self.namespaces.range(format!("{account}/")..format!("{account}0"));
        of_tenant.fold(0, |total, (_, sizes)| total.saturating_add(bytes_of(sizes)))
    }

    /// Returns when the last reading of an account's topics has ended, and how long it has taken.
    pub(super) fn last_measured(&self, account: &str) -> Option<(Duration, Duration)> {
        self.measured.get(account).copied()
    }

    /// Takes the sizes that were read from a namespace's records. A size that was reported since `began` is newer.
    pub(super) fn set_stored(&mut self, namespace: &NamespaceName, stored: Vec<StoredSize>, began: Duration) {
        let sizes = self.namespaces.entry(namespace.to_string()).or_default();
        let mut topics = BTreeMap::new();
        for StoredSize { topic, bytes, is_exact } in stored {
            let known = sizes.topics.get(topic.local()).filter(|_| !is_exact).map_or(0, |(bytes, _)| *bytes);
            topics.insert(Box::from(topic.local()), (bytes.max(known), Duration::ZERO));
        }
        topics.extend(std::mem::take(&mut sizes.topics).into_iter().filter(|(_, (_, at))| *at >= began));
        sizes.total = topics.values().map(|(bytes, _)| *bytes).sum();
        sizes.topics = topics;
    }

    pub(super) fn set_retained(&mut self, namespace: &NamespaceName, bytes: u64) {
        self.namespaces.entry(namespace.to_string()).or_default().retained = bytes;
    }

    /// Records that an account has exactly these namespaces, and that all were read between the two times.
    pub(super) fn set_measured(
        &mut self,
        account: &str,
        namespaces: &[NamespaceName],
        began: Duration,
        now: Duration,
    ) {
        let gone = self.namespaces.range(format!("{account}/")..format!("{account}0")).map(|(name, _)| name);
        let gone = gone.filter_map(|name| name.parse().ok()).filter(|name| !namespaces.contains(name));
        for namespace in Vec::from_iter(gone) {
            self.set_stored(&namespace, Vec::new(), began);
        }
        self.measured.insert(account.to_owned(), (now, now.saturating_sub(began)));
    }

    /// Forgets the accounts that are not among these, and the sizes that only they needed. `accounts` must be sorted.
    pub(super) fn keep_only(&mut self, accounts: &[String], limits: &StorageLimits) {
        self.measured.retain(|account, _| accounts.binary_search(account).is_ok());
        self.namespaces.retain(|name, sizes| {
            let tenant = name.split('/').next().unwrap_or_default();
            !sizes.topics.is_empty() && limits.of(name).or(limits.of(tenant)).is_some()
        });
    }

    /// Takes a broker's report, and returns its new allowances for the accounts whose usage is known.
    pub(super) fn on_report(&mut self, report: Report, limits: &StorageLimits, now: Duration) -> Grants {
        for (name, bytes) in report.sizes {
            let Ok(topic) = name.parse::<TopicName>() else { continue };
            let sizes = self.namespaces.entry(topic.namespace().to_string()).or_default();
            let before =
                sizes.topics.insert(topic.local().into(), (bytes, now)).map_or(0, |(bytes, _)| bytes);
            sizes.total = sizes.total.saturating_sub(before).saturating_add(bytes);
        }
        let has_left =
            |id: &u64, broker: &mut Broker| *id == report.broker || broker.reported_at + SILENCE_MAX <= now;
        let mut before = Broker::default();
        for (id, broker) in Vec::from_iter(self.brokers.extract_if(.., has_left)) {
            for (account, bytes) in &broker.reserved {
                if let Some(total) = self.reserved.get_mut(account) {
                    *total = total.saturating_sub(*bytes);
                }
            }
            if id == report.broker {
                before = broker;
            }
        }
        self.reserved.retain(|_, total| *total > 0);

        let mut grants = Grants { term: self.term, by_account: BTreeMap::new() };
        let mut broker = Broker { reported_at: now, reserved: report.unused, granted: BTreeMap::new() };
        if report.term != Some(self.term) {
            // The sizes of what the broker has written are still missing, so its whole reservation stays.
            for (account, bytes) in &before.reserved {
                let reserved = broker.reserved.entry(account.clone()).or_default();
                *reserved = (*reserved).max(*bytes);
            }
        }
        let may_grant = report.term == Some(self.term) && now >= self.grants_from;
        for account in self.measured.keys().filter(|_| may_grant) {
            let Some(quota) = limits.of(account) else { continue };
            let unused = broker.reserved.get(account).copied().unwrap_or(0);
            let is_writing =
                unused == 0 || before.granted.get(account).is_some_and(|granted| unused < *granted);
            let grant = self.grant(account, quota, is_writing);
            broker.reserved.insert(account.clone(), unused.max(grant.allowed_bytes));
            broker.granted.insert(account.clone(), grant.allowed_bytes);
            grants.by_account.insert(account.clone(), grant);
        }
        for (account, bytes) in &broker.reserved {
            let total = self.reserved.entry(account.clone()).or_default();
            *total = total.saturating_add(*bytes);
        }
        self.brokers.insert(report.broker, broker);
        grants
    }

    fn grant(&self, account: &str, quota: u64, is_writing: bool) -> Grant {
        let used_bytes = self.used_bytes(account);
        let left = quota.saturating_sub(used_bytes);
        let free = left.saturating_sub(self.reserved.get(account).copied().unwrap_or(0));
        let brokers = self.brokers.len() as u64 + 1;
        let allowed_bytes = if free == 0 {
            0
        } else if is_writing {
            (free / 2).max(GRANT_BYTES_MIN)
        } else {
            (free / 2).min(left / (IDLE_DIVISOR * brokers))
        };
        // The shares of the other brokers add up to less than half of the reserve, even if they were granted long ago.
        let reserve = (quota / RESERVE_DIVISOR).saturating_sub(used_bytes.saturating_sub(quota));
        let retained_bytes = self.sum(account, |sizes| sizes.retained.min(sizes.total));
        Grant { used_bytes, retained_bytes, allowed_bytes, reserve_bytes: reserve / (2 * brokers) }
    }
}
