//! Closes, hands over or deletes a topic when its task ends.

use std::fmt::Display;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{OptionFuture, join, join4};
use futures::{StreamExt, stream};
use magnetar_broker_log::cursor::StoredCursor;
use magnetar_broker_log::cursor::{CursorError, CursorStore};
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_log::managed_ledger::{Conditions, LastLedgerUse, ManagedLedger};
use magnetar_common::clock::SharedClock;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::TopicName;

use super::actor::Topic;
use super::compaction;
use super::compaction::Compaction;
use super::departed::Departed;
use super::error::TopicError;
use super::event::Event;
use super::log::Log;
use super::mailbox::Reply;
use super::opening::TopicEnv;
use super::operation::{OPERATION_TIMEOUT, Operations};
use super::request::CloseReason;

/// Timeout for in-flight appends to become durable before the producers are disconnected. A healthy ledger
/// needs milliseconds. After the timeout, clients resend to the next owner. The limit is short because
/// shutdown must finish within seconds.
pub(crate) const APPEND_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for the queued operations to end before the topic closes. Their requesters then retry at the next owner.
const OPERATIONS_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for closing the cursors and the ledger. The next load recovers anything that was not written by
/// then.
pub(crate) const STORAGE_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of cursors that are closed concurrently. Each writes its final state, a few KiB or less.
const CURSOR_CLOSE_CONCURRENCY: usize = 16;

/// A granted request to close the topic, with the channel on which its completion is reported.
pub(crate) enum CloseRequest {
    /// The topic closes and then disconnects its clients itself.
    Closed(LastLedgerUse, Reply<()>),
    /// The topic is deleted, after its deletion mark is written if one is given.
    Deleted(Option<Box<Op>>, Reply<()>),
    /// The topic closes, and the caller redirects its clients to the next owner.
    HandedOver(Reply<Departed>),
}

/// Rate-limited log of topics that did not close cleanly. The next load recovers the missing state.
static CLOSE_FAILURES: FailureLog = FailureLog::new("close topics cleanly");

fn log_close_result(clock: &SharedClock, topic: &str, what: &str, closed: Result<(), impl Display>) {
    match closed {
        Ok(()) => CLOSE_FAILURES.succeeded(),
        Err(error) => CLOSE_FAILURES.failed(clock.now(), topic, &format_args!("{what}: {error}")),
    }
}

impl Topic {
    /// Returns the close request if the topic may close. Otherwise replies with the reason and returns
    /// `None`.
    pub(super) fn may_close(
        &mut self,
        reason: CloseReason,
        mark: Option<Box<Op>>,
        reply: Reply<()>,
    ) -> Option<CloseRequest> {
        let (upkeep, parts) = self.upkeep_parts();
        let is_used = parts.is_used() || parts.state.operations.have_clients();
        let allowed = match reason {
            CloseReason::Unused | CloseReason::Delete { force: false } if is_used => Err(TopicError::InUse(
                "topic has producers or consumers connected (`stats` lists them); close them, or use --force"
                    .into(),
            )),
            // Unloading would restart the compaction at the next load, so a long compaction would never
            // finish.
            CloseReason::Unused if parts.compaction.is_some_and(Compaction::is_running) => {
                Err(TopicError::InUse("the topic is being compacted".into()))
            }
            CloseReason::Unused if parts.state.log.stored().is_ok_and(|ml| ml.is_copying()) => {
                Err(TopicError::InUse("the topic is being copied to an object store".into()))
            }
            CloseReason::Inactive { .. } if parts.state.operations.have_requests() => Err(TopicError::InUse(
                "the topic cannot be deleted as inactive: a request is changing it".into(),
            )),
            CloseReason::Inactive { before } => upkeep.check_deletable(before, &parts, Vec::new()),
            _ => Ok(()),
        };
        match allowed {
            Ok(()) => Some(match reason {
                CloseReason::Delete { .. } | CloseReason::Inactive { .. } => {
                    CloseRequest::Deleted(mark, reply)
                }
                // Operators unload a topic in order to finish its ledger, for example before they offload it.
                CloseReason::Unload => CloseRequest::Closed(LastLedgerUse::Finished, reply),
                CloseReason::Unused | CloseReason::Shutdown => {
                    CloseRequest::Closed(LastLedgerUse::Resumable, reply)
                }
            }),
            Err(refused) => {
                // The send fails if the caller has stopped waiting, which is harmless.
                let _ = reply.send(Err(refused));
                None
            }
        }
    }

