//! Compares a mirror with its source, for an operator.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_cluster::calls::routes;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_common::topic_name::NamespaceName;
use serde::{Deserialize, Serialize};

use super::source::{EARLIEST, Key, LATEST, Layout, Source};
use super::topics::{self, Local};
use super::{Progress, Stall, groups};
use crate::state::Kafka;

/// One line of a plan or a status. `magnetar migrate` prints it.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicStatus {
    topic: String,
    partitions: usize,
    /// Number of offsets that are still to be copied.
    pub(super) lag: u64,
    /// The sum of the partitions' ends in the source. It changes while producers write there.
    source_end: u64,
    /// The reason why the topic cannot be copied now.
    pub(super) problem: Option<String>,
    notes: Vec<String>,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    pub(super) topics: Vec<TopicStatus>,
    groups: BTreeSet<String>,
    /// The problems that concern no single topic.
    pub(super) problems: BTreeSet<String>,
    notes: Vec<String>,
    #[serde(skip)]
    pub(super) source_ends: BTreeMap<Key, u64>,
    /// The topics that an earlier mirror has promoted.
    #[serde(skip)]
    pub(super) uncompared: Vec<String>,
}

/// A broker's part of a mirror.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Part {
    partitions: BTreeMap<String, Progress>,
    failure: Option<String>,
}

pub(super) fn own_part(kafka: &Kafka, namespace: &NamespaceName) -> Part {
    let Some(mirror) = kafka.state.mirrors.running.lock().get(namespace).cloned() else {
        return Part::default();
    };
    let partitions = mirror
        .partitions
        .lock()
        .iter()
        .map(|(name, progress)| (name.to_string(), progress.clone()))
        .collect();
    Part { partitions, failure: mirror.failure.lock().clone() }
}

/// Lists what a mirror would copy. It changes nothing.
pub(super) async fn plan(kafka: &Kafka, namespace: &NamespaceName, source: &Source) -> Result<Status, Stall> {
    let layout = source.layout().await?;
    let starts = source.all_offsets(&layout, EARLIEST).await?;
    let ends = source.all_offsets(&layout, LATEST).await?;
    let groups = groups::read(source, &layout).await?.into_iter().map(|found| found.group).collect();
    let mut status = Status { groups, ..Status::default() };
    for group in groups::share_groups(source, &layout).await? {
        status.notes.push(format!(
            "the position of share group {group} is not copied; let it finish its records in the source"
        ));
    }
    for (name, settings) in topics::read_settings(source, &Vec::from_iter(layout.topics.keys())).await? {
        let topic = &layout.topics[&name];
        let sum = |offsets: &BTreeMap<Key, u64>| {
            offsets.range((name.clone(), 0)..=(name.clone(), i32::MAX)).map(|(_, offset)| offset).sum::<u64>()
        };
        let mut row = TopicStatus {
            partitions: topic.leaders.len(),
            lag: sum(&ends).saturating_sub(sum(&starts)),
            source_end: sum(&ends),
            ..TopicStatus::default()
        };
        match (topics::local(kafka, namespace, &name, topic).await?, settings) {
            (Local::Blocked(Stall(reason)), _) | (_, Err(Stall(reason))) => row.problem = Some(reason),
            (Local::Promoted, _) => {
                (row.lag, row.notes) =
                    (0, vec!["an earlier mirror has promoted it, so it is not copied".into()])
            }
            _ if row.partitions > kafka.service.config.max_partitions as usize => {
                row.problem = Some("it has more partitions than a topic can have here".into())
            }
            (Local::Mirror { .. }, _) => {
                row.notes = vec!["it is a mirror already, and only `status` shows what is really left".into()]
            }
            (_, Ok(settings)) => {
                row.notes =
                    settings.left_out.iter().map(|name| format!("the setting {name} is not copied")).collect()
            }
        }
        status.topics.push(TopicStatus { topic: name, ..row });
    }
    status.topics.extend(left_behind(kafka, namespace, source, &layout).await?);
    Ok(status)
}

