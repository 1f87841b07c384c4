//! Checks of Kafka's consumer groups.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Verdict;
use crate::{ClientId, Entry, Event, Rule, Violation};

/// Requires that all members of a generation get their assignments from one decision of the leader, and that a
/// member cannot commit once a later generation has its assignment.
pub(super) fn generations_exclude_each_other(history: &[Entry]) -> Verdict {
    let mut generations: BTreeMap<(ClientId, i32), (Duration, &str)> = BTreeMap::new();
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

pub(super) fn partitions_have_one_owner(history: &[Entry]) -> Verdict {
    let mut members: BTreeMap<(ClientId, &str), (&[String], Duration)> = BTreeMap::new();
    for (at, event) in history {
        let Event::Owns { group, member, partitions, session_end } = event else { continue };
        members.insert((*group, member), (partitions, *session_end));
        members.retain(|_, (_, session_end)| *session_end > *at);
        let others =
            members.iter().filter(|((of, other), _)| of == group && other != member && session_end > at);
        for ((_, other), (owned, _)) in others {
            if let Some(partition) = owned.iter().find(|partition| partitions.contains(partition)) {
                let details =
                    format!("{member} of group {group} got partition {partition}, which {other} owns");
                return Err(Violation::new(Rule::OneOwner, &[], details));
            }
        }
    }
    Ok(())
}
