//! Maps ActiveMQ's destinations to queues, topics and subscriptions. No IO.

use magnetar_broker_message::jms::virtual_topic_of;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_openwire::ids::{Destination, DestinationKind};

use crate::exception::{Code, Exception};

/// The prefixes of the queues in memory that stand for temporary destinations.
const TEMPORARY_QUEUE: &str = "temp-queue.";
const TEMPORARY_TOPIC: &str = "temp-topic.";
pub(crate) const TEMPORARY_PREFIX: &str = "temp-";
/// The character between the name of a temporary topic and the number of one of its consumers, which has a queue of its own.
pub(crate) const CONSUMER_SEPARATOR: char = '#';

const ADVISORY_PREFIX: &str = "ActiveMQ.Advisory.";
const SCHEDULER_TOPIC: &str = "ActiveMQ.Scheduler.Management";
/// Maximum number of destinations in a composite one.
pub(crate) const MEMBERS_MAX: usize = 256;

/// The meaning of a destination that is not composite.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    /// The queue of this name.
    Queue(String),
    /// All queues whose names match this pattern.
    Queues(String),
    /// The subscription of a virtual topic, which its consumers use as a queue.
    Virtual {
        queue: String,
        topic: String,
    },
    Topic(String),
    /// All topics whose names match this pattern.
    Topics(String),
    /// The queue in memory of this name.
    TemporaryQueue(String),
    /// The queue in memory of this name, which shows that the topic exists.
    TemporaryTopic(String),
}

impl Address {
    pub(crate) fn of(destination: &Destination) -> Result<Address, Exception> {
        let name = &destination.name;
        let refuse =
            |rule: &str| Err(Code::InvalidDestination.because(format_args!("{destination}: {rule}")));
        let has_wildcard = has_wildcard(name);
        match destination.kind {
            _ if name.is_empty() => refuse("a destination needs a name"),
            DestinationKind::Queue if temporary_destination(name).is_some() => {
                refuse("the name is reserved for temporary destinations")
            }
            DestinationKind::Queue if has_wildcard => Ok(Address::Queues(name.clone())),
            DestinationKind::Queue => Ok(match virtual_topic_of(name) {
                Some(topic) => Address::Virtual { queue: name.clone(), topic: topic.to_owned() },
                None => Address::Queue(name.clone()),
            }),
            DestinationKind::Topic if name.starts_with(ADVISORY_PREFIX) => {
                refuse("Magnetar sends only the advisories that list destinations")
            }
            _ if is_scheduler(destination) => {
                refuse("this topic only takes the scheduler's actions, and by itself")
            }
            DestinationKind::Topic if has_wildcard => Ok(Address::Topics(name.clone())),
            DestinationKind::Topic => Ok(Address::Topic(name.clone())),
            _ if name.contains(CONSUMER_SEPARATOR) => {
                refuse("a temporary destination's name must not contain '#'")
            }
            DestinationKind::TemporaryQueue => {
                Ok(Address::TemporaryQueue(format!("{TEMPORARY_QUEUE}{name}")))
            }
            DestinationKind::TemporaryTopic => {
                Ok(Address::TemporaryTopic(format!("{TEMPORARY_TOPIC}{name}")))
            }
        }
    }

    /// Returns whether a consumer of this address may take the messages of a queue or a topic of this name.
    pub(crate) fn covers(&self, name: &str) -> bool {
        match self {
            Address::Queue(own) | Address::Topic(own) => own == name,
            Address::Queues(pattern) | Address::Topics(pattern) => matches(pattern, name),
            _ => false,
        }
    }
}

pub(crate) fn has_wildcard(name: &str) -> bool {
    name.split('.').any(|part| matches!(part, "*" | ">"))
}

/// Returns whether the messages to a destination are actions that list or cancel scheduled messages.
pub(crate) fn is_scheduler(destination: &Destination) -> bool {
    destination.kind == DestinationKind::Topic && destination.name == SCHEDULER_TOPIC
}

