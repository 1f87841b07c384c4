//! Simulates eager, cooperative and consumer-protocol clients in one group, under random schedules.
//!
//! Clients start, leave and restart with another protocol. Responses are delayed or lost, the topic grows,
//! and the coordinator crashes, also in the middle of a write. No partition may be read by two clients, no
//! running client may lose its membership, and in the end every partition must have a reader.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};
use proptest::prelude::*;
use tokio::sync::oneshot::error::TryRecvError;

use super::*;
use crate::groups::classic::State;
use crate::groups::consumer::ConsumerHeartbeatResponse;
use crate::groups::embedded::{ClassicAssignment, ClassicSubscription, write_assignment};

const SLOTS: usize = 5;

/// Number of client slots, counted from slot 0, whose clients are static members.
const STATIC_SLOTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Eager,
    Cooperative,
    Consumer,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The client sends a request, or handles a response.
    Step(usize),
    /// The client in the slot, if any, is closed, and a new one starts.
    Start(usize, Kind),
    Stop(usize),
    Disconnect(usize),
    /// The clock advances.
    Wait,
    Grow,
    FailOver,
    /// The coordinator crashes during the client's request. The second field selects how many of the
    /// request's records were written.
    Crash(usize, usize),
}

#[derive(Default)]
enum Phase {
    #[default]
    MustJoin,
    Joining(Pending<JoinResponse>),
    MustSync(JoinResponse),
    Syncing(Pending<SyncResponse>),
    Running,
    Beating(Result<ConsumerHeartbeatResponse, Code>),
}

struct Client {
    kind: Kind,
    fresh_id: String,
    identity: MemberIdentity,
    owned: Partitions,
    phase: Phase,
    /// Whether the next ConsumerGroupHeartbeat repeats every field.
    sends_all: bool,
    /// Whether a new coordinator may not know this client. A classic group does not store a generation until
    /// it is stable.
    may_be_unknown: bool,
}

struct Simulation {
    world: World,
    clients: BTreeMap<usize, Client>,
    partitions: i32,
    started: usize,
}

fn subscription(owned: &Partitions) -> Bytes {
    let mut out = BytesMut::from(&b"\0\x01\0\0\0\x01\0\x01t\xff\xff\xff\xff"[..]);
    let assignment = write_assignment(owned, &[topic(0)]);
    out.put_slice(&assignment[2..assignment.len() - 4]);
    out.freeze()
}

/// Assigns round-robin, and withholds a partition that another member still owns.
fn lead(joined: &JoinResponse, partitions: i32) -> std::collections::HashMap<String, Bytes> {
    let owned = |metadata| ClassicSubscription::read(metadata).unwrap().owned.by_id(|_| Some(7));
    let owned = Vec::from_iter(joined.members.iter().map(|(_, _, metadata)| owned(metadata)));
    let share = |rank: usize| {
        let planned =
            (0..partitions).filter(|number| *number as usize % owned.len() == rank).map(|number| (7, number));
        let is_available =
            |one: &(u128, i32)| owned[rank].contains(one) || !owned.iter().any(|all| all.contains(one));
        write_assignment(&planned.filter(is_available).collect(), &[topic(0)])
    };
    joined.members.iter().enumerate().map(|(rank, (id, ..))| (id.clone(), share(rank))).collect()
}

impl Client {
    fn step(&mut self, world: &mut World, partitions: i32) {
        self.phase = match std::mem::take(&mut self.phase) {
            Phase::MustJoin | Phase::Running if self.kind == Kind::Consumer => self.beat(world, partitions),
            Phase::Beating(response) => {
                let response = response.expect("a running member of the consumer protocol is never rejected");
                self.identity.generation = response.epoch;
                self.sends_all = false;
                self.owned = response.assignment.unwrap_or_else(|| self.owned.clone());
                Phase::Running
            }
            Phase::MustJoin => self.join(world, partitions),
            Phase::Joining(mut pending) => match pending.try_recv() {
                Err(TryRecvError::Empty) => Phase::Joining(pending),
                Err(TryRecvError::Closed) => Phase::MustJoin,
                Ok(Ok(joined)) => {
                    self.identity.member = joined.member_id.clone();
                    self.identity.generation = joined.generation;
                    Phase::MustSync(joined)
                }
                Ok(Err(code)) => self.failed(code),
            },
            Phase::MustSync(joined) => {
                let (reply, pending) = oneshot::channel();
                let sync = SyncRequest {
                    identity: self.identity.clone(),
                    protocol_type: Some("consumer".into()),
                    assignments: lead(&joined, partitions),
                    protocol: Some(joined.protocol),
                };
                world.table.sync(&world.name, sync, reply);
                Phase::Syncing(pending)
            }
            Phase::Syncing(mut pending) => match pending.try_recv() {
                Err(TryRecvError::Empty) => Phase::Syncing(pending),
                Err(TryRecvError::Closed) => Phase::MustJoin,
                Ok(Ok(synced)) => {
                    let assigned =
                        ClassicAssignment::read(&synced.assignment).unwrap().partitions.by_id(|_| Some(7));
                    let has_revoked = !self.owned.is_subset(&assigned);
                    self.owned = assigned;
                    if has_revoked { Phase::MustJoin } else { Phase::Running }
                }
                Ok(Err(code)) => self.failed(code),
            },
            Phase::Running => match world.table.heartbeat(&world.name, &self.identity) {
                Ok(names) => {
                    if let Some(names) = names {
                        world.table.refresh_topics(
                            &world.name,
                            &self.identity.member,
                            &names,
                            vec![topic(partitions)],
                        );
                    }
                    self.may_be_unknown = false;
                    Phase::Running
                }
                Err(code) => self.failed(code),
            },
        };
    }

