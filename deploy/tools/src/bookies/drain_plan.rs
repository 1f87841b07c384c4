//! Turns the facts about a bookie's drain into a plan that the operator can review.

use magnetar_controller::drain_facts::Facts;
use magnetar_proto_bookkeeper::BookieId;

use crate::plan::Plan;

pub fn of(facts: &Facts, bookie: &BookieId) -> Plan {
    let mut plan = Plan::with_effect(facts.effect(bookie));
    if let Some(sentence) = facts.stopped_writes() {
        plan.stop_writes(sentence);
    }
    plan.warnings.extend(facts.warnings());
    plan
}
