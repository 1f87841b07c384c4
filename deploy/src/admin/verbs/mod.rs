//! The table: a file for each noun, a row for each verb, under the names that pulsar-admin has for them.

mod bookies;
mod brokers;
mod bundles;
mod clusters;
mod dead_letters;
mod namespaces;
mod permissions;
mod policies;
mod resource_groups;
mod scalable_topics;
mod schemas;
mod subscriptions;
mod tenants;
mod topics;

use super::verb::{Arg, Verb, word};

/// Noun, what it is about, its verbs.
pub(in crate::admin) type Noun = (&'static str, &'static str, &'static [&'static [Verb]]);

/// Every noun.
pub(in crate::admin) const NOUNS: &[Noun] = &[
    ("brokers", "Brokers of the cluster", &[brokers::VERBS]),
    ("bookies", "Bookies, their racks and groups", &[bookies::VERBS]),
    ("bundles", "Which broker serves what", &[bundles::VERBS]),
    ("clusters", "Clusters that tenants may use", &[clusters::VERBS, resource_groups::OF_CLUSTERS]),
    ("tenants", "Tenants, their administrators and clusters", &[tenants::VERBS, resource_groups::OF_TENANTS]),
    (
        "namespaces",
        "Namespaces, their bundles and policies",
        &[
            namespaces::VERBS,
            policies::POLICIES,
            policies::OTHERS,
            dead_letters::OF_NAMESPACES,
            permissions::OF_NAMESPACES,
            scalable_topics::OF_NAMESPACES,
        ],
    ),
    (
        "topics",
        "Topics, their partitions and subscriptions",
        &[topics::VERBS, subscriptions::VERBS, dead_letters::OF_TOPICS, permissions::OF_TOPICS],
    ),
    (
        "scalable-topics",
        "Topics that split and merge their segments",
        &[scalable_topics::VERBS, permissions::OF_SCALABLE_TOPICS],
    ),
    ("resourcegroups", "Rates that several namespaces share", &[resource_groups::VERBS]),
    ("schemas", "Schemas of topics", &[schemas::VERBS]),
];

/// The verb of that name.
pub(in crate::admin) fn find(noun: &str, name: &str) -> Option<&'static Verb> {
    let (.., verbs) = NOUNS.iter().find(|(known, ..)| *known == noun)?;
    verbs.iter().copied().flatten().find(|verb| verb.name == name)
}

const TENANT: Arg = word("tenant", "Name of the tenant");
const NAMESPACE: Arg = word("namespace", "The namespace, as tenant/namespace");
const TOPIC: Arg = word("topic", "The topic, e.g. events or persistent://public/default/events");
