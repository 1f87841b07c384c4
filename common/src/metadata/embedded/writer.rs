//! Runs the writer thread. It plans queued transactions as a group and makes the group durable with one
//! commit. Only then does it publish the changes to readers and watchers and reply to the callers.

use super::super::ops::{Op, Value, Version};
use super::super::tree::{Change, Pending};
use super::super::{LeaseId, MetadataError, Result, check_leases};
use super::upkeep::{File, RETRY_INTERVAL};
use super::{MetadataLost, Queue, Shared};
use crate::clock::SharedClock;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{oneshot, watch};

/// Maximum number of transactions in one commit. It bounds how many outcomes a crash can leave unknown.
const GROUP_MAX: usize = 256;

pub(super) enum Request {
    Transact(Vec<Op>, oneshot::Sender<Result<Vec<Option<Version>>>>),
    Sequence(String, oneshot::Sender<Result<u64>>),
    /// Wakes the writer to process the leases in [`Leases::revoked`](super::Leases::revoked), or to stop.
    Wake,
}

pub(super) struct Writer {
    file: File,
    shared: Arc<Shared>,
    clock: SharedClock,
    /// Revoked leases whose keys have not been removed yet.
    ending: Vec<(LeaseId, watch::Sender<bool>)>,
}

/// Changes planned since the last commit. Readers do not see them.
#[derive(Default)]
struct Group {
    changes: Vec<Change>,
    pending: Pending,
    replies: Vec<Reply>,
}

/// A callback that replies to a caller once its group is durable and visible. A rejection waits too, because
/// its cause may be a change in the same group, which the caller must see when it reads again.
type Reply = Box<dyn FnOnce(Result<()>)>;

impl Group {
    fn accept(&mut self, changes: Vec<Change>) {
        for change in changes {
            self.pending.insert(change.key.clone(), change.value.clone());
            self.changes.push(change);
        }
    }

    fn respond<T: 'static>(&mut self, reply: oneshot::Sender<Result<T>>, planned: Result<T>) {
        self.replies.push(Box::new(|committed| drop(reply.send(committed.and(planned)))));
    }
}

impl Writer {
    pub(super) fn new(file: File, shared: Arc<Shared>, clock: SharedClock) -> Self {
        Self { file, shared, clock, ending: Vec::new() }
    }

    /// Serves requests until the store is closed, its last clone is dropped, or the file is lost.
    pub(super) async fn run(mut self, mut queue: Queue) {
        // `requests` outlives `serve`, so that the failure is recorded before pending requests are dropped
        // and their callers read it.
        let mut requests = Vec::with_capacity(GROUP_MAX);
        if let Err(lost) = self.serve(&mut queue, &mut requests).await {
            tracing::error!(%lost, "the metadata store has lost its file and is stopping permanently");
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
                () = self.clock.sleep(RETRY_INTERVAL) => {}
            }
            if self.file.is_due() {
                self.file.check_identity()?;
                self.settle()?;
            }
            self.serve_group(requests.drain(..))?;
            if self.shared.is_closing.load(Ordering::Acquire) {
                return Ok(());
            }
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
        // A caller that receives an error may read at once, so the outcome of the write is determined before
        // replying.
        let settled = self.settle();
        for respond in group.replies {
            respond(outcome.clone());
        }
        settled
    }

    /// Determines the outcome of a failed write, and publishes its changes if they reached the file.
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
                group.respond(reply, planned);
            }
            Request::Sequence(parent, reply) => {
                let planned = self.shared.read(|tree| tree.plan_sequence(&group.pending, &parent));
                let planned = self.accept(group, planned);
                group.respond(reply, planned);
            }
            Request::Wake => {}
        }
    }

    /// Adds planned changes to the group. Rejects them if they need the file while it cannot be written.
    fn accept<T>(&self, group: &mut Group, planned: Result<(Vec<Change>, T)>) -> Result<T> {
        let (changes, respond) = planned?;
        if let Some(reason) = self.file.rejection_reason()
            && !(self.file.is_settled() && changes.iter().all(|change| self.stays_in_memory(change)))
        {
            return Err(MetadataError::Unavailable(reason));
        }
        group.accept(changes);
        Ok(respond)
    }

    /// Plans the removal of the keys of revoked leases. The leases count as ended from here on, and
    /// `Lease::revoke` returns once their keys are removed.
    fn plan_lease_ends(&mut self, group: &mut Group) {
        self.shared.leases(|leases| {
            let revoked = std::mem::take(&mut leases.revoked);
            self.ending.extend(revoked.into_iter().filter_map(|id| Some((id, leases.alive.remove(&id)?))));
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
        self.file.write(changes)
    }

    /// Returns whether a change affects only an ephemeral key, and so needs no write to the file.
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
    /// Ends all leases and watches, whatever the reason for which the writer stops.
    fn drop(&mut self) {
        self.shared.stop();
    }
}
