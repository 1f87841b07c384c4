//! Simulates an actor's environment: the network, the bookies, the metadata store, time and randomness.

use super::checker::Checker;
use super::defect::Defect;
use super::host::Host;
use super::messages::{ActorId, CallId, Event, HostId, Peer, Reply, StoreOp, Tag};
use super::plan::Plan;
use super::queue::{MS, Queue, Time};
use super::store::Store;
use magnetar_common::random::Random;
use magnetar_ledger::protocol::hedged::Speculation;
use magnetar_ledger::protocol::quorum::Slots;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::v2::{Request, Response};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

/// A request whose sender is waiting for the response.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) actor: ActorId,
    /// The sender's epoch. The response is ignored if the epoch has changed since.
    pub(super) epoch: u64,
    pub(super) peer: Peer,
    pub(super) tag: Tag,
}

/// The direction of a message, as seen from the actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Out,
    Back,
}

/// The simulated environment that all actors share.
pub(super) struct Outside {
    pub(super) now: Time,
    pub(super) queue: Queue<Event>,
    pub(super) random: Arc<dyn Random>,
    pub(super) plan: Plan,
    pub(super) defect: Option<Defect>,
    pub(super) hosts: Vec<Host>,
    pub(super) store: Store,
    pub(super) checker: Checker,
    /// Whether faults are still being injected.
    pub(super) hostile: bool,
    pub(super) calls: BTreeMap<CallId, Call>,
    next_call: CallId,
    /// The links that drop all messages.
    pub(super) cut: BTreeSet<(ActorId, Peer, Direction)>,
    /// The links that hold messages back, each until the given time.
    pub(super) held: BTreeMap<(ActorId, Peer, Direction), Time>,
    pub(super) writers: BTreeMap<LedgerId, ActorId>,
    /// The bookies whose syncs are slow, each until the given time.
    pub(super) slow_until: BTreeMap<HostId, Time>,
    /// The state for speculative reads, which all readers share as if they were one client.
    pub(super) speculation: Speculation,
    /// Number of speculative reads, sent while another replica's response was still pending.
    pub(super) second_reads: u64,
}

impl Outside {
    pub(super) fn new(random: Arc<dyn Random>, plan: Plan, defect: Option<Defect>) -> Self {
        Self {
            now: 0,
            queue: Queue::new(),
            random,
            hosts: (0..plan.bookies).map(|number| Host::new(number, defect)).collect(),
            plan,
            defect,
            store: Store::default(),
            checker: Checker::default(),
            hostile: true,
            calls: BTreeMap::new(),
            next_call: 0,
            cut: BTreeSet::new(),
            held: BTreeMap::new(),
            writers: BTreeMap::new(),
            slow_until: BTreeMap::new(),
            speculation: Speculation::default(),
            second_reads: 0,
        }
    }

    pub(super) fn has(&self, defect: Defect) -> bool {
        self.defect == Some(defect)
    }

    /// Returns true with a probability of `permille` in 1000 while faults are injected, and false afterwards.
    pub(super) fn chance(&self, permille: u64) -> bool {
        self.hostile && self.random.below(1000) < permille
    }

    pub(super) fn between(&self, least: Time, most: Time) -> Time {
        least + self.random.below(most - least + 1)
    }

