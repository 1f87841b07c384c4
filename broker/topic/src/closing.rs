//! The end of a topic's task.

use std::fmt::Display;
use std::time::Duration;

use futures::future::{join, join3};
use futures::{StreamExt, stream};
use magnetar_broker_log::cursor::{CursorError, CursorStore};
use magnetar_broker_log::trouble::Trouble;
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::Op;

use super::actor::Topic;
use super::compaction::Compaction;
use super::departed::Departed;
use super::error::TopicError;
use super::log::Log;
use super::mailbox::Reply;
use super::request::CloseReason;

/// How long appends under way may take to become durable before producers are sent away. A healthy ledger needs
/// milliseconds; with a sick one clients send again elsewhere. Shutdown must end in seconds.
const FINISH: Duration = Duration::from_secs(2);

/// How long cursors and the ledger may take to close. What is not written by then is recovered at the next load.
const CLOSE: Duration = Duration::from_secs(2);

/// Each writes its last state, a few KiB or less.
const CURSORS_AT_A_TIME: usize = 16;

/// Who asked for the end, and hears when it has come.
pub(crate) enum Ending {
    /// Clients are told at once.
    Closed(Reply<()>),
    /// The topic is deleted, after its deletion mark is written if one is given.
    Deleted(Option<Box<Op>>, Reply<()>),
    /// The caller tells the clients where to go.
    HandedOver(Reply<Departed>),
}

/// The next load recovers what is missing.
static UNCLOSED: Trouble = Trouble::new("close topics as they should be");

fn tell(clock: &SharedClock, topic: &str, what: &str, closed: Result<(), impl Display>) {
    match closed {
        Ok(()) => UNCLOSED.worked(),
        Err(error) => UNCLOSED.failed(clock.now(), topic, &format_args!("{what}: {error}")),
    }
}

impl Topic {
    /// Gives the request back if it can be granted; answers it otherwise.
    pub(super) fn may_close(
        &mut self,
        reason: CloseReason,
        mark: Option<Box<Op>>,
        reply: Reply<()>,
    ) -> Option<Ending> {
        let (upkeep, rooms) = self.rooms();
        let is_used = rooms.is_used();
        let refusal = match reason {
            CloseReason::Unused | CloseReason::Delete { force: false } if is_used => Err(TopicError::InUse(
                "topic has producers or consumers connected; `stats` shows them: close them, or use --force"
                    .into(),
            )),
            // The compaction would start again at the next load, and a long one would never end.
            CloseReason::Unused if rooms.compaction.is_some_and(Compaction::is_running) => {
                Err(TopicError::InUse("the topic is being compacted".into()))
            }
            CloseReason::Inactive { before } => upkeep.may_go(before, &rooms),
            _ => Ok(()),
        };
        match refusal {
            Ok(()) => Some(match reason {
                CloseReason::Delete { .. } | CloseReason::Inactive { .. } => Ending::Deleted(mark, reply),
                CloseReason::Unload | CloseReason::Unused | CloseReason::Shutdown => Ending::Closed(reply),
            }),
            Err(refused) => {
                // The caller may be gone.
                let _ = reply.send(Err(refused));
                None
            }
        }
    }

    /// `None`: the topic failed, or no handle is left.
    pub(super) async fn close(mut self, ending: Option<Ending>) {
        if self.base.failed.is_none() {
            self.finish_appends().await;
        }
        let (upkeep, rooms) = self.rooms();
        let is_deleted = matches!(ending, Some(Ending::Deleted(..)));
        if let (Some(unused), Ok(ml)) =
            (upkeep.unused_note(&rooms).filter(|_| !is_deleted), self.base.log.stored_mut())
        {
            ml.note_unused(unused);
        }
        let departed = self.take_clients();
        // The caller may be gone by now: then clients look the topic up.
        match ending {
            Some(Ending::HandedOver(reply)) => {
                self.close_storage().await;
                let _ = reply.send(Ok(departed));
            }
            Some(Ending::Deleted(mark, reply)) => {
                drop(departed);
                if let Some(mark) = mark
                    && let Err(error) = self.write_mark(*mark).await
                {
                    self.close_storage().await;
                    let _ = reply.send(Err(error));
                    return;
                }
                let _ = reply.send(self.delete_all().await);
            }
            // Who comes back earlier would only wait for the end. And some clients do not listen yet to what follows a
            // SUBSCRIBE's answer within the same moment.
            Some(Ending::Closed(reply)) => {
                self.close_storage().await;
                drop(departed);
                let _ = reply.send(Ok(()));
            }
            None => {
                self.close_storage().await;
                drop(departed);
            }
        }
    }

