//! Converts a group that has members from the classic protocol to the consumer protocol, and back (KIP-848). No IO.
//!
//! The first member of the consumer protocol upgrades the group, and the group is downgraded when the last one has gone. In both
//! directions every member keeps its id, its generation and its partitions.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_proto_kafka::Code;

use super::assignors::Partitions;
use super::classic::{self, Classic, State};
use super::consumer::{Consumers, Member, PARTITIONS_MAX, Profile, ResolvedTopics, Subscription};
use super::embedded::{self, ClassicAssignment, ClassicSubscription, PROTOCOL_TYPE};
use super::headroom::{Growth, Headroom};
use super::outbox::Outbox;

/// The client-side assignors that allow an upgrade even if their assignments contain user data. Clients copy
/// a subscription's user data into these assignments but do not depend on it. Any other assignor that sends
/// user data, such as that of Kafka Streams, cannot be replaced by the coordinator's.
const STANDARD_ASSIGNORS: [&str; 4] = ["range", "roundrobin", "sticky", "cooperative-sticky"];

/// The error code that Kafka returns for a group that cannot be upgraded to the consumer protocol.
const NOT_UPGRADABLE: Code = Code::GroupIdNotFound;

/// Returns the topic names that must be resolved before [`upgrade`] is called.
pub(super) fn topic_names(classic: &Classic) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (subscription, assignment) in classic.members.values().filter_map(|member| decode(classic, member)) {
        names.extend(subscription.owned.names().chain(assignment.partitions.names()).cloned());
        names.extend(subscription.topics);
    }
    names
}

/// Moves the members into a consumer group. The classic group is unchanged after an error.
pub(super) fn upgrade(
    classic: &mut Classic,
    topics: &ResolvedTopics,
    headroom: Headroom,
    out: &mut Outbox,
) -> Result<Consumers, Code> {
    // A member has joined since the names were resolved. The client retries.
    if !topic_names(classic).iter().all(|name| topics.contains_key(name)) {
        return Err(Code::CoordinatorLoadInProgress);
    }
    let mut members = BTreeMap::new();
    for (id, member) in &classic.members {
        let converted = convert(classic, member, topics)?;
        // A member that is waiting for its JoinGroup response may not know its id yet. If it has no
        // partitions, it is dropped and loses nothing by joining again.
        if member.joining.is_none() || !converted.assigned.is_empty() || !converted.revoked.is_empty() {
            members.insert(id.clone(), converted);
        }
    }
    let mut held = Partitions::new();
    // The upgrade is also rejected if the client-side assignor gave a partition to several members.
    if !members.values().flat_map(|member| &member.assigned).all(|partition| held.insert(*partition)) {
        return Err(NOT_UPGRADABLE);
    }
    for member in members.values_mut() {
        member.revoked.retain(|partition| held.insert(*partition));
    }
    let is_stable =
        classic.state == State::Stable && members.values().all(|member| member.revoked.is_empty());
    let mut consumers = Consumers {
        epoch: classic.generation,
        changed: members.keys().cloned().collect(),
        members: members.into_iter().map(|(id, member)| (id, member.resumed(out.now))).collect(),
        stored_epoch: None,
        ..Consumers::default()
    };
    if is_stable {
        consumers.repair_targets();
    } else if !classic.members.is_empty() {
        consumers.assign();
    }
    debug_assert_eq!(
        consumers.members.values().map(|member| member.assigned.len() + member.revoked.len()).sum::<usize>(),
        held.len(),
        "no partition has two owners after an upgrade"
    );
    // A partition takes more memory in a consumer group, and the member that starts the upgrade must fit too.
    let bytes = consumers.bytes().saturating_sub(classic.bytes()) + size_of::<Member>();
    if !headroom.allows(Growth { bytes, is_addition: true }) {
        return Err(Code::GroupMaxSizeReached);
    }
    for member in classic.members.values_mut() {
        member.fail_pending_requests(Code::RebalanceInProgress, out);
    }
    *classic =
        Classic { protocol_type: PROTOCOL_TYPE.into(), generation: classic.generation, ..Classic::default() };
    Ok(consumers)
}

fn decode(classic: &Classic, member: &classic::Member) -> Option<(ClassicSubscription, ClassicAssignment)> {
    let (_, metadata) = member.protocols.first().filter(|_| classic.protocol_type == PROTOCOL_TYPE)?;
    Some((ClassicSubscription::read(metadata)?, ClassicAssignment::read(&member.assignment)?))
}

fn convert(classic: &Classic, member: &classic::Member, resolved: &ResolvedTopics) -> Result<Member, Code> {
    let (subscription, assignment) = decode(classic, member).ok_or(NOT_UPGRADABLE)?;
    if assignment.has_user_data && !STANDARD_ASSIGNORS.contains(&&*classic.protocol) {
        return Err(NOT_UPGRADABLE);
    }
    let topic = |name: &str| resolved.get(name).and_then(Option::as_ref);
    let assigned = assignment.partitions.by_id(|name| Some(topic(name)?.id));
    // A cooperative member may still be reading partitions that its last assignment has taken away.
    let revoked = &subscription.owned.by_id(|name| Some(topic(name)?.id)) - &assigned;
    let mut topics = Vec::from_iter(subscription.topics.iter().filter_map(|name| topic(name)).cloned());
    topics.sort_by_key(|topic| topic.id);
    topics.dedup_by_key(|topic| topic.id);
    let profile = Profile {
        instance: member.instance.clone(),
        client_id: member.client_id.clone(),
        host: member.host.clone(),
        session: member.session,
        rebalance: member.rebalance,
        assignor: None,
        rack: None,
        subscription: Subscription { names: subscription.topics, pattern: String::new() },
        topics,
        protocols: member.protocols.clone(),
    };
    profile.check_size()?;
    if assigned.len() + revoked.len() > PARTITIONS_MAX {
        return Err(Code::GroupMaxSizeReached);
    }
    let epoch = member.consumer_epoch.unwrap_or(classic.generation);
    Ok(Member {
        profile,
        epoch,
        former_epoch: epoch,
        target: assigned.clone(),
        assigned,
        revoked,
        ..Member::default()
    })
}

/// Converts a consumer group to a classic group and starts a rebalance, because the group needs a leader and
/// an assignment from the members' own assignor.
pub(super) fn downgrade(consumers: Consumers, out: &mut Outbox) -> Classic {
    let convert = |(id, member): (String, Member)| {
        assert!(member.is_classic(), "only a group whose members are all classic is downgraded");
        let Member { profile, assigned, revoked, .. } = member;
        let converted = classic::Member {
            instance: profile.instance,
            client_id: profile.client_id,
            host: profile.host,
            session: profile.session,
            rebalance: profile.rebalance,
            protocols: profile.protocols,
            // No member fetches this assignment. It records what the member holds, in case the group is upgraded again.
            assignment: embedded::write_assignment(&(&assigned | &revoked), &profile.topics),
            expires: member.expires,
            consumer_epoch: Some(member.epoch),
            ..classic::Member::default()
        };
        (id, converted)
    };
    let mut classic = Classic {
        state: State::Stable,
        generation: consumers.epoch,
        protocol_type: PROTOCOL_TYPE.into(),
        members: consumers.members.into_iter().map(convert).collect(),
        ..Classic::default()
    };
    classic.prepare(out);
    classic
}
