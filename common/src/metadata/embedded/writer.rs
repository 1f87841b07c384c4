//! The writer thread: plans queued transactions as a group, makes the group durable with one commit, and only then
//! shows it to readers and watchers and answers the callers.

use super::super::ops::{Op, Value, Version};
use super::super::tree::{Change, Pending};
use super::super::{LeaseId, MetadataError, Result, check_leases};
use super::upkeep::{File, PAUSE};
use super::{MetadataLost, Queue, Shared};
use crate::clock::SharedClock;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};

/// Transactions in one commit: bounds what a crash can leave unknown at once.
const GROUP_MAX: usize = 256;

pub(super) enum Request {
    Transact(Vec<Op>, oneshot::Sender<Result<Vec<Option<Version>>>>),
    Sequence(String, oneshot::Sender<Result<u64>>),
    /// Leases have been given up: see [`Leases::given_up`](super::Leases::given_up).
    EndLeases,
}

pub(super) struct Writer {
    file: File,
    shared: Arc<Shared>,
    clock: SharedClock,
    /// Leases that were given up and whose keys are still to be removed.
    ending: Vec<(LeaseId, watch::Sender<bool>)>,
}

/// Changes planned since the last commit. Readers do not see them.
#[derive(Default)]
struct Group {
    changes: Vec<Change>,
    pending: Pending,
    answers: Vec<Answer>,
}

/// Answers a caller once its group is durable and readable. A refusal waits too: its cause may be a change of
/// the same group, which the caller must see when it reads again.
type Answer = Box<dyn FnOnce(Result<()>)>;

impl Group {
    fn accept(&mut self, changes: Vec<Change>) {
        for change in changes {
            self.pending.insert(change.key.clone(), change.value.clone());
            self.changes.push(change);
        }
    }

    fn answer<T: 'static>(&mut self, reply: oneshot::Sender<Result<T>>, planned: Result<T>) {
        self.answers.push(Box::new(|committed| drop(reply.send(committed.and(planned)))));
    }
}

impl Writer {
    pub(super) fn new(file: File, shared: Arc<Shared>, clock: SharedClock) -> Self {
        Self { file, shared, clock, ending: Vec::new() }
    }

    /// Serves requests until the last store is dropped, or the file is lost.
    pub(super) async fn run(mut self, mut queue: Queue) {
        // Callers whose requests are dropped with `requests` read the reason, which must be there first.
        let mut requests = Vec::with_capacity(GROUP_MAX);
        if let Err(lost) = self.serve(&mut queue, &mut requests).await {
            tracing::error!(%lost, "the metadata store ends");
            self.shared.lost.send_replace(Some(lost));
        }
    }

    async fn serve(
        &mut self,
        queue: &mut Queue,
        requests: &mut Vec<Request>,
    ) -> std::result::Result<(), MetadataLost> {
        loop {
            tokio::select! {
                biased;
                received = queue.recv_many(requests, GROUP_MAX) => if received == 0 {
                    return Ok(());
                },
                () = self.clock.sleep(PAUSE) => {}
            }
            if self.file.is_due() {
                self.file.look()?;
                self.settle()?;
            }
            self.serve_group(requests.drain(..))?;
        }
    }

    fn serve_group(
        &mut self,
        requests: impl Iterator<Item = Request>,
    ) -> std::result::Result<(), MetadataLost> {
        let mut group = Group::default();
        for request in requests {
            self.plan(request, &mut group);
        }
        let mut ended = Vec::new();
        if self.file.is_settled() {
            self.plan_lease_ends(&mut group);
            ended = std::mem::take(&mut self.ending);
        }
        let outcome = self.commit(&group.changes);
        if outcome.is_ok() {
            self.publish(group.changes);
            for (_, lost) in ended {
                lost.send_replace(true);
            }
        } else {
            self.ending = ended;
        }
        // A caller that hears of a failure may read at once, so the outcome is settled first.
        let settled = self.settle();
        for answer in group.answers {
            answer(outcome.clone());
        }
        settled
    }

    /// Finds out what became of the changes of a failed write, and shows them if they are durable after all.
    fn settle(&mut self) -> std::result::Result<(), MetadataLost> {
        if !self.file.is_settled() {
            let written = self.shared.read(|shown| self.file.settle(shown))?;
            self.publish(written);
        }
        Ok(())
    }

    fn plan(&self, request: Request, group: &mut Group) {
        match request {
            Request::Transact(ops, reply) => {
                let alive = |lease| self.shared.leases(|leases| leases.alive.contains_key(&lease));
                let planned = check_leases(&ops, alive)
                    .and_then(|()| self.shared.read(|tree| tree.plan(&group.pending, ops)));
                let planned = self.accept(group, planned);
                group.answer(reply, planned);
            }
            Request::Sequence(parent, reply) => {
                let planned = self.shared.read(|tree| tree.plan_sequence(&group.pending, &parent));
                let planned = self.accept(group, planned);
                group.answer(reply, planned);
            }
            Request::EndLeases => {}
        }
    }

    /// Adds planned changes to the group, unless they need the file while it takes nothing.
    fn accept<T>(&self, group: &mut Group, planned: Result<(Vec<Change>, T)>) -> Result<T> {
        let (changes, answer) = planned?;
        if let Some(reason) = self.file.refusal()
            && !(self.file.is_settled() && changes.iter().all(|change| self.stays_in_memory(change)))
        {
            return Err(MetadataError::Unavailable(reason));
        }
        group.accept(changes);
        Ok(answer)
    }

    /// Ends the leases that were given up. They count as ended from here on; `Lease::revoke` returns once
    /// their keys are gone.
    fn plan_lease_ends(&mut self, group: &mut Group) {
        self.shared.leases(|leases| {
            let given_up = std::mem::take(&mut leases.given_up);
            self.ending.extend(given_up.into_iter().filter_map(|id| Some((id, leases.alive.remove(&id)?))));
        });
        for (lease, _) in &self.ending {
            let changes = self.shared.read(|tree| tree.plan_lease_end(&group.pending, *lease));
            group.accept(changes);
        }
    }

    fn commit(&mut self, changes: &[Change]) -> Result<()> {
        if changes.iter().all(|change| self.stays_in_memory(change)) {
            return Ok(());
        }
        self.file.write(changes).map_err(MetadataError::Unavailable)
    }

    /// True for a change of an ephemeral key that the file does not know.
    fn stays_in_memory(&self, change: &Change) -> bool {
        let ephemeral = |value: &Value| value.lease.is_some();
        let before = self.shared.read(|tree| tree.get(&change.key).map(ephemeral));
        match &change.value {
            Some(value) => ephemeral(value) && before != Some(false),
            None => before == Some(true),
        }
    }

    fn publish(&self, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        let mut durable = self.shared.durable.write();
        let events = durable.apply(changes);
        self.shared.watchers.notify(&events);
    }
}

impl Drop for Writer {
    /// Leases and watches end with the writer, however it ends.
    fn drop(&mut self) {
        self.shared.stop();
    }
}
