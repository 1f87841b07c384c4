//! Chooses the memory budget that a received message is charged to until it is stored.
//!
//! A throttled message can wait for a long time, so each tenant has its own budget for such messages and
//! cannot exhaust the shared budget.

use std::collections::HashMap;

use magnetar_broker_topic::Handle;
use magnetar_common::budget::ByteBudget;
use parking_lot::RwLock;

use super::Messaging;

/// The shared publish budget divided by this number is each tenant's budget for throttled topics.
const TENANT_BUDGET_DIVISOR: usize = 4;

/// The memory budgets for rate-limited topics, by tenant.
#[derive(Default)]
pub(super) struct LimitedBudgets(RwLock<HashMap<String, ByteBudget>>);

impl Messaging {
    pub fn budget_for(&self, topic: &Handle) -> ByteBudget {
        if !topic.is_limited() {
            return self.publish_budget.clone();
        }
        // A topic's name has the form `domain://tenant/…`.
        let tenant = topic.name().split('/').nth(2).unwrap_or_default();
        let budgets = &self.limited_budgets.0;
        if let Some(budget) = budgets.read().get(tenant) {
            return budget.clone();
        }
        let mut budgets = budgets.write();
        budgets
            .entry(tenant.to_owned())
            .or_insert_with(|| ByteBudget::new(self.publish_budget.limit() / TENANT_BUDGET_DIVISOR))
            .clone()
    }
}