    fn beat(&mut self, world: &mut World, partitions: i32) -> Phase {
        let beat = ConsumerHeartbeat {
            identity: self.identity.clone(),
            rebalance: self.sends_all.then_some(REBALANCE),
            topics: vec![topic(partitions)],
            owned: Some(self.owned.clone()),
            classic_topics: [("t".into(), Some(topic(partitions)))].into(),
            ..ConsumerHeartbeat::default()
        };
        Phase::Beating(world.table.consumer_heartbeat(&world.name, beat))
    }

    fn join(&mut self, world: &mut World, partitions: i32) -> Phase {
        if self.kind == Kind::Eager {
            self.owned.clear();
        }
        self.fresh_id.push('+');
        let join = Join {
            identity: self.identity.clone(),
            fresh_id: self.fresh_id.clone(),
            takes_id_first: true,
            can_skip_assignment: true,
            client_id: "c".into(),
            host: "h".into(),
            session: SESSION,
            rebalance: REBALANCE,
            protocol_type: "consumer".into(),
            protocols: vec![("cooperative-sticky".into(), subscription(&self.owned))],
            topics: Some(vec![topic(partitions)]),
        };
        let (reply, pending) = oneshot::channel();
        world.table.join(&world.name, join, reply);
        Phase::Joining(pending)
    }

    fn failed(&mut self, code: Code) -> Phase {
        match code {
            Code::RebalanceInProgress => {}
            Code::MemberIdRequired => self.identity.member = self.fresh_id.clone(),
            Code::UnknownMemberId | Code::IllegalGeneration | Code::FencedInstanceId => {
                assert!(
                    self.may_be_unknown || self.owned.is_empty(),
                    "{} lost its partitions: {code:?}",
                    self.fresh_id
                );
                self.owned.clear();
                if code != Code::IllegalGeneration {
                    self.identity.member.clear();
                }
            }
            _ => panic!("{} got {code:?}", self.fresh_id),
        }
        Phase::MustJoin
    }

    fn disconnect(&mut self) {
        if !matches!(self.phase, Phase::Running | Phase::MustSync(_)) {
            self.phase = Phase::MustJoin;
        }
        self.sends_all = true;
    }
}

impl Simulation {
    fn apply(&mut self, event: Event) {
        match event {
            Event::Step(slot) => self.step(slot),
            Event::Start(slot, kind) => self.start(slot, kind),
            Event::Stop(slot) => self.stop(slot),
            Event::Disconnect(slot) => {
                if let Some(client) = self.clients.get_mut(&slot) {
                    client.disconnect();
                }
            }
            Event::Wait => self.wait(),
            Event::Grow => self.grow(),
            Event::FailOver => {
                self.world.compact();
                self.fail_over(false);
            }
            Event::Crash(slot, written) => {
                let was_rebalancing = self.is_rebalancing();
                self.step(slot);
                self.world.table.out.records.truncate(written);
                self.world.table.out.answers.clear();
                self.fail_over(was_rebalancing);
            }
        }
        self.world.store();
        self.check();
    }

    fn step(&mut self, slot: usize) {
        if let Some(client) = self.clients.get_mut(&slot) {
            client.step(&mut self.world, self.partitions);
        }
    }

    fn start(&mut self, slot: usize, kind: Kind) {
        self.stop(slot);
        self.started += 1;
        let fresh_id = format!("{}-{kind:?}-{slot}", self.started * 37 % 101);
        let member = if kind == Kind::Consumer { fresh_id.clone() } else { String::new() };
        let identity = MemberIdentity {
            member,
            instance: (slot < STATIC_SLOTS).then(|| slot.to_string()),
            generation: 0,
        };
        let (owned, phase) = Default::default();
        self.clients.insert(
            slot,
            Client { kind, fresh_id, identity, owned, phase, sends_all: true, may_be_unknown: false },
        );
    }

