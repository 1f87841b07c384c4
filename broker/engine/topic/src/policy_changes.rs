//! Applies a topic's policies when the topic is opened and whenever they change.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::Retention;

use super::actor::Topic;
use super::log::Log;
use crate::policies::{DeadLetterPolicies, Rate, TopicPolicies};

impl Topic {
    /// Applies new policies to all parts of the topic.
    pub(super) fn set_policies(&mut self, policies: TopicPolicies) {
        let state = &mut self.state;
        let policies = if state.log.is_stored() {
            state.with_restored_retention(with_timely_snapshots(policies))
        } else if state.log.keeps_entries() {
            for_memory(policies)
        } else {
            for_non_persistent(policies)
        };
        if let Log::Stored(ml) = &mut state.log {
            ml.set_offload_policy(policies.offload());
        }
        if state.policies == policies {
            return;
        }
        let quorums = policies.quorums.unwrap_or(state.quorums);
        if let Log::Stored(ml) = &mut state.log {
            ml.set_isolation(policies.isolation.clone());
            ml.set_quorums(quorums);
        }
        state.env.config.quorums = quorums;
        state.env.config.cursor_quorums.set(Some(quorums));
        state.env.config.isolation.set(policies.isolation.clone());
        let other_dead_letters = state.policies.dead_letters != policies.dead_letters;
        state.policies = policies;
        state.plan_replicators();
        state.due.trim = true;
        self.upkeep_parts().1.apply_decision();
        self.set_rates();
        if let Some(deduplication) = self.publishing.deduplication_mut() {
            deduplication.set_snapshot_after(self.state.policies.deduplication_snapshot);
        }
        self.subscriptions.set_policies(&self.state, other_dead_letters);
        self.upkeep.on_policies(&self.state);
        self.publishing.close_unencrypted_producers(&self.state.policies);
        self.publishing.retry_deferred(&mut self.state);
    }

    /// Applies the publish and dispatch rate limits of the policies and resource groups.
    pub(super) fn set_rates(&mut self) {
        let policies = &self.state.policies;
        let groups: Vec<_> = policies
            .resource_groups
            .iter()
            .map(|group| crate::rates::Group::join(&self.state.env.groups, group))
            .collect();
        self.publishing
            .set_rate(policies.publish_rate, groups.iter().map(|group| group.publishing.clone()).collect());
        // A non-persistent topic is exempt from the groups' dispatch rates, because it would lose throttled
        // messages.
        let delivering =
            groups.into_iter().filter(|_| self.state.log.keeps_entries()).map(|group| group.delivering);
        self.subscriptions.set_rate(policies.dispatch_rate, delivering.collect());
    }
}

/// Shortens the deduplication snapshot interval if retention is short or compaction is enabled. Deduplication
/// keeps entries until its next snapshot, and must not keep them beyond their retention.
fn with_timely_snapshots(mut policies: TopicPolicies) -> TopicPolicies {
    const HELD_MAX: Duration = Duration::from_secs(20);
    const DEFAULT_INTERVAL: Duration = Duration::from_secs(120);
    let interval = policies.deduplication_snapshot.unwrap_or(DEFAULT_INTERVAL);
    let is_short =
        |limits: Retention| limits.size_bytes.is_some() || limits.time.is_some_and(|time| time < interval);
    if policies.retention_limits().is_some_and(is_short) || policies.cleanup.compaction.is_some() {
        policies.deduplication_snapshot = Some(interval.min(HELD_MAX));
    }
    policies
}

/// Disables the policies that do not apply to a non-persistent topic.
fn for_non_persistent(policies: TopicPolicies) -> TopicPolicies {
    TopicPolicies {
        retention: Retention::NONE,
        unread_retention: None,
        message_ttl: None,
        storage_quota: None,
        age_quota: None,
        deduplication: false,
        delayed_delivery: false,
        compaction_threshold: None,
        dead_letters: DeadLetterPolicies::default(),
        cleanup: Default::default(),
        is_mirror: false,
        offload: None,
        replication: None,
        filter_by_properties: false,
        dispatch_rate: Rate::default(),
        subscription_dispatch_rate: Rate::default(),
        subscribe_rate: Rate::default(),
        delay_max: None,
        inactive: None,
        subscription_expiry: None,
        ..policies
    }
}

/// Keeps the policies that apply to a queue in memory: its rates, its limits on consumers, and its dead letters.
fn for_memory(policies: TopicPolicies) -> TopicPolicies {
    TopicPolicies {
        publish_rate: policies.publish_rate,
        dispatch_rate: policies.dispatch_rate,
        subscription_dispatch_rate: policies.subscription_dispatch_rate,
        resource_groups: policies.resource_groups,
        consumers_max: policies.consumers_max,
        consumers_per_subscription_max: policies.consumers_per_subscription_max,
        dead_letters: policies.dead_letters,
        delayed_delivery: true,
        ..for_non_persistent(TopicPolicies::default())
    }
}
