//! Finds out whether the change of a queue policy can delete messages. This module does no IO.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use magnetar_broker_metadata::access::rules::Pattern;
use serde_json::Value;

use super::cluster::Cluster;
use super::objects::{Kind, Name, Objects, Values};

/// The keys of a queue policy that delete the messages that a queue already holds.
const DELETING_KEYS: [&str; 4] = ["expires", "max-length", "max-length-bytes", "delivery-limit"];

/// The parts of a policy that decide which queues get a dead-letter exchange from it.
struct Policy<'a> {
    pattern: Pattern,
    apply_to: &'a str,
    priority: i64,
    has_dead_letters: bool,
}

type Policies<'a> = BTreeMap<&'a Name, Policy<'a>>;

impl<'a> Policy<'a> {
    /// Reads a policy. A key that `values` lacks has the value that it has in `stored`.
    fn read(values: &'a Values, stored: Option<&'a Values>) -> Option<Policy<'a>> {
        let get = |key: &str| values.get(key).or_else(|| stored?.get(key));
        Some(Policy {
            pattern: Pattern::new(get("pattern")?.as_str()?).ok()?,
            apply_to: get("apply-to").and_then(Value::as_str).unwrap_or("all"),
            priority: get("priority").and_then(Value::as_i64).unwrap_or(0),
            has_dead_letters: get("definition")?["dead-letter-exchange"].is_string(),
        })
    }

    fn matches(&self, queue: &Name, values: &Values) -> bool {
        let kind = values.get("type").and_then(Value::as_str).unwrap_or("classic");
        let is_for_kind = matches!(
            (kind, self.apply_to),
            ("classic", "all" | "queues" | "classic_queues") | ("quorum", "all" | "queues" | "quorum_queues")
        );
        is_for_kind && self.pattern.is_match(queue.local())
    }
}

/// Returns the warning for a policy that is created, changed or deleted.
pub(super) fn warning(changed: &Name, file: &Objects, cluster: &Cluster) -> Option<String> {
    let warnings =
        [warning_of_limits(changed, file, cluster), warning_of_dead_letters(changed, file, cluster)];
    warnings.into_iter().flatten().reduce(|first, second| format!("{first} {second}"))
}

/// Warns if a queue loses the dead-letter exchange of a policy, because that policy changes or another one wins over it.
fn warning_of_dead_letters(changed: &Name, file: &Objects, cluster: &Cluster) -> Option<String> {
    let is_beside = |name: &Name, kind: Kind| name.kind == kind && name.namespace() == changed.namespace();
    let is_pruning = !file.contains_key(changed);
    let is_deleted = |name: &Name| is_pruning && cluster.created.contains(name) && !file.contains_key(name);
    let mut before = Policies::new();
    let mut after = Policies::new();
    for (name, values) in cluster.objects.iter().filter(|(name, _)| is_beside(name, Kind::QueuePolicy)) {
        before.extend(Policy::read(values, None).map(|policy| (name, policy)));
        after.extend(Policy::read(values, None).filter(|_| !is_deleted(name)).map(|policy| (name, policy)));
    }
    for (name, values) in file.iter().filter(|(name, _)| is_beside(name, Kind::QueuePolicy)) {
        after.extend(Policy::read(values, cluster.objects.get(name)).map(|policy| (name, policy)));
    }
    for (queue, values) in cluster.objects.iter().filter(|(name, _)| is_beside(name, Kind::Queue)) {
        let has_own =
            cluster.arguments.get(queue).is_some_and(|own| own["x-dead-letter-exchange"].is_string());
        let is_affected = [&before, &after]
            .into_iter()
            .any(|policies| policies.get(changed).is_some_and(|policy| policy.matches(queue, values)));
        let loses = has_dead_letters(&before, queue, values) && !has_dead_letters(&after, queue, values);
        if is_affected && loses && !has_own && !is_deleted(queue) {
            return Some(format!(
                "With the change of the {changed}, the {queue} loses its dead-letter exchange, so its dead letters are dropped."
            ));
        }
    }
    None
}

/// Returns whether the policy that applies to a queue has a dead-letter exchange. The highest priority wins, and then the first name.
fn has_dead_letters(policies: &Policies<'_>, queue: &Name, values: &Values) -> bool {
    let matching = policies.values().filter(|policy| policy.matches(queue, values));
    matching.min_by_key(|policy| Reverse(policy.priority)).is_some_and(|policy| policy.has_dead_letters)
}

/// Warns of a limit that deletes messages. A queue that an existing policy stops matching falls to another one, so the
/// limits of all policies in the namespace count then.
fn warning_of_limits(changed: &Name, file: &Objects, cluster: &Cluster) -> Option<String> {
    let is_beside = |name: &Name, kind: Kind| name.kind == kind && name.namespace() == changed.namespace();
    let queues = Vec::from_iter(cluster.objects.keys().filter(|name| is_beside(name, Kind::Queue)));
    if queues.is_empty() {
        return None;
    }
    // A TTL spares the backlog, except in a queue that was last used before release 0.4.0. Such a queue has no mark.
    let ttl = queues.iter().any(|queue| !cluster.created.contains(*queue)).then_some("message-ttl");
    let is_new = !cluster.objects.contains_key(changed);
    let names = [changed].into_iter().chain(file.keys()).chain(cluster.objects.keys());
    for name in names.filter(|name| is_beside(name, Kind::QueuePolicy)) {
        let is_candidate = if name == changed { file.contains_key(name) } else { !is_new };
        let definition =
            [file, &cluster.objects].into_iter().find_map(|objects| objects.get(name)?.get("definition"));
        let key = DELETING_KEYS
            .into_iter()
            .chain(ttl)
            .find(|key| definition.is_some_and(|keys| !keys[key].is_null()));
        if let Some(key) = key.filter(|_| is_candidate) {
            return Some(format!(
                "The {key} of the {name} can delete messages that queues already hold. They were not counted."
            ));
        }
    }
    None
}
