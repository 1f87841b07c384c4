//! Defines the areas of the metadata store in which protocols keep their records. Deletions and backups cover each area.
//!
//! A key has the form `<area>/<tenant>/<namespace>/<kind>/<name>`. A record may have parts, whose keys continue with
//! `/<kind>/<id>`. A record on a lease describes something in a broker's memory; it is not backed up, and it does not belong
//! to the topic of its name.

use magnetar_common::topic_name::{NamespaceName, TopicName, encode};

/// The parent key of the records of which every broker has a copy.
pub const ROUTING: &str = "/magnetar/routing";

/// The parent key of the records that name topics with timed work, such as delayed messages. A
/// protocol lists them to load those topics although no client uses them.
pub const TIMED_TOPICS: &str = "/magnetar/timed-topics";

/// The parent key of the records that name the other system which a namespace mirrors. They are not
/// backed up, because they name hosts and files of this cluster's operator.
pub const MIRRORS: &str = "/magnetar/mirrors";

/// The kind of the records that are named after a persistent topic, and are deleted with it.
pub const TOPIC_KIND: &str = "topics";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Area {
    Routing,
    TimedTopics,
    Mirrors,
}

impl Area {
    pub const ALL: [Area; 3] = [Area::Routing, Area::TimedTopics, Area::Mirrors];

    pub fn root(self) -> &'static str {
        match self {
            Area::Routing => ROUTING,
            Area::TimedTopics => TIMED_TOPICS,
            Area::Mirrors => MIRRORS,
        }
    }

    pub fn is_backed_up(self) -> bool {
        match self {
            Area::Routing | Area::TimedTopics => true,
            Area::Mirrors => false,
        }
    }

    pub fn of_key(key: &str) -> Option<Area> {
        Area::ALL
            .into_iter()
            .find(|area| key.strip_prefix(area.root()).is_some_and(|rest| rest.starts_with('/')))
    }
}

/// Returns the key of a record that is deleted with its namespace.
pub fn routing_key(namespace: &NamespaceName, kind: &str, name: &str) -> String {
    format!("{ROUTING}/{namespace}/{kind}/{}", encode(name))
}

/// Returns the key of the record that is deleted with this persistent topic.
pub fn topic_routing_key(topic: &TopicName) -> String {
    routing_key(topic.namespace(), TOPIC_KIND, topic.local())
}

/// The meaning of a key below [`ROUTING`].
pub struct Place<'a> {
    pub namespace: NamespaceName,
    pub kind: &'a str,
    pub is_part: bool,
}

impl Place<'_> {
    pub fn of(key: &str) -> Option<Place<'_>> {
        let segments = Vec::from_iter(key.strip_prefix(ROUTING)?.strip_prefix('/')?.split('/'));
        let (tenant, namespace, kind, is_part) = match segments[..] {
            _ if segments.contains(&"") => return None,
            [tenant, namespace, kind, _] => (tenant, namespace, kind, false),
            [tenant, namespace, _, _, kind, _] => (tenant, namespace, kind, true),
            _ => return None,
        };
        Some(Place { namespace: NamespaceName::new(tenant, namespace).ok()?, kind, is_part })
    }
}

/// Returns the kind of the record with this key, if the key is below [`ROUTING`].
pub fn kind_of(key: &str) -> Option<&str> {
    Place::of(key).map(|place| place.kind)
}

pub fn is_part(key: &str) -> bool {
    Place::of(key).is_some_and(|place| place.is_part)
}
