//! Lets the operations of a topic take turns, and answers their requesters in time.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;

use super::Operation;
use crate::actor::Topic;
use crate::client::ConnectionId;
use crate::error::TopicError;
use crate::request::{ConsumerKey, Name, ProducerKey};
use crate::state::TopicState;

/// Time after which the requester of an operation gets an error. It is below the clients' request timeout of 30 s.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of requested operations that wait in one topic.
const QUEUED_MAX: usize = 10_000;

type Work = Box<dyn FnOnce(Operation) -> BoxFuture<'static, Result<(), TopicError>> + Send>;
type Finish = Box<dyn FnOnce(&mut Topic, Result<(), TopicError>) + Send>;

/// The part of the topic that an operation changes, where other code must know of that.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Compaction,
    /// The recovery of the idempotent producers.
    Producers,
    Replicators,
    /// A move of this subscription's cursor.
    Reset(Name),
    SubscriptionExpiry,
    Termination,
    Transactions,
    Other,
}

/// The client that an operation adds to the topic, if there is one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    Producer(ProducerKey),
    Consumer(ConsumerKey),
    Other,
}

impl Requester {
    pub(crate) fn connection(self) -> Option<ConnectionId> {
        match self {
            Requester::Producer(key) => Some(key.connection),
            Requester::Consumer(key) => Some(key.connection),
            Requester::Other => None,
        }
    }
}

/// The operations of a topic. They take no memory while there are none.
#[derive(Default)]
pub(crate) struct Operations(Option<Box<Queue>>);

struct Queue {
    running: BoxFuture<'static, Result<(), TopicError>>,
    current: Turn,
    /// The operations that have not begun, in the order of their deadlines.
    waiting: VecDeque<(Turn, Work)>,
    /// The number of running and waiting operations for each subject.
    subjects: BTreeMap<Subject, usize>,
}

struct Turn {
    subject: Subject,
    requester: Requester,
    /// Maintenance has no deadline, and neither has an operation whose requester was answered.
    deadline: Option<Duration>,
    finish: Option<Finish>,
}

impl Turn {
    fn take_finish(&mut self) -> Option<Finish> {
        self.deadline = None;
        self.finish.take()
    }
}

impl Queue {
    fn turns(&self) -> impl Iterator<Item = &Turn> {
        std::iter::once(&self.current).chain(self.waiting.iter().map(|(turn, _)| turn))
    }

    fn forget(&mut self, subject: &Subject) {
        let count = self.subjects.get_mut(subject).expect("every operation is counted");
        *count -= 1;
        if *count == 0 {
            self.subjects.remove(subject);
        }
    }
}

impl Operations {
    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    /// Returns whether an operation on this subject is running or waits for its turn.
    pub(crate) fn has(&self, subject: &Subject) -> bool {
        self.0.as_ref().is_some_and(|queue| queue.subjects.contains_key(subject))
    }

    pub(crate) fn running(&self) -> Option<&Subject> {
        self.0.as_ref().map(|queue| &queue.current.subject)
    }

    /// Returns whether a producer or a consumer waits for an operation.
    pub(crate) fn have_clients(&self) -> bool {
        let is_client = |turn: &Turn| turn.requester != Requester::Other && turn.finish.is_some();
        self.0.as_ref().is_some_and(|queue| queue.turns().any(is_client))
    }

    pub(crate) fn have_requests(&self) -> bool {
        self.deadline().is_some()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.0.as_ref()?.turns().find_map(|turn| turn.deadline)
    }

    /// Drives the running operation, and returns its outcome for [`Topic::on_operation_ended`]. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<(), TopicError> {
        match &mut self.0 {
            Some(queue) => (&mut queue.running).await,
            None => pending().await,
        }
    }

    /// Returns the last steps of the matching operations, and removes those that have not begun.
    fn withdraw(&mut self, matches: impl Fn(&Turn) -> bool) -> Vec<Finish> {
        let Some(queue) = &mut self.0 else { return Vec::new() };
        if !queue.turns().any(&matches) {
            return Vec::new();
        }
        let mut withdrawn = Vec::new();
        if matches(&queue.current) {
            withdrawn.extend(queue.current.take_finish());
        }
        for (mut turn, work) in std::mem::take(&mut queue.waiting) {
            if matches(&turn) {
                queue.forget(&turn.subject);
                withdrawn.extend(turn.take_finish());
            } else {
                queue.waiting.push_back((turn, work));
            }
        }
        withdrawn
    }
}

