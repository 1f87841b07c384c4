//! Checks of Kafka's consumer groups.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Verdict, Violation};
use crate::history::{Entry, Event, Rule};
use crate::plan::StepId;

/// Requires that all members of a generation get their assignments from one decision of the leader, and that a
/// member cannot commit once a later generation has its assignment.
pub(super) fn generations_exclude_each_other(history: &[Entry]) -> Verdict {
    let mut generations: BTreeMap<(StepId, i32), (Duration, &str)> = BTreeMap::new();
    for (at, event) in history {
        let details = match *event {
            Event::Assigned { group, generation, ref member, ref roster } => {
                let (_, first) = *generations.entry((group, generation)).or_insert((*at, roster));
                if first == roster && roster.split(' ').any(|listed| listed == member) {
                    continue;
                }
                format!(
                    "{member} of group {group} got [{roster}] in generation {generation}, which has [{first}]"
                )
            }
            Event::MemberCommitted { group, generation, sent } => {
                let mut later = generations.range((group, generation + 1)..=(group, i32::MAX));
                let Some(((_, later), _)) = later.find(|(_, (assigned, _))| *assigned < sent) else {
                    continue;
                };
                format!(
                    "generation {generation} of group {group} committed after generation {later} had begun"
                )
            }
            _ => continue,
        };
        return Err(Violation::new(Rule::OneGeneration, &[], details));
    }
    Ok(())
}
