//! Tracks the producers and consumers of one connection, and orders the requests for each.
//!
//! Creation, closing and the other requests for one id run one at a time, in arrival order: each takes a
//! [`Turn`] when its command is read, and its task waits for the previous turn to end. A session keeps its
//! topic even after the topic has closed the producer or consumer. This distinguishes messages still in
//! flight to a closed producer from messages for a producer that never existed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use magnetar_broker_core::session::Permit;
use magnetar_broker_topic::Handle;
use magnetar_broker_topic::accounts::Charge;
use magnetar_common::shutdown::Signal;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Maximum number of producers plus consumers per connection, including pending ones. A client has a few for
/// each topic that it uses.
const SESSIONS_MAX: usize = 100_000;

/// Number of recently closed producer and consumer ids that a connection remembers.
const CLOSED_MAX: usize = 256;

/// The kind of a session. Each kind has its own ids, so producer 0 and consumer 0 may coexist.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Kind {
    Producer,
    Consumer,
}

type Key = (Kind, u64);

#[derive(Default)]
pub(crate) struct Sessions {
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// Whether the connection has closed. New creations are then cancelled immediately.
    ended: bool,
    sessions: HashMap<Key, Session>,
    /// The ids that were open when the client closed them, oldest first.
    closed: VecDeque<Key>,
}

#[derive(Default)]
struct Session {
    topic: Option<Handle>,
    /// The authorization with which the producer or consumer was created.
    permit: Permit,
    /// The charge for the name and the properties that the topic keeps for the producer or consumer.
    _charge: Option<Charge>,
    /// The signal that cancels the creation in progress, if there is one.
    creating: Option<Signal>,
    /// A channel that closes when the most recently taken turn ends.
    last_turn: Option<oneshot::Receiver<()>>,
    /// Number of turns that have been taken and have not ended.
    turns: usize,
}

/// The current state of a producer or consumer id.
pub(crate) enum SessionState {
    Ready(Handle),
    Creating,
    /// The client closed the id recently.
    Closed,
    Unknown,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CreateError {
    /// A creation with the same id is already in progress.
    Pending,
    TooMany,
}

/// A position in the request queue of one producer or consumer id. Dropping it lets the next request run.
pub(crate) struct Turn {
    sessions: Arc<Sessions>,
    key: Key,
    previous: Option<oneshot::Receiver<()>>,
    _done: oneshot::Sender<()>,
}

/// The creation of a producer or consumer that is in progress.
pub(crate) struct Creation {
    pub(crate) turn: Turn,
    /// The topic that the id was attached to before this creation.
    previous: Option<Handle>,
    id: PendingId,
}

/// A producer or consumer id that is being created, with its cancellation signal.
#[derive(Clone)]
pub(crate) struct PendingId {
    key: Key,
    cancelled: Signal,
}

impl Sessions {
    /// Starts a PRODUCER or SUBSCRIBE request and takes its turn. An existing id may be created again; the
    /// topic decides whether to accept that.
    pub(crate) fn begin_creation(self: &Arc<Self>, kind: Kind, id: u64) -> Result<Creation, CreateError> {
        let mut table = self.table();
        let key = (kind, id);
        let known = table.sessions.len();
        match table.sessions.get(&key) {
            Some(session) if session.creating.is_some() => return Err(CreateError::Pending),
            None if known >= SESSIONS_MAX => return Err(CreateError::TooMany),
            _ => {}
        }
        let cancelled = Signal::new();
        if table.ended {
            cancelled.trigger();
        }
        table.closed.retain(|closed| *closed != key);
        let session = table.sessions.entry(key).or_default();
        session.creating = Some(cancelled.clone());
        let previous = session.topic.clone();
        let turn = session.take_turn(self, key);
        Ok(Creation { turn, previous, id: PendingId { key, cancelled } })
    }

    /// Records that a creation succeeded. Returns false if the creation was cancelled, in which case the
    /// caller must undo it.
    pub(crate) fn created(&self, id: &PendingId, topic: Handle, permit: Permit) -> bool {
        let mut table = self.table();
        let is_active = !id.cancelled.is_triggered();
        if let Some(session) = table.sessions.get_mut(&id.key)
            && is_active
        {
            session.creating = None;
            session.topic = Some(topic);
            session.permit = permit;
        }
        is_active
    }

