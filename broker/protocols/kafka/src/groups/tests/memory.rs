//! Tests that no kind of request takes a namespace's groups above their memory limit.

use super::*;
use crate::groups::headroom::NAMESPACE_BYTES_MAX;

const LARGE: usize = 900 << 10;

/// A number of requests of `LARGE` bytes that together exceed the memory limit.
const ATTEMPTS: usize = 30;

impl World {
    fn bytes(&self) -> usize {
        self.table.groups.values().map(|group| group.bytes()).sum()
    }

    fn select(&mut self, group: usize) {
        self.name = GroupName::parse(&format!("public/default/g{group}")).unwrap();
    }

    fn commit(&mut self, group: &str, numbers: std::ops::Range<i32>, metadata: usize) -> Result<(), Code> {
        let sized = |number| {
            let (partition, committed) = offset(number, 1, 0);
            (partition, CommittedOffset { metadata: "m".repeat(metadata), ..committed })
        };
        self.table.commit(&GroupName::parse(group).unwrap(), &identity("", -1), numbers.map(sized).collect())
    }

    /// Gives each group the classic member `a`, which has joined and must sync next.
    fn with_classic_groups() -> World {
        let mut world = World::new();
        for group in 0..ATTEMPTS {
            world.select(group);
            world.join_as("a", None);
        }
        world.pass(INITIAL_REBALANCE_DELAY);
        world
    }

    fn assert_stopped_at_the_limit(&self, errors: &[Option<Code>]) {
        assert_eq!((errors[0], errors[ATTEMPTS - 1]), (None, Some(Code::GroupMaxSizeReached)));
        assert!(self.bytes() <= NAMESPACE_BYTES_MAX, "{}", self.bytes());
    }
}

#[test]
fn one_namespace_cannot_take_the_memory_of_others() {
    let mut world = World::new();
    let full = Err(Code::InvalidCommitOffsetSize);
    assert_eq!(world.commit("public/default/g", 0..5_000, 4_000), full, "one request is too large");
    let mut next = 0;
    while world.commit("public/default/g", next..next + 1, 4_000).is_ok() {
        next += 1;
    }
    assert_eq!(world.commit("public/default/h", 0..1, 4_000), full);
    assert_eq!(world.commit("public/default/g", 0..1, 4_096), Ok(()), "an existing offset may grow a little");
    assert_eq!(world.commit("shop/eu/h", 0..1, 4_000), Ok(()));
    world.table.delete(&world.name).unwrap();
    assert_eq!(world.commit("public/default/h", 0..1, 4_000), Ok(()));
}

#[test]
fn existing_offsets_cannot_grow_past_the_limit() {
    let mut world = World::new();
    world.commit("public/default/g", 0..5_000, 0).unwrap();
    assert_eq!(world.commit("public/default/g", 0..5_000, 4_000), Err(Code::InvalidCommitOffsetSize));
}

#[test]
fn classic_members_cannot_grow_past_the_limit_by_rejoining() {
    let mut world = World::with_classic_groups();
    let errors = Vec::from_iter((0..ATTEMPTS).map(|group| {
        world.select(group);
        let join = Join {
            protocols: vec![("range".into(), vec![0; LARGE].into())],
            ..world.join_request("a", None)
        };
        let (reply, mut pending) = oneshot::channel();
        world.table.join(&world.name, join, reply);
        world.store();
        pending.try_recv().unwrap().err()
    }));
    world.assert_stopped_at_the_limit(&errors);
}

#[test]
fn assignments_cannot_grow_past_the_limit() {
    let mut world = World::with_classic_groups();
    let errors = Vec::from_iter((0..ATTEMPTS).map(|group| {
        world.select(group);
        let assignments = [("a".to_owned(), Bytes::from(vec![0; LARGE]))].into();
        let sync =
            SyncRequest { identity: identity("a", 1), protocol_type: None, protocol: None, assignments };
        let (reply, mut pending) = oneshot::channel();
        world.table.sync(&world.name, sync, reply);
        world.store();
        pending.try_recv().unwrap().err()
    }));
    world.assert_stopped_at_the_limit(&errors);
}

#[test]
fn consumers_cannot_grow_past_the_limit_by_subscribing_to_more_names_or_partitions() {
    for (name_bytes, partitions) in [(LARGE, 2), (1, 9_000)] {
        let mut world = World::new();
        for group in 0..ATTEMPTS {
            world.select(group);
            world.beat("a", 0, &[]).unwrap();
        }
        let errors = Vec::from_iter((0..ATTEMPTS).map(|group| {
            world.select(group);
            let names = vec!["n".repeat(name_bytes.div_ceil(100)); 100];
            let subscription = Subscription { names, pattern: String::new() };
            let beat = ConsumerHeartbeat {
                identity: identity("a", 1),
                subscription,
                topics: vec![topic(partitions)],
                ..ConsumerHeartbeat::default()
            };
            world.table.consumer_heartbeat(&world.name, beat).err()
        }));
        world.assert_stopped_at_the_limit(&errors);
    }
}