impl TopicState {
    /// Queues maintenance. `finish` gets its outcome before the next operation begins.
    pub(crate) fn start_operation<F: Future<Output = Result<(), TopicError>> + Send + 'static>(
        &mut self,
        subject: Subject,
        work: impl FnOnce(Operation) -> F + Send + 'static,
        finish: impl FnOnce(&mut Topic, Result<(), TopicError>) + Send + 'static,
    ) {
        let turn =
            Turn { subject, requester: Requester::Other, deadline: None, finish: Some(Box::new(finish)) };
        self.enqueue(turn, Box::new(|operation| work(operation).boxed()));
    }

    fn enqueue(&mut self, turn: Turn, work: Work) {
        if let Some(queue) = &mut self.operations.0 {
            *queue.subjects.entry(turn.subject.clone()).or_default() += 1;
            return queue.waiting.push_back((turn, work));
        }
        let subjects = BTreeMap::from([(turn.subject.clone(), 1)]);
        let running = work(self.new_operation());
        self.operations.0 =
            Some(Box::new(Queue { running, current: turn, waiting: VecDeque::new(), subjects }));
    }

    fn new_operation(&self) -> Operation {
        Operation { events: self.events.clone(), clock: self.env.environment.clock.clone() }
    }
}

impl Topic {
    /// Queues an operation for which somebody waits. `finish` is called once, unless the topic closes: with the outcome
    /// before the next operation begins, or with an error at the deadline or when the requester leaves.
    pub(crate) fn request_operation<F: Future<Output = Result<(), TopicError>> + Send + 'static>(
        &mut self,
        subject: Subject,
        requester: Requester,
        work: impl FnOnce(Operation) -> F + Send + 'static,
        finish: impl FnOnce(&mut Topic, Result<(), TopicError>) + Send + 'static,
    ) {
        if self.state.operations.0.as_ref().is_some_and(|queue| queue.waiting.len() >= QUEUED_MAX) {
            let reason = format!("{QUEUED_MAX} requests are waiting to change the topic; retry later");
            return finish(self, Err(TopicError::NotReady(reason)));
        }
        let deadline = Some(self.state.now() + OPERATION_TIMEOUT);
        let turn = Turn { subject, requester, deadline, finish: Some(Box::new(finish)) };
        self.state.enqueue(turn, Box::new(|operation| work(operation).boxed()));
    }

    pub(crate) fn on_operation_ended(&mut self, outcome: Result<(), TopicError>) {
        let mut queue = self.state.operations.0.take().expect("only a running operation ends");
        let finish = queue.current.take_finish();
        let subject = queue.current.subject.clone();
        queue.forget(&subject);
        if subject == Subject::Compaction {
            self.on_compaction_operation();
        }
        // The next operation does nothing before it is polled.
        if let Some((turn, work)) = queue.waiting.pop_front() {
            queue.current = turn;
            queue.running = work(self.state.new_operation());
            self.state.operations.0 = Some(queue);
        }
        self.publishing.resume(&mut self.state);
        if let Some(finish) = finish {
            finish(self, outcome);
        }
    }

    pub(crate) fn refuse_overdue_operations(&mut self) {
        let now = self.state.now();
        if self.state.operations.deadline().is_none_or(|at| at > now) {
            return;
        }
        for finish in self.state.operations.withdraw(|turn| turn.deadline.is_some_and(|at| at <= now)) {
            let reason = format!(
                "the request did not finish within {OPERATION_TIMEOUT:?}, and may still take effect; check \
                 the metadata store and the bookies, and retry"
            );
            finish(self, Err(TopicError::NotReady(reason)));
        }
    }

    /// Makes sure that a client which has left is not added to the topic afterwards.
    pub(crate) fn withdraw_requests(&mut self, has_left: impl Fn(Requester) -> bool) {
        for finish in self.state.operations.withdraw(|turn| has_left(turn.requester)) {
            finish(self, Err(TopicError::NotReady("the client has left before it was added".into())));
        }
    }
}