    /// Keeps a charge until the created producer or consumer is closed.
    pub(crate) fn keep_charge(&self, id: &PendingId, charge: Option<Charge>) {
        if let Some(session) = self.table().sessions.get_mut(&id.key) {
            session._charge = charge;
        }
    }

    /// Records that a creation failed or is being undone. Also detaches the id from its previous topic.
    pub(crate) fn not_created(&self, creation: &Creation) {
        let mut table = self.table();
        if let Some(session) = table.sessions.get_mut(&creation.id.key)
            && !creation.id.cancelled.is_triggered()
        {
            session.creating = None;
            session.topic = None;
        }
    }

    /// Starts a close request and takes its turn. Cancels a pending creation, and detaches the id from its
    /// topic immediately.
    pub(crate) fn begin_close(self: &Arc<Self>, kind: Kind, id: u64) -> Option<(Turn, Option<Handle>)> {
        let mut table = self.table();
        let session = table.sessions.get_mut(&(kind, id))?;
        if let Some(creating) = session.creating.take() {
            creating.trigger();
        }
        let turn = session.take_turn(self, (kind, id));
        let topic = session.topic.take();
        if topic.is_some() {
            if table.closed.len() == CLOSED_MAX {
                table.closed.pop_front();
            }
            table.closed.push_back((kind, id));
        }
        Some((turn, topic))
    }

    /// Takes a turn for any other request. Returns `None` unless the id is attached to a topic.
    pub(crate) fn begin_request(self: &Arc<Self>, kind: Kind, id: u64) -> Option<(Turn, Handle)> {
        let mut table = self.table();
        let session = table.sessions.get_mut(&(kind, id))?;
        let topic = session.topic.clone()?;
        Some((session.take_turn(self, (kind, id)), topic))
    }

    pub(crate) fn find(&self, kind: Kind, id: u64) -> SessionState {
        let table = self.table();
        match table.sessions.get(&(kind, id)) {
            Some(Session { creating: Some(_), .. }) => SessionState::Creating,
            Some(Session { topic: Some(topic), .. }) => SessionState::Ready(topic.clone()),
            _ if table.closed.contains(&(kind, id)) => SessionState::Closed,
            _ => SessionState::Unknown,
        }
    }

    pub(crate) fn permit(&self, kind: Kind, id: u64) -> Permit {
        self.table().sessions.get(&(kind, id)).map(|session| session.permit.clone()).unwrap_or_default()
    }

    /// Detaches a consumer from its topic after its subscription was deleted.
    pub(crate) fn forget(&self, kind: Kind, id: u64) {
        if let Some(session) = self.table().sessions.get_mut(&(kind, id)) {
            session.topic = None;
        }
    }

    /// Returns the distinct topics that this connection's consumers consume from.
    pub(crate) fn consumed_topics(&self) -> Vec<Handle> {
        self.table().topics(|kind| kind == Kind::Consumer)
    }

    /// Ends all sessions because the connection has closed. Cancels pending creations, and returns the
    /// distinct topics that must be notified.
    pub(crate) fn end(&self) -> Vec<Handle> {
        let mut table = self.table();
        table.ended = true;
        for session in table.sessions.values_mut() {
            if let Some(creating) = session.creating.take() {
                creating.trigger();
            }
        }
        let topics = table.topics(|_| true);
        table.sessions.retain(|_, session| {
            session.topic = None;
            session.turns > 0
        });
        topics
    }

