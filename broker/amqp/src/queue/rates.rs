//! Applies the rate limits of its topic's policies to a queue in memory. A durable queue leaves that to its topic.

use std::collections::VecDeque;
use std::time::Duration;

use magnetar_broker_topic::RateQuota;
use magnetar_broker_topic::policies::{Rate, ResourceGroup};

use super::{ClientId, Publish};
use crate::Amqp;
use crate::topology::Queue;

/// Maximum time that a queue waits for its policies, and the time for which it keeps its limits after a failure.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Rates {
    /// The limits from which the quotas were made.
    limits: ([Rate; 3], Vec<ResourceGroup>),
    /// The count of policy changes at the last read.
    changes: Option<u64>,
    retry_at: Duration,
    pub(super) publishing: RateQuota,
    delivering: [RateQuota; 2],
    /// The messages that wait for the publish rate. Their clients' windows bound them, and pay for them.
    pub(super) throttled: VecDeque<(ClientId, Publish)>,
}

impl Rates {
    pub(super) fn is_outdated(&self, amqp: &Amqp) -> bool {
        self.changes != Some(amqp.service.policies.changes().count())
            && amqp.service.clock.now() >= self.retry_at
    }

    pub(super) async fn update(&mut self, amqp: &Amqp, queue: &Queue) {
        let service = &amqp.service;
        let changes = service.policies.changes().count();
        let Some(Ok(policies)) = amqp.within(POLICIES_TIMEOUT, service.policies.of(&queue.topic)).await
        else {
            self.retry_at = service.clock.now() + RETRY_DELAY;
            return;
        };
        self.changes = Some(changes);
        let rates = [policies.publish_rate, policies.dispatch_rate, policies.subscription_dispatch_rate];
        let limits = (rates, policies.resource_groups.to_vec());
        // New quotas would forget what the queue has used.
        if limits != self.limits {
            self.limits = limits;
            self.publishing = RateQuota::for_publishing(&service.resource_groups, &policies);
            self.delivering = [
                RateQuota::for_delivering(&service.resource_groups, &policies),
                RateQuota::for_subscription(&policies),
            ];
        }
    }

    pub(super) fn limits_deliveries(&self) -> bool {
        self.delivering.iter().any(RateQuota::is_limited)
    }

    /// Returns how long the next delivery must wait.
    pub(super) fn delivery_delay(&self, now: Duration) -> Duration {
        self.delivering.iter().map(|quota| quota.delay(now)).max().unwrap_or_default()
    }

    pub(super) fn count_delivery(&self, body_bytes: usize, now: Duration) {
        for quota in &self.delivering {
            quota.charge(1, body_bytes as u64, now);
        }
    }
}
