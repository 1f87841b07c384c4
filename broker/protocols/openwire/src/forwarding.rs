//! Finds the destinations that get a message when policies forward it, as ActiveMQ's composite destinations do. No IO.

use magnetar_broker_queue::topology::Policies;
use magnetar_proto_openwire::ids::{Destination, DestinationKind};

use crate::exception::{Code, Exception};
use crate::names::{self, MEMBERS_MAX};

pub(crate) struct Route {
    /// All destinations that the message passes or reaches. The sender needs the permission for each.
    pub(crate) visited: Vec<Destination>,
    /// The destinations that get a copy.
    pub(crate) receivers: Vec<Destination>,
}

/// Returns `None` if no member is forwarded. Each destination is visited once, so a cycle repeats nothing.
pub(crate) fn route(policies: &Policies, members: &[Destination]) -> Result<Option<Route>, Exception> {
    if !policies.has_forwarding() {
        return Ok(None);
    }
    let mut visited = members.to_vec();
    let mut receivers = Vec::new();
    let mut next = 0;
    while let Some(member) = visited.get(next).cloned() {
        next += 1;
        let policy = match member.kind {
            DestinationKind::Queue => policies.of_queue(&member.name),
            DestinationKind::Topic => policies.of_topic(&member.name),
            DestinationKind::TemporaryQueue | DestinationKind::TemporaryTopic => None,
        };
        let Some(forwarding) = policy.and_then(|policy| policy.jms.forwarding.as_ref()) else {
            receivers.push(member);
            continue;
        };
        // The comma makes a list of a single target too.
        let targets =
            names::members(&Destination { kind: member.kind, name: format!("{},", forwarding.targets) })?;
        if !forwarding.is_exclusive || targets.contains(&member) {
            receivers.push(member);
        }
        for target in targets {
            if !visited.contains(&target) {
                visited.push(target);
            }
        }
        if visited.len() > MEMBERS_MAX {
            let rule = format!("the policies may forward a message to at most {MEMBERS_MAX} destinations");
            return Err(Code::InvalidDestination.because(rule));
        }
    }
    if receivers == members {
        return Ok(None);
    }
    if receivers.is_empty() {
        return Err(Code::InvalidDestination
            .because("the policies forward the message in a cycle that nothing stores"));
    }
    Ok(Some(Route { visited, receivers }))
}

impl Route {
    /// Returns the receivers as one composite destination, if one of them has the name of a member of the other kind. Its
    /// consumers would otherwise take the message for that of their namesake.
    pub(crate) fn destination_instead_of(&self, members: &[Destination]) -> Option<Destination> {
        let is_namesake = |receiver: &Destination| {
            !members.contains(receiver) && members.iter().any(|member| member.name == receiver.name)
        };
        self.receivers.iter().any(is_namesake).then(|| {
            let listed =
                self.receivers.iter().map(|receiver| format!("{}{},", receiver.kind.prefix(), receiver.name));
            Destination { kind: DestinationKind::Queue, name: listed.collect() }
        })
    }
}
