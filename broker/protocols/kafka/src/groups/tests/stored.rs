//! Tests the stored members of the consumer protocol, and the records from before format version 1.

use bytes::Buf;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::primitives::read_string;

use super::*;
use crate::groups::consumer;

/// The record of group `public/default/g` from before format version 1, while the group has members of the consumer protocol.
const RELEASED_GROUP: (&[u8], &[u8]) = (
    b"\0\x02\0\x10public/default/g",
    b"\0\x03\0\x08consumer\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0",
);

/// Returns a group in which member `a` has partition 1 and was asked to release partition 0, for which `b`
/// waits.
fn during_a_revocation() -> World {
    let mut world = World::new();
    world.beat("a", 0, &[]).unwrap();
    world.beat("b", 0, &[]).unwrap();
    assert_eq!(world.beat("a", 1, &[0, 1]), Ok((1, Some(vec![1]))));
    world.store();
    world
}

#[test]
fn members_keep_their_partitions_and_epochs_when_the_coordinator_restarts() {
    let mut world = during_a_revocation();
    world.compact();
    world.fail_over();
    assert_eq!(world.table.commit(&world.name, &identity("a", 1), vec![offset(0, 5, 0)]), Ok(()));
    assert_eq!(world.beat("b", 2, &[]), Ok((2, Some(vec![]))), "a has not released the partition");
    assert_eq!(world.beat("a", 1, &[0, 1]), Ok((1, Some(vec![1]))), "the last response may have been lost");
    assert_eq!(world.beat("a", 1, &[1]), Ok((2, None)));
    world.fail_over();
    assert_eq!(world.beat("b", 2, &[]), Ok((2, Some(vec![0]))));
}

#[test]
fn timeouts_start_again_when_the_coordinator_restarts() {
    let mut world = during_a_revocation();
    world.pass(REBALANCE / 2);
    world.fail_over();
    world.pass(REBALANCE / 2);
    assert_eq!(world.table.commit(&world.name, &identity("a", 1), Vec::new()), Ok(()));
    world.pass(REBALANCE / 2);
    assert_eq!(world.beat("b", 2, &[]), Ok((3, Some(vec![0, 1]))));
    world.fail_over();
    world.pass(consumer::SESSION_TIMEOUT);
    world.fail_over();
    assert!(world.table.groups[&world.name].is_empty());
}

#[test]
fn a_heartbeat_stores_only_what_it_changes() {
    let mut world = during_a_revocation();
    let mut written = |id, epoch, owned: &[i32]| {
        world.beat(id, epoch, owned).unwrap();
        Vec::from_iter(world.table.out.records.drain(..).map(|(key, _)| key))
    };
    let key = |id| records::member_key(&GroupName::parse("public/default/g").unwrap(), id);
    assert!(written("a", 1, &[0, 1]).is_empty() && written("b", 2, &[]).is_empty());
    assert_eq!(written("a", 1, &[1]), [key("a")]);
    assert_eq!(written("b", 2, &[]), [key("b")]);
    assert!(written("a", 2, &[1]).is_empty() && written("b", 2, &[0]).is_empty());
}

#[test]
fn a_deleted_group_leaves_no_record() {
    let mut world = during_a_revocation();
    world.table.purge(Purge::Namespace(world.name.namespace.clone()));
    world.compact();
    assert_eq!(world.log, []);
}

#[test]
fn members_are_discarded_once_the_previous_release_has_coordinated_their_group() {
    let mut world = during_a_revocation();
    world.table.commit(&world.name, &identity("a", 1), vec![offset(0, 5, 0)]).unwrap();
    world.store();
    world.log.push((Bytes::from_static(RELEASED_GROUP.0), Some(Bytes::from_static(RELEASED_GROUP.1))));
    world.fail_over();
    assert_eq!(*world.table.groups[&world.name].offsets(), [offset(0, 5, 0)].into());
    assert_eq!(world.beat("c", 0, &[]), Ok((1, Some(vec![0, 1]))));
    world.fail_over();
    assert_eq!(world.beat("a", 1, &[1]), Err(Code::UnknownMemberId));
}

#[test]
fn the_previous_release_reads_a_member_as_an_offset_and_the_group_as_its_own() {
    for (mut key, value) in during_a_revocation().log {
        let mut value = value.unwrap();
        if key == RELEASED_GROUP.0 {
            assert!(value.starts_with(RELEASED_GROUP.1));
            continue;
        }
        assert_eq!((key.get_i16(), read_string(&mut key).unwrap().as_str()), (1, "public/default/g"));
        read_string(&mut key).unwrap().as_str().parse::<TopicName>().unwrap();
        assert_eq!((key.get_i32(), key.len()), (-1, 0));
        assert_eq!((value.get_i16(), value.get_i64(), value.get_i32(), value.get_i16()), (3, -1, -1, 0));
        assert_eq!((value.get_i64(), value.get_u128()), (0, 0));
    }
}

#[test]
fn a_classic_group_with_an_unreadable_assignment_is_not_upgraded_and_not_disturbed() {
    let mut world = World::stable(None);
    assert_eq!(world.beat("c", 0, &[]), Err(Code::GroupIdNotFound));
    assert_eq!(world.beat("c", 3, &[]), Err(Code::UnknownMemberId));
    assert_eq!((world.heartbeat("a", 1), world.table.out.records.len()), (Ok(()), 0));
}

#[test]
fn a_repeated_pause_and_the_deletion_of_a_missing_offset_store_nothing() {
    let mut world = World::new();
    let beat = |epoch| ConsumerHeartbeat {
        identity: MemberIdentity { instance: Some("i".into()), ..identity("a", epoch) },
        ..ConsumerHeartbeat::default()
    };
    for epoch in [0, -2] {
        world.table.consumer_heartbeat(&world.name, beat(epoch)).unwrap();
    }
    world.store();
    world.table.consumer_heartbeat(&world.name, beat(-2)).unwrap();
    assert_eq!(world.table.delete_offsets(&world.name, vec![offset(0, 0, 0).0]), Ok(vec![Code::None]));
    assert_eq!(world.table.out.records, []);
}