/// Returns a line for each mirrored topic that is no longer copied. Such a topic may fall behind its source.
async fn left_behind(
    kafka: &Kafka,
    namespace: &NamespaceName,
    source: &Source,
    layout: &Layout,
) -> Result<Vec<TopicStatus>, Stall> {
    let selects = source.settings.selector()?;
    let mut lines = Vec::new();
    for topic in topics::mirrored(kafka, namespace).await? {
        let topic = topics::source_name(&topic);
        let problem = if !selects(&topic) {
            "it is a mirror that --topics no longer selects; select it again, or delete it here"
        } else if !layout.topics.contains_key(&topic) {
            "the source does not list it; give the mirror's user the permission for it there, or delete it here"
        } else {
            continue;
        };
        lines.push(TopicStatus { topic, problem: Some(problem.into()), ..TopicStatus::default() });
    }
    Ok(lines)
}

/// Compares the ends of all partitions on both sides.
pub(super) async fn status(
    kafka: &Kafka,
    namespace: &NamespaceName,
    source: &Source,
    layout: &Layout,
) -> Result<Status, Stall> {
    let mut parts = Vec::<(Option<Owner>, Part)>::new();
    let mut status = Status { source_ends: source.all_offsets(layout, LATEST).await?, ..Status::default() };
    for (name, topic) in &layout.topics {
        let mut row =
            TopicStatus { topic: name.clone(), partitions: topic.leaders.len(), ..TopicStatus::default() };
        let partitions = match topics::local(kafka, namespace, name, topic).await? {
            Local::Promoted => {
                status
                    .notes
                    .push(format!("topic {name} was promoted earlier, so it is neither copied nor compared"));
                status.uncompared.push(name.clone());
                continue;
            }
            Local::Mirror { partitions } => partitions,
            Local::Missing => 0,
            Local::Blocked(Stall(reason)) => {
                row.problem = Some(reason);
                0
            }
        };
        for number in 0..topic.leaders.len() as u32 {
            let mut progress = Progress::default();
            if number < partitions {
                let partition = topics::local_name(namespace, name)?.with_partition(number);
                let owner = kafka.service.calls.owner_of(&partition).await?;
                if !parts.iter().any(|(known, _)| *known == owner) {
                    let part = match &owner {
                        Some(owner) => kafka
                            .service
                            .calls
                            .call(owner, &routes::mirror_progress(namespace))
                            .await
                            .required()?,
                        None => own_part(kafka, namespace),
                    };
                    parts.push((owner.clone(), part));
                }
                let part = parts.iter().find(|(known, _)| *known == owner);
                progress = part
                    .and_then(|(_, part)| part.partitions.get(partition.as_str()))
                    .cloned()
                    .unwrap_or_default();
            }
            let source_end = status.source_ends.get(&(name.clone(), number.cast_signed())).copied();
            let obstacle = match (source_end, progress.end) {
                (None, _) => Some("it has no leader in the source"),
                (_, None) => Some("it is not being copied yet"),
                _ => None,
            };
            let problem = progress
                .stalled_because
                .as_deref()
                .or(obstacle)
                .map(|reason| format!("partition {number}: {reason}"));
            row.problem = row.problem.or(problem);
            if progress.skipped > 0 {
                let skipped = progress.skipped;
                row.notes.push(format!(
                    "the source has deleted {skipped} offsets of partition {number} before they were copied"
                ));
            }
            row.source_end += source_end.unwrap_or(0);
            row.lag += source_end.unwrap_or(0).abs_diff(progress.end.unwrap_or(0));
        }
        status.topics.push(row);
    }
    status.topics.extend(left_behind(kafka, namespace, source, layout).await?);
    let failures =
        parts.into_iter().filter_map(|(_, part)| part.failure).chain(own_part(kafka, namespace).failure);
    status.problems = failures.collect();
    Ok(status)
}