    fn stop(&mut self, slot: usize) {
        let Some(Client { kind, identity, .. }) = self.clients.remove(&slot) else { return };
        let World { table, name, .. } = &mut self.world;
        // A client that has not joined yet gets an error. A static classic member sends nothing.
        if kind == Kind::Consumer {
            let identity =
                MemberIdentity { generation: if identity.instance.is_some() { -2 } else { -1 }, ..identity };
            _ = table
                .consumer_heartbeat(name, ConsumerHeartbeat { identity, ..ConsumerHeartbeat::default() });
        } else if identity.instance.is_none() {
            _ = table.leave(name, identity);
        }
    }

    /// Advances the clock. Every client first completes a request, so that no running client times out.
    fn wait(&mut self) {
        for slot in (0..6).flat_map(|_| 0..SLOTS) {
            self.apply(Event::Step(slot));
        }
        self.world.pass(Duration::from_secs(1));
    }

    /// Adds a partition. In a classic group only the leader notices new partitions, so every member is made
    /// to rejoin.
    fn grow(&mut self) {
        self.partitions += 1;
        if self.group().is_some_and(|group| group.consumers.is_none()) {
            for client in self.clients.values_mut().filter(|client| client.kind != Kind::Consumer) {
                client.phase = Phase::MustJoin;
            }
        }
    }

    fn group(&self) -> Option<&group::Group> {
        self.world.table.groups.get(&self.world.name)
    }

    fn is_rebalancing(&self) -> bool {
        self.group().is_some_and(|group| group.consumers.is_none() && group.classic.state != State::Stable)
    }

    fn fail_over(&mut self, was_rebalancing: bool) {
        let was_rebalancing = was_rebalancing || self.is_rebalancing();
        self.world.fail_over();
        for client in self.clients.values_mut() {
            client.disconnect();
            client.may_be_unknown |= was_rebalancing && client.kind != Kind::Consumer;
        }
    }

    fn check(&mut self) {
        let mut read = BTreeSet::new();
        for client in self.clients.values() {
            assert!(
                client.owned.iter().all(|partition| read.insert(*partition)),
                "{} shares a partition",
                client.fresh_id
            );
            if client.kind == Kind::Consumer && !client.owned.is_empty() {
                let outcome = self.world.table.commit(&self.world.name, &client.identity, Vec::new());
                assert!(matches!(outcome, Ok(()) | Err(Code::StaleMemberEpoch)), "{outcome:?}");
            }
        }
    }

    fn check_settled(&mut self) {
        let Some(group) = self.group().filter(|_| !self.clients.is_empty()) else { return };
        let description = group.describe();
        let is_classic = self.clients.values().all(|client| client.kind != Kind::Consumer);
        assert_eq!((description.state, description.is_classic), ("Stable", is_classic));
        assert_eq!(description.members.len(), self.clients.len());
        let read: usize = self.clients.values().map(|client| client.owned.len()).sum();
        assert_eq!(read, self.partitions as usize);
        for client in self.clients.values() {
            assert_eq!(self.world.table.commit(&self.world.name, &client.identity, Vec::new()), Ok(()));
        }
        self.world.compact();
        assert_eq!(
            self.world.log.len(),
            1 + if is_classic { 0 } else { self.clients.len() },
            "no record is left over"
        );
    }
}

fn event() -> impl Strategy<Value = Event> {
    let kind = prop_oneof![Just(Kind::Eager), Just(Kind::Cooperative), Just(Kind::Consumer)];
    prop_oneof![
        60 => (0..SLOTS).prop_map(Event::Step),
        6 => (0..SLOTS, kind).prop_map(|(slot, kind)| Event::Start(slot, kind)),
        3 => (0..SLOTS).prop_map(Event::Stop),
        3 => (0..SLOTS).prop_map(Event::Disconnect),
        4 => Just(Event::Wait),
        1 => Just(Event::Grow),
        1 => Just(Event::FailOver),
        2 => (0..SLOTS, 0..4_usize).prop_map(|(slot, written)| Event::Crash(slot, written)),
    ]
}

proptest! {
    #[test]
    fn no_partition_has_two_readers_while_a_group_changes_its_protocol(events in prop::collection::vec(event(), 0..300)) {
        let mut simulation = Simulation { world: World::new(), clients: BTreeMap::new(), partitions: 6, started: 0 };
        for event in events {
            simulation.apply(event);
        }
        // The sessions of the members that were stopped end, and then a leader sees the final number of partitions.
        for _ in 0..50 {
            simulation.apply(Event::Wait);
        }
        simulation.apply(Event::Grow);
        for _ in 0..5 {
            simulation.apply(Event::Wait);
        }
        simulation.check_settled();
    }
}