    /// Lets go of all clients; they are yet to be told.
    fn take_clients(&mut self) -> Departed {
        let mut clients = self.publishing.take_clients(&TopicError::closed());
        let (subscriptions, cx) = self.parts();
        clients.extend(subscriptions.take_clients(&cx));
        Departed::new(clients)
    }

    /// Lets what was appended become durable and receipted, within reason.
    pub(super) async fn finish_appends(&mut self) {
        let limit = self.base.env.environment.clock.sleep(FINISH);
        // What was taken is stored now, whatever its rate.
        self.publishing.set_rate(Default::default(), Vec::new());
        self.publishing.retry_deferred(&mut self.base);
        let is_done = tokio::select! {
            biased;
            () = self.store_all() => true,
            () = limit => false,
        };
        if !is_done {
            let error = "appends did not become durable in time; producers send them again";
            UNCLOSED.failed(self.base.now(), &self.base.name, &error);
        }
        self.set_rates();
    }

    /// What cannot be written is logged only: the next load recovers the ledger, and acknowledgements that were not
    /// confirmed are made again.
    async fn close_storage(mut self) {
        let (upkeep, rooms) = self.rooms();
        let read_by_all = rooms.slowest_durable().filter(|_| upkeep.is_read_by_all(&rooms));
        // Closing deletes the ledger in use only if no other is left.
        let read_by_all = read_by_all.filter(|slowest| {
            let ml = self.base.log.stored().ok().filter(|ml| ml.ledgers().len() == 1);
            let last =
                ml.and_then(|ml| ml.last_confirmed().filter(|_| ml.retention().time == Some(Duration::ZERO)));
            last.filter(|last| slowest.covers(*last))
                .is_none_or(|last| self.base.save_known_producers(last.ledger_id).is_ok())
        });
        let Topic { base, publishing, subscriptions, compaction, .. } = self;
        let Log::Stored(ml) = base.log else { return };
        let (clock, name, has_failed) = (base.env.environment.clock, base.name, base.failed.is_some());
        let cursors = stream::iter(subscriptions.close()).buffer_unordered(CURSORS_AT_A_TIME);
        let cursors = cursors.for_each(|(subscription, closed)| {
            tell(&clock, &name, &subscription, closed);
            std::future::ready(())
        });
        let deduplication = publishing.close_deduplication(ml.ledgers());
        let compaction = async {
            match compaction {
                Some(compaction) => compaction.close().await,
                None => Ok(()),
            }
        };
        let ledgers = async { if has_failed { Ok(()) } else { ml.close_read(read_by_all).await } };
        let rest = async {
            let (deduplication, compaction, ledgers) = join3(deduplication, compaction, ledgers).await;
            tell(&clock, &name, "deduplication", deduplication);
            tell(&clock, &name, "compaction", compaction);
            tell(&clock, &name, "the ledgers", ledgers);
        };
        // A cursor's state and the ledgers' end are written by themselves: a crash in between leaves the same.
        tokio::select! {
            biased;
            _ = join(cursors, rest) => {}
            () = clock.sleep(CLOSE) => {
                UNCLOSED.failed(clock.now(), &name, &"its ledgers did not close in time; the next load recovers them");
            }
        }
    }

    async fn write_mark(&mut self, mark: Op) -> Result<(), TopicError> {
        let written = match &mut self.base.log {
            Log::Stored(ml) => ml.write_as_owner(mark).await,
            _ => self
                .base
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
        let Ok(ml) = self.base.log.stored() else { return Ok(()) };
        // Listed first: who takes the topic over after the check makes cursors of its own, or changes these.
        let cursors = CursorStore::list(&self.base.env.managed_ledgers, ml.name()).await.map_err(failed)?;
        self.base.check_owner().await?;
        let of = self.compacted_options();
        if let Some(deduplication) = self.publishing.deduplication_mut() {
            deduplication.delete().await?;
        }
        let Topic { base, subscriptions, compaction, .. } = self;
        let (env, config) = (&base.env.managed_ledgers, &base.env.config);
        if let Some(mut compaction) = compaction {
            compaction.delete(&env.ledgers, &of).await?;
        }
        subscriptions.delete_all().await?;
        let Log::Stored(ml) = base.log else { return Ok(()) };
        // Those whose making was not answered are not known here. They would come back with the topic's name.
        for left in cursors {
            CursorStore::remove(env, config, ml.name(), left).await.map_err(failed)?;
        }
        ml.delete().await.map_err(|error| TopicError::Persistence(error.to_string()))
    }
}
