//! Finds out whether the change of a queue policy can delete messages. This module does no IO.

use super::cluster::Cluster;
use super::objects::{Kind, Name, Objects};

/// The keys of a queue policy that delete messages.
const DELETING_KEYS: [&str; 5] =
    ["message-ttl", "expires", "max-length", "max-length-bytes", "delivery-limit"];

/// Returns the warning for a policy that is created, changed or deleted. A queue that an existing policy stops
/// matching falls to another one, so the limits of all policies in the namespace count then.
pub(super) fn warning(changed: &Name, file: &Objects, cluster: &Cluster) -> Option<String> {
    let is_beside = |name: &Name, kind: Kind| name.kind == kind && name.namespace() == changed.namespace();
    cluster.objects.keys().find(|name| is_beside(name, Kind::Queue))?;
    let is_new = !cluster.objects.contains_key(changed);
    let names = [changed].into_iter().chain(file.keys()).chain(cluster.objects.keys());
    for name in names.filter(|name| is_beside(name, Kind::QueuePolicy)) {
        let is_candidate = if name == changed { file.contains_key(name) } else { !is_new };
        let definition =
            [file, &cluster.objects].into_iter().find_map(|objects| objects.get(name)?.get("definition"));
        let key = DELETING_KEYS.into_iter().find(|key| definition.is_some_and(|keys| !keys[key].is_null()));
        if let Some(key) = key.filter(|_| is_candidate) {
            return Some(format!(
                "The {key} of the {name} can delete messages that queues already hold. They were not counted."
            ));
        }
    }
    None
}
