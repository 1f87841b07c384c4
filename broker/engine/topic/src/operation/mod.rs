//! Runs the requests and the maintenance that need IO, so that the topic's handlers never wait.
//!
//! An operation is an async function that has no reference to the topic. It does its IO on snapshots, and reads or changes
//! the topic only in synchronous [steps](Operation::step). Messages and acknowledgements are handled between any two
//! steps, so each step checks again what it relies on. The operations of a topic take turns, and never overlap.

mod queue;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use magnetar_broker_log::managed_ledger::{LogChanges, MlError, Owner};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{MetadataError, SilenceWatch};
use tokio::sync::oneshot;

pub(crate) use self::queue::{OPERATION_TIMEOUT, Operations, Requester, Subject};
use crate::actor::Topic;
use crate::closing::APPEND_DRAIN_TIMEOUT;
use crate::error::TopicError;
use crate::event::{Event, Events};
use crate::handle::Handle;
use crate::mailbox::Message;
use crate::state::TopicState;

/// Timeout of a check of the owner while the metadata store is silent. The operations that need no metadata wait behind these checks.
const SILENT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);

/// The access to its topic that a running operation has.
pub(crate) struct Operation {
    events: Events,
    pub(crate) clock: SharedClock,
}

impl Operation {
    /// Runs a closure in the topic's task, and returns its result.
    pub(crate) fn step<T: Send + 'static>(
        &self,
        step: impl FnOnce(&mut Topic) -> Result<T, TopicError> + Send + 'static,
    ) -> impl Future<Output = Result<T, TopicError>> {
        let (reply, outcome) = oneshot::channel();
        self.events.send(Event::Step(Box::new(move |topic| drop(reply.send(step(topic))))));
        outcome.map(|outcome| outcome.unwrap_or_else(|_| Err(TopicError::closed())))
    }

    /// Runs a step that changes the topic's record in the metadata store, and returns when that change is durable.
    pub(crate) async fn record<T: Send + 'static>(
        &self,
        change: impl FnOnce(&mut Topic) -> Result<T, TopicError> + Send + 'static,
    ) -> Result<T, TopicError> {
        let (value, mut owner) = self.step(move |topic| Ok((change(topic)?, topic.state.owner()?))).await?;
        owner.recorded().await.map_err(|error| TopicError::Metadata(error.to_string()))?;
        Ok(value)
    }

    /// Repeats a step after each event of the log, until it returns a value. `failure` is the error after the timeout.
    pub(crate) async fn until<T: Send + 'static>(
        &self,
        timeout: Duration,
        failure: &str,
        step: fn(&mut Topic) -> Result<Option<T>, TopicError>,
    ) -> Result<T, TopicError> {
        let mut timeout = self.clock.sleep(timeout);
        loop {
            let attempt = self.step(move |topic| {
                topic.handle_pending_log_events();
                Ok((step(topic)?, topic.state.owner()?))
            });
            let (found, mut owner) = attempt.await?;
            if let Some(found) = found {
                return Ok(found);
            }
            tokio::select! {
                biased;
                changed = owner.changed() => changed.map_err(|_| TopicError::closed())?,
                () = &mut timeout => return Err(TopicError::NotReady(format!("{failure}; retry later"))),
            }
        }
    }

    /// Checks that no other broker has taken the topic over. An operation does this before a change that it cannot undo,
    /// so that it fails without effect during an outage of the metadata store.
    #[magnetar_common::boxed]
    pub(crate) async fn check_owner(&self) -> Result<(), TopicError> {
        let begin = self.step(|topic| {
            let owner = topic.state.owner()?;
            let env = &topic.state.env;
            Ok((owner, env.metadata_silence.clone(), Arc::clone(&env.managed_ledgers.metadata)))
        });
        let (mut owner, silence, metadata) = begin.await?;
        let began_at = self.clock.now();
        let outcome = if silence.is_silent() {
            tokio::select! {
                biased;
                outcome = owner.check() => outcome,
                () = self.clock.sleep(SILENT_CHECK_TIMEOUT) => {
                    Err(MetadataError::Unavailable("it has stopped responding".into()).into())
                }
            }
        } else {
            owner.check().await
        };
        if outcome.is_err() && self.clock.now() >= began_at + SilenceWatch::TIMEOUT {
            silence.note_timeout(&metadata, &self.clock);
        }
        let Err(error) = outcome else { return Ok(()) };
        self.step(move |topic| Err(topic.state.on_owner_error(&error))).await
    }

    /// Waits until the log has a ledger that accepts entries.
    #[magnetar_common::boxed]
    pub(crate) async fn open_ledger(&self) -> Result<(), TopicError> {
        const FAILURE: &str = "could not open a ledger for writing";
        let start = self.step(|topic| {
            if let Ok(ml) = topic.state.log.stored_mut() {
                ml.start_writing();
            }
            Ok(topic.state.log.is_writable())
        });
        if start.await? {
            return Ok(());
        }
        self.until(OPERATION_TIMEOUT, FAILURE, |topic| {
            match topic.state.log.stored_mut()?.try_open_ledger() {
                Ok(is_open) => Ok(is_open.then_some(())),
                Err(error) => Err(TopicError::NotReady(format!("{FAILURE}: {error}"))),
            }
        })
        .await
    }

    /// Defers new messages, and waits until those in flight are durable. The pause ends with the operation at the latest.
    #[magnetar_common::boxed]
    pub(crate) async fn pause_publishing(&self) -> Result<(), TopicError> {
        let failure = "published messages are still being stored";
        self.until(APPEND_DRAIN_TIMEOUT, failure, |topic| {
            topic.publishing.pause();
            Ok((!topic.publishing.has_in_flight()).then_some(()))
        })
        .await
    }

    /// Pauses publishing for a write to the metadata store. No producer is held up if that store is unavailable already.
    #[magnetar_common::boxed]
    pub(crate) async fn pause_for_metadata_write(&self) -> Result<(), TopicError> {
        if self.step(|topic| Ok(topic.publishing.is_used())).await? {
            self.check_owner().await?;
        }
        self.pause_publishing().await
    }

    pub(crate) async fn resume_publishing(&self) -> Result<(), TopicError> {
        self.step(|topic| {
            topic.publishing.resume(&mut topic.state);
            Ok(())
        })
        .await
    }
}