    /// Returns a random number in `0..count`. `count` must not be zero.
    pub(super) fn one_of(&self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn travel(&self) -> Time {
        if self.chance(self.plan.late) { self.between(5 * MS, 80 * MS) } else { self.between(50, MS) }
    }

    /// Returns the arrival time of a message that is sent now.
    fn arrival(&self, way: (ActorId, Peer, Direction)) -> Time {
        self.held.get(&way).map_or(self.now, |until| self.now.max(*until)) + self.travel()
    }

    fn ask(&mut self, call: Call, event: impl Fn(CallId) -> Event) {
        let id = self.next_call;
        self.next_call += 1;
        self.calls.insert(id, call);
        self.queue.push(self.now + self.plan.request_timeout, Event::TimedOut { call: id });
        let way = (call.actor, call.peer, Direction::Out);
        if self.cut.contains(&way) || self.chance(self.plan.lost) {
            return;
        }
        self.queue.push(self.arrival(way), event(id));
        if self.chance(self.plan.doubled) {
            self.queue.push(self.arrival(way), event(id));
        }
    }

    pub(super) fn send_to_bookie(
        &mut self,
        actor: ActorId,
        epoch: u64,
        host: HostId,
        tag: Tag,
        request: Request,
    ) {
        let request = Rc::new(request);
        let call = Call { actor, epoch, peer: Peer::Bookie(host), tag };
        self.ask(call, |call| Event::AtBookie { host, call, request: request.clone() });
    }

    /// Sends a read or write of ledger metadata to the store.
    pub(super) fn send_to_store(&mut self, actor: ActorId, epoch: u64, op: StoreOp) {
        let tag = if matches!(op, StoreOp::Get(_)) { Tag::Get } else { Tag::Put };
        let call = Call { actor, epoch, peer: Peer::Store, tag };
        self.ask(call, |call| Event::AtStore { call, op: op.clone() });
    }

    /// Sends a response, unless its request is no longer pending.
    pub(super) fn answer(&mut self, call: CallId, reply: Reply) {
        let Some(Call { actor, peer, .. }) = self.calls.get(&call) else { return };
        let way = (*actor, *peer, Direction::Back);
        if self.cut.contains(&way) || self.chance(self.plan.lost) {
            return;
        }
        self.queue.push(self.arrival(way), Event::AtActor { call, reply });
    }

    /// Fails a request after one network delay, as a broken connection would.
    pub(super) fn refuse(&mut self, call: CallId) {
        self.queue.push(self.now + self.travel(), Event::TimedOut { call });
    }

    pub(super) fn timer(&mut self, actor: ActorId, epoch: u64, after: Time) {
        self.queue.push(self.now + after, Event::Timer { actor, epoch });
    }

    /// Schedules a sync if the bookie has responses that wait for one.
    pub(super) fn plan_sync(&mut self, host: HostId) {
        let slow = self.slow_until.get(&host).is_some_and(|until| *until > self.now);
        let after = if slow { self.between(5 * MS, 60 * MS) } else { self.between(50, 2 * MS) };
        let bookie = &mut self.hosts[host];
        if bookie.is_owing() && !bookie.sync_is_due {
            bookie.sync_is_due = true;
            self.queue.push(self.now + after, Event::Sync { host, life: bookie.life });
        }
    }

    pub(super) fn check_contract(&mut self, host: HostId) {
        if let Some(broken) = self.hosts[host].take_violation() {
            self.checker.violated(broken);
        }
    }

    /// Sometimes makes one bookie hard to reach when a recovery starts: the recovery's first requests to it
    /// are lost, and the writer's adds arrive late. This is the situation that tests fencing.
    pub(super) fn disturb_recovery(&mut self, recoverer: ActorId, ledger: LedgerId, asked: &[HostId]) {
        if !self.chance(250) {
            return;
        }
        let peer = Peer::Bookie(asked[self.one_of(asked.len())]);
        let until = self.now + self.between(2 * MS, 30 * MS);
        self.held.insert((self.writers[&ledger], peer, Direction::Out), until);
        if self.cut.is_empty() {
            self.cut.insert((recoverer, peer, Direction::Out));
            self.queue.push(self.now + self.between(200, 3 * MS), Event::Join);
        }
    }

    pub(super) fn answer_all(&mut self, answers: Vec<(CallId, Response)>) {
        for (call, response) in answers {
            self.answer(call, Reply::Bookie(Some(response)));
        }
    }

    /// Replaces as many failed slots as there are spare registered bookies. Returns the new ensemble and the
    /// slots that changed.
    pub(super) fn replace(&self, before: &[HostId], failed: Slots) -> (Vec<HostId>, Slots) {
        let usable = |host: &HostId| self.hosts[*host].registered && !before.contains(host);
        let mut usable: Vec<HostId> = (0..self.hosts.len()).filter(usable).collect();
        self.random.shuffle(&mut usable);
        let mut ensemble = before.to_vec();
        let mut changed = Slots::NONE;
        for (slot, host) in failed.iter().zip(usable) {
            ensemble[slot] = host;
            changed.insert(slot);
        }
        (ensemble, changed)
    }

    pub(super) fn ids(&self, ensemble: &[HostId]) -> Vec<BookieId> {
        ensemble.iter().map(|host| self.hosts[*host].id.clone()).collect()
    }

    pub(super) fn hosts_of(&self, ensemble: &[BookieId]) -> Vec<HostId> {
        let number = |id: &BookieId| id.as_str()[1..].parse().expect("ids are made by Host::new");
        ensemble.iter().map(number).collect()
    }
}
