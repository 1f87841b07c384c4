//! Which budget a received message counts against until it is stored.
//!
//! One that waits for a rate may wait for long, so each tenant has a budget of its own for those: it cannot use up that of all.

use std::collections::HashMap;

use magnetar_broker_topic::Handle;
use magnetar_common::budget::ByteBudget;
use magnetar_common::topic_name::TopicName;
use parking_lot::RwLock;

use super::BrokerService;
use crate::session::Payer;

/// A tenant's budget is this part of the one that all topics without a rate share.
const PART: usize = 4;

/// By tenant.
#[derive(Default)]
pub(super) struct LimitedBudgets(RwLock<HashMap<String, ByteBudget>>);

impl BrokerService {
    /// Returns who pays for receiving a message to a topic of any broker. The caller has checked the client's permission.
    pub async fn payer_of_message(&self, topic: &TopicName) -> Payer {
        // The publish itself reports policies that cannot be read.
        let is_throttled = self.policies.of(topic).await.is_ok_and(|policies| {
            policies.publish_rate.is_limited()
                || policies.resource_groups.iter().any(|group| group.publish.is_limited())
        });
        Payer::of_message(topic.namespace().tenant(), is_throttled)
    }

    pub fn budget_for(&self, topic: &Handle) -> ByteBudget {
        if !topic.is_limited() {
            return self.publish_budget.clone();
        }
        // `domain://tenant/…`
        let (tenant, budgets) = (topic.name().split('/').nth(2).unwrap_or_default(), &self.limited_budgets.0);
        if let Some(budget) = budgets.read().get(tenant) {
            return budget.clone();
        }
        let mut budgets = budgets.write();
        budgets
            .entry(tenant.to_owned())
            .or_insert_with(|| ByteBudget::new(self.publish_budget.limit() / PART))
            .clone()
    }
}