impl TopicState {
    pub(crate) fn owner(&mut self) -> Result<Owner, TopicError> {
        self.log.stored_mut().map(Owner::of)
    }

    /// Converts the error of an [`Owner`]. Marks the topic as failed unless only the metadata store has failed.
    pub(crate) fn on_owner_error(&mut self, error: &MlError) -> TopicError {
        if matches!(error, MlError::Metadata(_)) {
            return TopicError::Metadata(error.to_string());
        }
        self.fail(&error.to_string());
        TopicError::NotReady(error.to_string())
    }
}

impl Handle {
    /// Runs an operation in its turn. After [`OPERATION_TIMEOUT`] this fails, and an operation that has begun goes on.
    pub(crate) async fn operate<T, F>(
        &self,
        subject: Subject,
        work: impl FnOnce(Operation) -> F + Send + 'static,
    ) -> Result<T, TopicError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, TopicError>> + Send + 'static,
    {
        let (sender, value) = oneshot::channel();
        let work =
            move |operation| work(operation).map(|outcome| outcome.map(|value| drop(sender.send(value))));
        self.ask(|reply| {
            Message::Request(Box::new(move |topic| {
                topic.request_operation(subject, Requester::Other, work, |_, outcome| {
                    drop(reply.send(outcome))
                });
            }))
        })
        .await?;
        value.await.map_err(|_| TopicError::closed())
    }

    /// Checks that no other broker has taken the topic over, without waiting for the turn of an operation. If one has,
    /// the topic closes. The earlier changes of the topic's record are durable on success.
    #[magnetar_common::boxed]
    pub(crate) async fn check_owner(&self) -> Result<(), TopicError> {
        let mut owner = self.run_sync(|topic| topic.state.owner()).await?;
        let Err(error) = owner.check().await else { return Ok(()) };
        self.run_sync(move |topic| Err(topic.state.on_owner_error(&error))).await
    }
}