    /// Closes the topic. `ending` is `None` if the topic failed or its last handle was dropped.
    pub(super) async fn close(
        mut self: Box<Self>,
        ending: Option<CloseRequest>,
        reported: &mut mpsc::UnboundedReceiver<Event>,
    ) {
        let closing_since = self.state.env.managed_ledgers.clock.now();
        let is_deleted = matches!(ending, Some(CloseRequest::Deleted(..)));
        let timeout = if is_deleted { OPERATION_TIMEOUT } else { OPERATIONS_DRAIN_TIMEOUT };
        let have_operations_ended = self.finish_operations(reported, timeout).await;
        self.state.operations = Operations::default();
        self.publishing.drop_paused();
        if self.state.failed.is_none() {
            self.finish_appends().await;
        }
        let (upkeep, parts) = self.upkeep_parts();
        if let (Some(unused), Ok(ml)) =
            (upkeep.unused_note(&parts).filter(|_| !is_deleted), self.state.log.stored_mut())
        {
            ml.set_unused(unused);
        }
        let departed = self.take_clients();
        // If the caller has stopped waiting for the reply, the clients are disconnected and look up the topic
        // again.
        match ending {
            Some(CloseRequest::HandedOver(reply)) => {
                self.close_storage(closing_since, LastLedgerUse::Resumable).await;
                let _ = reply.send(Ok(departed));
            }
            Some(CloseRequest::Deleted(mark, reply)) => {
                drop(departed);
                let marked = match mark {
                    // An unfinished operation could still add a cursor, which a new topic of this name would inherit.
                    _ if !have_operations_ended => Err(TopicError::NotReady(
                        "an earlier change of the topic has not finished; retry".into(),
                    )),
                    Some(mark) => self.write_mark(*mark).await,
                    None => Ok(()),
                };
                if let Err(error) = marked {
                    self.close_storage(closing_since, LastLedgerUse::Finished).await;
                    let _ = reply.send(Err(error));
                    return;
                }
                let storage = self.state.storage.take();
                let deleted = Box::pin(self.delete_all()).await;
                if let (Ok(()), Some(storage)) = (&deleted, storage) {
                    storage.set(0);
                }
                let _ = reply.send(deleted);
            }
            // Clients are disconnected only after the storage is closed, because a client that reconnected
            // earlier would have to wait anyway. Some clients also miss a command that immediately follows
            // the response to SUBSCRIBE.
            Some(CloseRequest::Closed(later, reply)) => {
                self.close_storage(closing_since, later).await;
                drop(departed);
                let _ = reply.send(Ok(()));
            }
            None => {
                self.close_storage(closing_since, LastLedgerUse::Finished).await;
                drop(departed);
            }
        }
    }

    /// Removes all producers and consumers from the topic and returns them, without notifying them yet.
    fn take_clients(&mut self) -> Departed {
        let mut clients = self.publishing.take_clients(&TopicError::closed());
        let (subscriptions, cx) = self.parts();
        clients.extend(subscriptions.take_clients(&cx));
        Departed::new(clients)
    }

    /// Waits up to [`APPEND_DRAIN_TIMEOUT`] for the accepted messages to become durable and get their receipts.
    async fn finish_appends(&mut self) {
        let limit = self.state.env.environment.clock.sleep(APPEND_DRAIN_TIMEOUT);
        // Lift the publish rate limit, so that throttled messages are stored now.
        self.publishing.set_rate(Default::default(), Vec::new());
        self.publishing.retry_deferred(&mut self.state);
        let is_done = tokio::select! {
            biased;
            () = self.store_all() => true,
            () = limit => false,
        };
        if !is_done {
            let error =
                "in-flight messages did not become durable before the timeout; producers will resend them";
            CLOSE_FAILURES.failed(self.state.now(), &self.state.name, &error);
        }
    }

    /// Closes the cursors and the ledger. Failures are only logged: the next load recovers the ledger, and
    /// clients repeat unconfirmed acknowledgements.
    async fn close_storage(mut self: Box<Self>, closing_since: Duration, later: LastLedgerUse) {
        let (upkeep, mut parts) = self.upkeep_parts();
        let read_by_all = parts
            .apply_decision()
            .needed_after()
            .filter(|_| upkeep.is_read_by_all(&parts) && parts.state.may_trim());
        // Closing deletes the current ledger only if it is the topic's only ledger.
        let read_by_all = read_by_all.filter(|slowest| {
            let ml = self.state.log.stored().ok().filter(|ml| ml.ledgers().len() == 1);
            let last =
                ml.and_then(|ml| ml.last_confirmed().filter(|_| ml.retention().time == Some(Duration::ZERO)));
            last.filter(|last| slowest.covers(*last))
                .is_none_or(|last| self.state.save_known_producers(last.ledger_id).is_ok())
        });
        self.state.snapshot_transactions();
        let Topic { state, publishing, subscriptions, compaction, .. } = *self;
        let Log::Stored(ml) = state.log else { return };
        let clock = state.env.environment.clock;
        let name = state.name;
        let has_failed = state.failed.is_some();
        let cursors =
            stream::iter(subscriptions.close(closing_since)).buffer_unordered(CURSOR_CLOSE_CONCURRENCY);
        let cursors = cursors.for_each(|(subscription, closed)| {
            log_close_result(&clock, &name, &subscription, closed);
            std::future::ready(())
        });
        let deduplication = publishing.close_deduplication(ml.ledgers(), closing_since);
        let compaction = async {
            match compaction {
                Some(compaction) => compaction.close(closing_since).await,
                None => Ok(()),
            }
        };
        let transactions =
            OptionFuture::from(state.transactions.map(|transactions| transactions.close(closing_since)));
        let ledgers = async { if has_failed { Ok(()) } else { ml.close_read(read_by_all, later).await } };
        let rest = async {
            let (deduplication, compaction, transactions, ledgers) =
                join4(deduplication, compaction, transactions, ledgers).await;
            log_close_result(&clock, &name, "transactions", transactions.unwrap_or(Ok(())));
            log_close_result(&clock, &name, "deduplication", deduplication);
            log_close_result(&clock, &name, "compaction", compaction);
            log_close_result(&clock, &name, "the ledgers", ledgers);
        };
        // The cursors and the ledger are closed concurrently. Their writes are independent, and a crash
        // between them is safe.
        tokio::select! {
            biased;
            _ = join(cursors, rest) => {}
            () = clock.sleep(STORAGE_CLOSE_TIMEOUT) => {
                let reason = "the cursors and ledgers did not close in time; the next load recovers them";
                CLOSE_FAILURES.failed(clock.now(), &name, &reason);
            }
        }
    }