/// Returns the destinations of a list with commas, or else the destination itself. A member may have a prefix such as `topic://`.
pub(crate) fn members(destination: &Destination) -> Result<Vec<Destination>, Exception> {
    if !destination.name.contains(',') {
        return Ok(vec![destination.clone()]);
    }
    let mut members = Vec::new();
    for name in destination.name.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        let prefixed =
            DestinationKind::ALL.into_iter().find_map(|kind| Some((kind, name.strip_prefix(kind.prefix())?)));
        let (kind, name) = prefixed.unwrap_or((destination.kind, name));
        let member = Destination { kind, name: name.to_owned() };
        if !members.contains(&member) {
            members.push(member);
        }
        if members.len() > MEMBERS_MAX {
            break;
        }
    }
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        let rule = format!("a composite destination must have 1 to {MEMBERS_MAX} members");
        return Err(Code::InvalidDestination.because(rule));
    }
    Ok(members)
}

pub(crate) fn addresses(destination: &Destination) -> Result<Vec<Address>, Exception> {
    members(destination)?.iter().map(Address::of).collect()
}

/// Returns whether a dotted name matches a pattern, in which `*` stands for one part and `>` for any number of last parts.
pub(crate) fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = name.split('.');
    for wanted in pattern.split('.') {
        if wanted == ">" {
            return true;
        }
        if parts.next().is_none_or(|part| wanted != "*" && wanted != part) {
            return false;
        }
    }
    parts.next().is_none()
}

/// Returns the text with which all names that match a pattern start.
pub(crate) fn fixed_start(pattern: &str) -> &str {
    pattern[..pattern.find(['*', '>']).unwrap_or(pattern.len())].trim_end_matches('.')
}

/// Returns the temporary destination for which a queue of this name stands, or whose consumer it serves.
pub(crate) fn temporary_destination(queue: &str) -> Option<Destination> {
    let kinds = [
        (TEMPORARY_QUEUE, DestinationKind::TemporaryQueue),
        (TEMPORARY_TOPIC, DestinationKind::TemporaryTopic),
    ];
    let (kind, rest) =
        kinds.into_iter().find_map(|(prefix, kind)| Some((kind, queue.strip_prefix(prefix)?)))?;
    Some(Destination { kind, name: rest.split(CONSUMER_SEPARATOR).next().unwrap_or_default().to_owned() })
}

/// Returns the destination by which JMS's clients know a queue.
pub(crate) fn destination_of_queue(queue: &str) -> Destination {
    temporary_destination(queue)
        .unwrap_or_else(|| Destination { kind: DestinationKind::Queue, name: queue.to_owned() })
}

pub(crate) fn topic_of(namespace: &NamespaceName, name: &str) -> Result<TopicName, Exception> {
    let topic = magnetar_broker_queue::topic_of(namespace, name);
    topic.ok_or_else(|| Code::InvalidDestination.because("the name of the destination is too long"))
}

/// Returns the name of a durable subscription in its topic. Different pairs have different names.
pub(crate) fn durable_subscription(client_id: &str, name: &str) -> String {
    format!("{}:{name}", client_id.replace('%', "%25").replace(':', "%3A"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_parts_and_starts_every_name_that_it_matches() {
        for (pattern, name, is_matched) in [
            ("a.*", "a.b", true),
            ("a.*", "a", false),
            ("a.*", "a.b.c", false),
            ("a.>", "a", true),
            ("a.>", "a.b.c", true),
            ("a.>", "ab.c", false),
            ("*.b", "a.b", true),
            ("a*.*", "ab.c", false),
            ("a*.*", "a*.c", true),
        ] {
            assert_eq!(matches(pattern, name), is_matched, "{pattern} {name}");
            assert!(!is_matched || name.starts_with(fixed_start(pattern)), "{pattern} {name}");
        }
    }

    #[test]
    fn a_colon_does_not_mix_up_durable_subscriptions() {
        assert_ne!(durable_subscription("a:b", "c"), durable_subscription("a", "b:c"));
        assert_ne!(durable_subscription("a:b", "c"), durable_subscription("a%3Ab", "c"));
    }
}
