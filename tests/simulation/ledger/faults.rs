//! Injects random faults into a simulation run, one at a time.

use super::messages::{ActorId, Event, HostId, Peer};
use super::outside::Direction;
use super::queue::MS;
use super::world::World;
use magnetar_common::storage::Unsynced;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A bookie's process crashes, but its unsynced writes survive in the page cache.
    Kill,
    /// A bookie's machine loses power, so unsynced writes are lost or torn.
    PowerCut,
    /// A bookie's syncs are slow for a while.
    SlowDisk,
    /// A sync of a bookie's disk fails.
    SyncFails,
    /// A write to a bookie's disk fails.
    WriteFails,
    /// A bookie's disks are replaced by empty ones, and it tries to restart at its old address.
    Wipe,
    /// One bit of a bookie's stored data flips.
    Rot,
    /// Messages between some actors and some peers are dropped, in one or both directions.
    Partition,
    /// Messages between some actors and some peers are held back for a while and then delivered.
    Hold,
    /// An actor is suspended for a while and then resumes unaware of the pause.
    Freeze,
    /// An actor's clock jumps forward, so all its pending requests time out.
    ClockJump,
    /// The metadata store stops responding for a while.
    StoreStall,
    /// An actor's process crashes. A recovery starts again, but a writer does not.
    ActorDies,
}

impl Fault {
    pub(super) const ALL: [Self; 13] = [
        Self::Kill,
        Self::PowerCut,
        Self::SlowDisk,
        Self::SyncFails,
        Self::WriteFails,
        Self::Wipe,
        Self::Rot,
        Self::Partition,
        Self::Hold,
        Self::Freeze,
        Self::ClockJump,
        Self::StoreStall,
        Self::ActorDies,
    ];
}

impl World {
    pub(super) fn fault(&mut self) {
        let outside = &mut self.outside;
        let Some(fault) =
            outside.plan.faults.get(outside.random.below(outside.plan.faults.len() as u64) as usize)
        else {
            return;
        };
        let fault = *fault;
        let host = outside.one_of(outside.hosts.len());
        let actor = outside.one_of(self.actors.len());
        let now = outside.now;
        let random = outside.random.clone();
        self.tally.faults += 1;
        match fault {
            Fault::Kill => self.crash(host, Unsynced::Kept),
            Fault::PowerCut => {
                let torn = Unsynced::Torn { seed: random.next_u64() };
                self.crash(host, if random.below(2) == 0 { Unsynced::Lost } else { torn });
            }
            Fault::SlowDisk => {
                outside.slow_until.insert(host, now + outside.between(10 * MS, 150 * MS));
            }
            Fault::SyncFails | Fault::WriteFails => {
                outside.hosts[host].fail_soon(1 + random.below(4), fault == Fault::SyncFails);
            }
            Fault::Wipe => {
                if self.may_lose(host) {
                    self.crash(host, Unsynced::Lost);
                    self.outside.hosts[host].wipe();
                }
            }
            Fault::Rot => {
                if self.may_lose(host) {
                    self.outside.hosts[host].rot(&*random);
                }
            }
            Fault::Partition => {
                let ways = self.random_links();
                let outside = &mut self.outside;
                outside.cut.extend(ways);
                outside.queue.push(now + outside.between(5 * MS, 150 * MS), Event::Join);
            }
            Fault::Hold => {
                for way in self.random_links() {
                    let until = now + self.outside.between(MS, 50 * MS);
                    self.outside.held.insert(way, until);
                }
            }
            Fault::Freeze => {
                self.frozen_until[actor] = now + outside.between(10 * MS, 250 * MS);
            }
            Fault::ClockJump => {
                let waiting = outside.calls.iter().filter(|(_, call)| call.actor == actor);
                let waiting: Vec<_> = waiting.map(|(call, _)| *call).collect();
                for call in waiting {
                    outside.queue.push(now, Event::TimedOut { call });
                }
            }
            Fault::StoreStall => {
                outside.store.stalled_until = now + outside.between(10 * MS, 150 * MS);
            }
            Fault::ActorDies => self.actors[actor].die(outside),
        }
    }

    /// Crashes a bookie and schedules its restart.
    pub(super) fn crash(&mut self, host: HostId, unsynced: Unsynced) {
        let outside = &mut self.outside;
        let was_up = outside.hosts[host].is_up();
        outside.hosts[host].crash(unsynced);
        if !was_up {
            // The bookie is already down, so its restart is either scheduled or has been refused.
            return;
        }
        self.tally.crashes += 1;
        let outside = &mut self.outside;
        // Half of the time the connections break at once. Otherwise pending requests time out.
        if outside.random.below(2) == 0 {
            let broken = outside.calls.iter().filter(|(_, call)| call.peer == Peer::Bookie(host));
            let broken: Vec<_> = broken.map(|(call, _)| *call).collect();
            for call in broken {
                outside.refuse(call);
            }
        }
        self.restart_later(host);
    }

    /// Schedules a bookie's restart, and the moment when clients notice that it is down.
    pub(super) fn restart_later(&mut self, host: HostId) {
        let outside = &mut self.outside;
        let most = if outside.hostile { 200 * MS } else { 2 * MS };
        outside.queue.push(outside.now + outside.between(MS, most), Event::Restart { host });
        outside.queue.push(outside.now + outside.between(MS, 30 * MS), Event::Register { host });
    }

    /// Returns whether this bookie may lose its data while at least one replica of every acknowledged entry
    /// remains.
    fn may_lose(&self, host: HostId) -> bool {
        let outside = &self.outside;
        let lossy = outside.hosts.iter().filter(|host| host.lossy).count();
        outside.hosts[host].lossy || lossy < outside.plan.losses_max
    }

    /// Returns random links between actors and peers, in one or both directions.
    fn random_links(&self) -> Vec<(ActorId, Peer, Direction)> {
        let outside = &self.outside;
        let directions: &[Direction] = match outside.random.below(4) {
            0 => &[Direction::Out],
            1 => &[Direction::Back],
            _ => &[Direction::Out, Direction::Back],
        };
        let mut ways = Vec::new();
        for actor in (0..self.actors.len()).filter(|_| outside.random.below(2) == 0) {
            let peers = (0..outside.hosts.len()).map(Peer::Bookie).chain([Peer::Store]);
            for peer in peers.filter(|_| outside.random.below(3) == 0) {
                ways.extend(directions.iter().map(|way| (actor, peer, *way)));
            }
        }
        ways
    }
}
