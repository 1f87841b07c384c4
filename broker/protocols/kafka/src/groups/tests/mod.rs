//! Tests groups with a simulated clock.

mod memory;
mod simulation;
mod stored;

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_core::coordinator::StateMachine;
use magnetar_proto_kafka::Code;
use tokio::sync::oneshot::{self, Receiver};

use super::classic::{INITIAL_REBALANCE_DELAY, SyncResponse};
use super::group::OFFSET_RETENTION_MS;
use super::table::{EXPIRY_CHECK_INTERVAL, SWEEP_INTERVAL, Table};
use super::*;

const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(30);

type Pending<T> = Receiver<Result<T, Code>>;

struct World {
    table: Table,
    name: GroupName,
    log: Vec<(Bytes, Option<Bytes>)>,
}

fn identity(member: &str, generation: i32) -> MemberIdentity {
    MemberIdentity { member: member.into(), instance: None, generation }
}

fn offset(number: i32, offset: i64, at_ms: u64) -> (Partition, CommittedOffset) {
    (
        ("t".parse().unwrap(), number),
        CommittedOffset {
            offset,
            leader_epoch: -1,
            metadata: "m".into(),
            at_ms,
            expires_ms: None,
            topic_id: 7,
        },
    )
}

fn topic(partitions: i32) -> SubscribedTopic {
    SubscribedTopic { id: 7, name: "t".into(), partitions }
}

impl World {
    fn new() -> World {
        World {
            table: Table::new(Duration::ZERO),
            name: GroupName::parse("public/default/g").unwrap(),
            log: Vec::new(),
        }
    }

    fn store(&mut self) {
        self.log.append(&mut self.table.out.records);
        for answer in self.table.out.answers.drain(..) {
            answer();
        }
    }

    /// Advances the clock by `time`, and runs the timer only at the deadlines that the table requests.
    fn pass(&mut self, time: Duration) {
        let end = self.table.out.now + time;
        while self.table.out.now < end {
            let now = self.table.deadline.min(end);
            self.table.out.now = now;
            self.table.out.now_ms = now.as_millis() as u64;
            if self.table.deadline <= now {
                self.table.on_timer();
            }
        }
        self.store();
    }

    fn fail_over(&mut self) {
        self.store();
        let out = std::mem::take(&mut self.table.out);
        self.table = Table::new(out.now);
        for (key, value) in self.log.clone() {
            let (name, stored) = records::read(key, value).unwrap();
            self.table.restore(name, stored);
        }
        self.table.out = out;
        self.table.finish_restore();
        self.store();
    }

    /// Compacts the log: keeps the last record of each key, unless that is a tombstone.
    fn compact(&mut self) {
        self.store();
        let mut seen = std::collections::HashSet::new();
        self.log.reverse();
        self.log.retain(|(key, value)| seen.insert(key.clone()) && value.is_some());
        self.log.reverse();
    }