    fn end_turn(&self, key: Key) {
        let mut table = self.table();
        if let Some(session) = table.sessions.get_mut(&key) {
            session.turns -= 1;
            if session.turns == 0 && session.topic.is_none() && session.creating.is_none() {
                table.sessions.remove(&key);
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Table {
    fn topics(&self, is_selected: impl Fn(Kind) -> bool) -> Vec<Handle> {
        let of_kind = self.sessions.iter().filter(|((kind, _), _)| is_selected(*kind));
        let mut topics: Vec<Handle> = of_kind.filter_map(|(_, session)| session.topic.clone()).collect();
        topics.sort_by(|a, b| a.name().cmp(b.name()));
        topics.dedup_by(|a, b| a.same_topic(b));
        topics
    }
}

impl Session {
    fn take_turn(&mut self, sessions: &Arc<Sessions>, key: Key) -> Turn {
        let (done, ended) = oneshot::channel();
        self.turns += 1;
        let previous = self.last_turn.replace(ended);
        Turn { sessions: Arc::clone(sessions), key, previous, _done: done }
    }
}

impl Turn {
    /// Waits until all earlier turns have ended.
    pub(crate) async fn wait(&mut self) {
        if let Some(previous) = &mut self.previous {
            // The previous turn ends by dropping its sender, so the error is expected.
            let _ = previous.await;
        }
        self.previous = None;
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.sessions.end_turn(self.key);
    }
}

impl Creation {
    /// Returns the signal that fires if the client closes the id or disconnects before the id is
    /// [`created`](Sessions::created). It never fires later.
    pub(crate) fn cancelled(&self) -> Signal {
        self.id.cancelled.clone()
    }

    pub(crate) fn id(&self) -> PendingId {
        self.id.clone()
    }

    /// Returns the topics from which the id must be removed: its previous topic if that is a different one,
    /// and the new topic if the creation failed.
    pub(crate) fn topics_to_leave(&self, entered: Option<&Handle>, succeeded: bool) -> Vec<Handle> {
        let left = self
            .previous
            .as_ref()
            .filter(|previous| !entered.is_some_and(|topic| topic.same_topic(previous)));
        let failed = entered.filter(|_| !succeeded);
        left.into_iter().chain(failed).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions() -> Arc<Sessions> {
        Arc::default()
    }

    async fn is_ready(turn: &mut Turn) -> bool {
        tokio::select! {
            biased;
            () = turn.wait() => true,
            () = std::future::ready(()) => false,
        }
    }

    #[tokio::test]
    async fn requests_for_one_id_take_turns() {
        let sessions = sessions();
        let mut creation = sessions.begin_creation(Kind::Producer, 0).expect("a new id");
        assert!(is_ready(&mut creation.turn).await);
        let (mut close, topic) = sessions.begin_close(Kind::Producer, 0).expect("pending");
        assert!(topic.is_none() && creation.cancelled().is_triggered());
        assert!(!is_ready(&mut close).await);
        drop(creation);
        assert!(is_ready(&mut close).await);
        drop(close);
        assert!(sessions.table().sessions.is_empty());
    }

    #[test]
    fn an_id_that_is_being_created_cannot_be_created_again() {
        let sessions = sessions();
        let creation = sessions.begin_creation(Kind::Consumer, 7).expect("a new id");
        assert_eq!(sessions.begin_creation(Kind::Consumer, 7).err(), Some(CreateError::Pending));
        assert!(sessions.begin_creation(Kind::Producer, 7).is_ok(), "producers have ids of their own");
        sessions.not_created(&creation);
        assert!(matches!(sessions.find(Kind::Consumer, 7), SessionState::Unknown));
    }

    #[test]
    fn only_the_latest_closed_ids_are_remembered() {
        let sessions = sessions();
        for id in 0..=CLOSED_MAX as u64 {
            let creation = sessions.begin_creation(Kind::Producer, id).expect("a new id");
            let (topic, _) = Handle::without_task("persistent://public/default/t");
            assert!(sessions.created(&creation.id(), topic, Permit::default()));
            drop(sessions.begin_close(Kind::Producer, id));
        }
        assert!(matches!(sessions.find(Kind::Producer, 0), SessionState::Unknown));
        assert!(matches!(sessions.find(Kind::Producer, 1), SessionState::Closed));
    }

    #[test]
    fn after_the_end_a_creation_is_cancelled_from_its_start() {
        let sessions = sessions();
        assert!(sessions.end().is_empty());
        let creation = sessions.begin_creation(Kind::Producer, 0).expect("a new id");
        assert!(creation.cancelled().is_triggered());
    }
}
