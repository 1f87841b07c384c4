//! Finds out whether the change of a queue policy can delete messages. This module does no IO.

use super::cluster::Cluster;
use super::objects::{Kind, Name, Objects};

/// The keys of a queue policy that delete the messages that a queue already holds.
const DELETING_KEYS: [&str; 4] = ["expires", "max-length", "max-length-bytes", "delivery-limit"];

/// Returns the warning for a policy that is created, changed or deleted. A queue that an existing policy stops
/// matching falls to another one, so the limits of all policies in the namespace count then.
pub(super) fn warning(changed: &Name, file: &Objects, cluster: &Cluster) -> Option<String> {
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