    /// Builds a join request. A known member rejoins as `id`; a new member sends no id and is assigned `id`.
    fn join_request(&self, id: &str, instance: Option<&str>) -> Join {
        let is_known =
            self.table.groups.get(&self.name).is_some_and(|group| group.classic.members.contains_key(id));
        Join {
            identity: MemberIdentity {
                instance: instance.map(Into::into),
                ..identity(if is_known { id } else { "" }, -1)
            },
            fresh_id: id.into(),
            takes_id_first: false,
            can_skip_assignment: true,
            client_id: "c".into(),
            host: "h".into(),
            session: SESSION,
            rebalance: REBALANCE,
            protocol_type: "consumer".into(),
            protocols: vec![("range".into(), Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\0\0\0\0"))],
            topics: Some(vec![topic(2)]),
        }
    }

    fn join_as(&mut self, id: &str, instance: Option<&str>) -> Pending<JoinResponse> {
        let join = self.join_request(id, instance);
        let (reply, pending) = oneshot::channel();
        self.table.join(&self.name, join, reply);
        self.store();
        pending
    }

    /// Sends SyncGroup. If the sender is the leader, each member's assignment is its own id.
    fn sync(&mut self, id: &str, generation: i32) -> Pending<SyncResponse> {
        let assignments = ["a", "b"].map(|id| (id.to_owned(), Bytes::from(id))).into();
        let (reply, pending) = oneshot::channel();
        self.table.sync(
            &self.name,
            SyncRequest {
                identity: identity(id, generation),
                protocol_type: None,
                protocol: None,
                assignments,
            },
            reply,
        );
        self.store();
        pending
    }

    /// Returns a stable group with the members `a` and `b` in generation 1.
    fn stable(instance_of_a: Option<&str>) -> World {
        let mut world = World::new();
        let _joins = [world.join_as("a", instance_of_a), world.join_as("b", None)];
        world.pass(INITIAL_REBALANCE_DELAY);
        let mut follower = world.sync("b", 1);
        assert!(follower.try_recv().is_err(), "a follower's SyncGroup waits for the leader");
        world.sync("a", 1);
        assert_eq!(follower.try_recv().unwrap().unwrap().assignment, "b");
        world
    }

    fn heartbeat(&mut self, id: &str, generation: i32) -> Result<(), Code> {
        self.table.heartbeat(&self.name, &identity(id, generation)).map(drop)
    }

    /// Sends a ConsumerGroupHeartbeat for a member that subscribes to a topic with two partitions. Returns
    /// the member's epoch, and its assignment if the response contains one.
    fn beat(&mut self, id: &str, epoch: i32, owned: &[i32]) -> Result<(i32, Option<Vec<i32>>), Code> {
        let beat = ConsumerHeartbeat {
            identity: identity(id, epoch),
            rebalance: (epoch == 0).then_some(REBALANCE),
            topics: vec![topic(2)],
            classic_topics: [("t".into(), Some(topic(2)))].into(),
            owned: Some(owned.iter().map(|number| (7, *number)).collect()),
            ..ConsumerHeartbeat::default()
        };
        let response = self.table.consumer_heartbeat(&self.name, beat)?;
        Ok((
            response.epoch,
            response.assignment.map(|share| share.into_iter().map(|(_, number)| number).collect()),
        ))
    }
}

#[test]
fn a_member_without_heartbeats_is_removed_and_the_others_rebalance() {
    let mut world = World::stable(None);
    world.pass(SESSION / 2);
    assert_eq!(world.heartbeat("b", 1), Ok(()));
    world.pass(SESSION / 2);
    assert_eq!(
        [world.heartbeat("a", 1), world.heartbeat("b", 1)],
        [Err(Code::UnknownMemberId), Err(Code::RebalanceInProgress)]
    );
    let joined = world.join_as("b", None).try_recv().unwrap().unwrap();
    assert_eq!((joined.generation, &*joined.leader, joined.members.len()), (2, "b", 1));
    assert_eq!(
        world.table.commit(&world.name, &identity("b", 1), vec![offset(0, 1, 0)]),
        Err(Code::IllegalGeneration)
    );
}

#[test]
fn a_member_that_heartbeats_but_does_not_rejoin_is_removed_after_the_rebalance_timeout() {
    let mut world = World::stable(None);
    let [mut new, _old] = [world.join_as("c", None), world.join_as("b", None)];
    for _ in 0..6 {
        assert!(new.try_recv().is_err());
        assert_eq!(world.heartbeat("a", 1), Err(Code::RebalanceInProgress));
        world.pass(REBALANCE / 6);
    }
    assert_eq!(new.try_recv().unwrap().unwrap().leader, "b");
}

#[test]
fn a_static_member_rejoins_without_a_rebalance_and_its_old_id_is_fenced() {
    let mut world = World::stable(Some("i"));
    let joined = world.join_as("z", Some("i")).try_recv().unwrap().unwrap();
    assert_eq!((joined.generation, joined.skips_assignment), (1, true));
    world.fail_over();
    assert_eq!(world.sync("z", 1).try_recv().unwrap().unwrap().assignment, "a");
    assert_eq!(world.heartbeat("b", 1), Ok(()));
    let former = MemberIdentity { instance: Some("i".into()), ..identity("a", 1) };
    assert_eq!(world.table.heartbeat(&world.name, &former), Err(Code::FencedInstanceId));
}

#[test]
fn offsets_survive_a_failover_and_expire_a_week_after_the_last_member_leaves() {
    let mut world = World::stable(None);
    assert_eq!(
        world.table.commit(&world.name, &identity("", -1), vec![offset(0, 1, 0)]),
        Err(Code::UnknownMemberId)
    );
    world.table.commit(&world.name, &identity("a", 1), vec![offset(0, 5, 0)]).unwrap();
    world.fail_over();
    assert_eq!(world.table.delete(&world.name), Err(Code::NonEmptyGroup));
    world.pass(Duration::from_millis(OFFSET_RETENTION_MS));
    world.fail_over();
    assert_eq!(*world.table.groups[&world.name].offsets(), [offset(0, 5, 0)].into());
    world.pass(SWEEP_INTERVAL);
    world.fail_over();
    assert!(world.table.groups.is_empty());
}

#[test]
fn a_group_whose_members_have_timed_out_stays_at_its_coordinator_until_the_sweep() {
    let mut world = World::stable(None);
    world.pass(2 * SESSION);
    world.fail_over();
    assert!(world.table.groups[&world.name].is_empty());
    assert!(world.table.holds("public/default/g"));
    world.pass(SWEEP_INTERVAL);
    assert!(!world.table.holds("public/default/g"));
    world.fail_over();
    assert!(!world.table.holds("public/default/g"));
}

#[test]
fn a_commits_retention_time_replaces_the_default_unless_a_member_reads_the_topic() {
    let mut world = World::new();
    let retained = |topic: &str, expires_ms| {
        ((topic.parse().unwrap(), 0), CommittedOffset { expires_ms: Some(expires_ms), ..offset(0, 5, 0).1 })
    };
    let [read, unread, long] = [retained("t", 1), retained("u", 1), retained("v", 2 * OFFSET_RETENTION_MS)];
    world.beat("a", 0, &[]).unwrap();
    world.table.commit(&world.name, &identity("a", 1), vec![read.clone(), unread, long.clone()]).unwrap();
    world.fail_over();
    for _ in 0..2 {
        world.pass(EXPIRY_CHECK_INTERVAL / 2);
        world.beat("a", 1, &[0, 1]).unwrap();
    }
    assert_eq!(*world.table.groups[&world.name].offsets(), [read, long.clone()].into());
    world.pass(Duration::from_millis(OFFSET_RETENTION_MS) + SWEEP_INTERVAL);
    assert_eq!(*world.table.groups[&world.name].offsets(), [long].into());
    world.pass(Duration::from_millis(OFFSET_RETENTION_MS));
    world.fail_over();
    assert!(world.table.groups.is_empty());
}

#[test]
fn a_purged_namespace_loses_its_groups_and_other_groups_lose_their_offsets_on_its_topics() {
    let mut world = World::stable(None);
    world.table.commit(&world.name, &identity("a", 1), vec![offset(0, 5, 0)]).unwrap();
    let other = GroupName::parse("shop/eu/g").unwrap();
    let kept = (("shop/eu/t".parse().unwrap(), 0), offset(0, 9, 0).1);
    world.table.commit(&other, &identity("", -1), vec![offset(0, 6, 0), kept.clone()]).unwrap();
    let mut waiting = world.join_as("c", None);
    world.table.purge(Purge::Namespace(world.name.namespace.clone()));
    world.store();
    assert_eq!(waiting.try_recv().unwrap(), Err(Code::UnknownMemberId));
    for _ in 0..2 {
        assert_eq!(world.heartbeat("a", 1), Err(Code::UnknownMemberId));
        assert_eq!(Vec::from_iter(world.table.groups.keys()), [&other]);
        assert_eq!(*world.table.groups[&other].offsets(), [kept.clone()].into());
        world.fail_over();
    }
}

#[test]
fn a_purged_topic_loses_its_offsets_and_a_commit_that_the_purge_overtook_is_rejected() {
    let mut world = World::stable(None);
    let ((topic, _), committed) = offset(0, 5, 0);
    let kept = (("u".parse().unwrap(), 0), committed);
    let offsets = vec![offset(0, 5, 0), offset(1, 5, 0), kept.clone()];
    world.table.commit(&world.name, &identity("a", 1), offsets).unwrap();
    world.table.purge(Purge::Topic(topic.clone()));
    let check = |seen, topic| world.table.purges.check(seen, &world.name, [topic].into_iter());
    assert_eq!(
        [check(0, &topic), check(0, &kept.0.0), check(1, &topic)],
        [Err(Code::CoordinatorLoadInProgress), Ok(()), Ok(())]
    );
    world.fail_over();
    assert_eq!(world.heartbeat("a", 1), Ok(()));
    assert_eq!(*world.table.groups[&world.name].offsets(), [kept].into());
}

#[test]
fn a_partition_has_one_owner_at_a_time() {
    let mut world = World::new();
    assert_eq!(world.beat("a", 0, &[]), Ok((1, Some(vec![0, 1]))));
    assert_eq!(world.beat("b", 0, &[]), Ok((2, Some(vec![]))));
    assert_eq!(world.beat("a", 1, &[0, 1]), Ok((1, Some(vec![1]))));
    assert_eq!(
        [world.beat("a", 1, &[0, 1]), world.beat("b", 2, &[])],
        [Ok((1, None)), Ok((2, None))],
        "the previous owner has not released the partition"
    );
    assert_eq!(world.beat("a", 1, &[1]), Ok((2, None)));
    assert_eq!(world.beat("b", 2, &[]), Ok((2, Some(vec![0]))));
    assert_eq!(world.beat("a", 1, &[0, 1]), Err(Code::FencedMemberEpoch));
}

#[test]
fn a_member_that_does_not_release_revoked_partitions_in_time_is_removed() {
    let mut world = World::new();
    for (id, epoch) in [("a", 0), ("b", 0), ("a", 1)] {
        world.beat(id, epoch, &[]).unwrap();
    }
    world.pass(REBALANCE);
    assert_eq!(world.beat("b", 2, &[]), Ok((3, Some(vec![0, 1]))));
    assert_eq!(world.table.commit(&world.name, &identity("a", 1), Vec::new()), Err(Code::UnknownMemberId));
}

#[test]
fn members_count_as_consumers_of_another_tenants_topic_only_after_a_commit() {
    let topics = ["t".parse().unwrap()].into();
    for (group, counted_before) in [("public/other/g", true), ("rival/eu/g", false)] {
        let mut world = World::new();
        world.name = GroupName::parse(group).unwrap();
        let subscription = Subscription { names: vec!["public/default/t".into()], pattern: String::new() };
        let beat =
            ConsumerHeartbeat { identity: identity("a", 0), subscription, ..ConsumerHeartbeat::default() };
        world.table.consumer_heartbeat(&world.name, beat).unwrap();
        let consumers = |world: &World| {
            let mut usage = UsageByTopic::new();
            world.table.groups[&world.name].count_usage(&world.name, &topics, &mut usage);
            usage.values().map(|usage| usage.consumers).sum::<usize>()
        };
        assert_eq!(consumers(&world), usize::from(counted_before));
        world.table.commit(&world.name, &identity("a", 1), vec![offset(0, 5, 0)]).unwrap();
        assert_eq!(consumers(&world), 1);
    }
}