    async fn write_mark(&mut self, mark: Op) -> Result<(), TopicError> {
        let written = match &mut self.state.log {
            Log::Stored(ml) => ml.write_as_owner(mark).await,
            _ => self
                .state
                .env
                .managed_ledgers
                .metadata
                .transact(vec![mark])
                .await
                .map(drop)
                .map_err(Into::into),
        };
        written.map_err(|error| TopicError::NotReady(format!("could not mark the topic as deleted: {error}")))
    }

    async fn delete_all(mut self) -> Result<(), TopicError> {
        let failed = |error: CursorError| TopicError::Persistence(error.to_string());
        let Ok(ml) = self.state.log.stored() else { return Ok(()) };
        // List the cursors before the ownership check. A broker that takes over after the check creates its
        // own cursors or changes the listed ones, so its cursors are not deleted here.
        let cursors = CursorStore::list(&self.state.env.managed_ledgers, ml.name()).await.map_err(failed)?;
        let checked = self.state.log.stored_mut()?.check_owner().await;
        checked.map_err(|error| self.state.on_owner_error(&error))?;
        let of = self.compacted_options();
        if let Some(deduplication) = self.publishing.deduplication_mut() {
            deduplication.durability_mut().delete().await?;
        }
        if let Some(durability) =
            self.state.transactions.as_mut().and_then(|transactions| transactions.durability_mut())
        {
            durability.delete().await?;
        }
        let Topic { state, subscriptions, compaction, .. } = self;
        if let Some(mut compaction) = compaction {
            compaction.delete(&state.env.managed_ledgers.ledgers, &of).await?;
        }
        subscriptions.delete_all().await?;
        let Log::Stored(ml) = state.log else { return Ok(()) };
        // The list also has the cursors whose creation got no response and that this topic therefore does not track. A
        // new topic with the same name would otherwise inherit them.
        delete_log(&state.env, *ml, cursors).await
    }
}

/// Deletes a stored topic without loading it, and writes `mark` first. No bookie is needed, so this works for a topic
/// that has lost its ledgers. Fails with [`TopicError::NotFound`] if a condition does not hold.
#[magnetar_common::boxed]
pub async fn delete_unloaded(
    env: TopicEnv,
    name: TopicName,
    conditions: Conditions,
    mark: Option<Op>,
) -> Result<(), TopicError> {
    let failed = |error: &dyn Display| TopicError::NotReady(format!("could not delete the topic: {error}"));
    let ml_name = name.managed_ledger_name();
    let taken = ManagedLedger::open_for_deletion(
        env.managed_ledgers.clone(),
        &ml_name,
        env.config.clone(),
        &conditions,
    );
    let mut ml = taken.await.map_err(|error| failed(&error))?.ok_or(TopicError::NotFound)?;
    if let Some(mark) = mark {
        ml.write_as_owner(mark).await.map_err(|error| failed(&error))?;
    }
    let mut cursors =
        CursorStore::list(&env.managed_ledgers, &ml_name).await.map_err(|error| failed(&error))?;
    ml.check_owner().await.map_err(|error| failed(&error))?;
    if let Some(at) = cursors.iter().position(|cursor| cursor.name == compaction::CURSOR) {
        compaction::delete_unloaded(&env, &name, ml.ledgers(), cursors.remove(at), &conditions).await?;
    }
    delete_log(&env, ml, cursors).await?;
    env.storage_quotas.note_deleted(&name);
    Ok(())
}

/// Deletes the listed cursors, and then the managed ledger.
async fn delete_log(env: &TopicEnv, ml: ManagedLedger, cursors: Vec<StoredCursor>) -> Result<(), TopicError> {
    for cursor in cursors {
        let removed = CursorStore::remove(&env.managed_ledgers, &env.config, ml.name(), cursor).await;
        removed.map_err(|error| TopicError::Persistence(error.to_string()))?;
    }
    crash_points::reached(CrashPoint::CursorsDeleted).await;
    ml.delete().await.map_err(|error| TopicError::Persistence(error.to_string()))
}
