//! Finds the objects that pass dead letters or unroutable messages on to an exchange or a queue. This module does no IO.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::objects::{Kind, Name, Objects};

/// Returns each such target with one object that names it, and that `--prune` keeps.
pub(super) fn by_target<'a>(file: &'a Objects, cluster: &'a Cluster) -> BTreeMap<Name, &'a Name> {
    let listed = file
        .iter()
        .filter_map(|(name, values)| Some((name, values.get("arguments").or(values.get("definition"))?)));
    let foreign = cluster
        .arguments
        .iter()
        .filter(|(name, _)| !file.contains_key(name) && !cluster.created.contains(name));
    let mut dependents = BTreeMap::new();
    for (name, arguments) in listed.chain(foreign) {
        // A queue's argument has a prefix that a policy's key lacks.
        let text = |key: &str| arguments[key].as_str().or(arguments[format!("x-{key}")].as_str());
        let dead_letters = match text("dead-letter-exchange") {
            Some("") => (Kind::Queue, text("dead-letter-routing-key")),
            exchange => (Kind::Exchange, exchange),
        };
        for (kind, local) in [dead_letters, (Kind::Exchange, text("alternate-exchange"))] {
            if let Some(local) = local {
                dependents.insert(Name::new(kind, format!("{}/{local}", name.namespace())), name);
            }
        }
    }
    dependents
}
