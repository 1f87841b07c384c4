//! Long polls: reads that wait for news of their ledger, up to a timeout.
//!
//! A waiting read takes a task of its connection and a place in the engine's registry. Both are bounded; a read for
//! which there is no place is answered at once, and its client asks again.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

use super::answer::ReadOp;
use super::batch::{Batch, Fence, Request};
use super::durable::Durable;
use super::{Peer, Shared};
use crate::engine::{Engine, LacWait, LedgerEvent, Turn};

/// Reads waiting on all connections: some megabytes of tasks.
pub(super) const WAITING_MAX: usize = 16_384;

/// Reads waiting on one connection. A client that follows more ledgers needs more connections or bookies.
const WAITING_PER_CONNECTION: usize = 1024;

/// The longest wait, whatever the client requests: it may be gone without a word.
const WAIT_MAX: Duration = Duration::from_secs(600);

/// A read that may wait.
pub(crate) struct LongPoll {
    pub(super) read: ReadOp,
    pub(super) ledger: LedgerId,
    /// The LAC that the client knows.
    pub(super) after: Option<EntryId>,
    pub(super) timeout: Duration,
}

/// The waiting reads of a connection.
pub(super) struct LongPolls {
    places: Arc<Semaphore>,
    tasks: Mutex<JoinSet<()>>,
}

impl Default for LongPolls {
    fn default() -> Self {
        LongPolls { places: Arc::new(Semaphore::new(WAITING_PER_CONNECTION)), tasks: Mutex::default() }
    }
}

/// A read with a place.
pub(super) struct WaitingPoll {
    place: Place,
    timeout: Duration,
    read: ReadOp,
}

/// Leaves the registry when dropped, which must not happen during a turn.
struct Place {
    engine: Arc<Engine<Durable>>,
    wait: LacWait,
    woken: bool,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Place {
    async fn event(&mut self) -> LedgerEvent {
        // The sender is dropped only with the engine.
        let event = (&mut self.wait.event).await.unwrap_or(LedgerEvent::Changed);
        self.woken = true;
        event
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if !self.woken {
            self.engine.stop_waiting(&self.wait);
        }
    }
}

impl LongPolls {
    /// A place for a read; gives the read back when it need not wait, or cannot.
    pub(super) fn enter(
        &self,
        shared: &Shared,
        turn: &mut Turn<'_, Durable>,
        poll: LongPoll,
    ) -> Result<WaitingPoll, ReadOp> {
        let LongPoll { read, ledger, after, timeout } = poll;
        let permit = |places: &Arc<Semaphore>| places.clone().try_acquire_owned().ok();
        let Some(_permits) = permit(&self.places).zip(permit(&shared.long_polls)) else { return Err(read) };
        let Some(wait) = turn.wait_for_lac(ledger, after) else { return Err(read) };
        let (engine, _permits) = (shared.engine.clone(), _permits.into());
        let place = Place { engine, wait, woken: false, _permits };
        Ok(WaitingPoll { place, timeout: timeout.min(WAIT_MAX), read })
    }

    /// Spawns tasks that wait and then answer. Must not be called during a turn.
    pub(super) fn wait(&self, shared: &Arc<Shared>, peer: &Arc<Peer>, waiting: Vec<WaitingPoll>) {
        let mut tasks = self.tasks.lock().expect("nothing panics while holding the tasks");
        while tasks.try_join_next().is_some() {}
        for waiting in waiting {
            tasks.spawn(wait(shared.clone(), peer.clone(), waiting));
        }
    }

    /// Ends all waiting without an answer; returns when nothing waits any more.
    pub(super) async fn close(&self) {
        let mut tasks =
            std::mem::take(&mut *self.tasks.lock().expect("nothing panics while holding the tasks"));
        tasks.shutdown().await;
    }
}

async fn wait(shared: Arc<Shared>, peer: Arc<Peer>, waiting: WaitingPoll) {
    let WaitingPoll { mut place, timeout, mut read } = waiting;
    tokio::select! {
        biased;
        event = place.event() => {
            if event == LedgerEvent::LacMoved {
                read.lac_moved(shared.clock.unix_ms());
            }
        }
        () = shared.clock.sleep(timeout) => {}
    }
    let ledger = place.wait.ledger;
    drop(place);
    let mut batch = Batch::new(shared, peer);
    batch.push(Request::Read { read, ledger, fence: Fence::No });
    batch.apply().await;
}
