//! Translates XA's commands to the queue layer's branches.
//!
//! A branch's work stays in the connection until the branch is prepared, because after a rollback the client delivers its
//! messages again from its own memory. The transaction manager may go on through another connection, so this one checks the
//! branches in which it has work.
//!
//! A transaction manager may ignore a failure of `end`, and reports one of `commit` only if it has a code for a rollback. Failed
//! work is therefore remembered until the branch is finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::Permission;
use magnetar_broker_queue::Settlement;
use magnetar_broker_queue::xa::{Actor, BranchState, XaBranch, XaError, Xid};
use magnetar_broker_topic::transactions::{Claim, Outcome};
use magnetar_proto_openwire::Command;
use magnetar_proto_openwire::commands::{DataArrayResponse, Head, IntegerResponse, TransactionInfo};
use magnetar_proto_openwire::ids::{TransactionId, XaTransactionId};

use super::transactions::{Key, Transaction};
use super::{Connection, Failure, Handled};
use crate::exception::{Code, Exception, XaCode};

/// The votes with which a branch is prepared.
const XA_OK: i32 = 0;
const XA_RDONLY: i32 = 3;

/// The first and the longest delay between the checks of a branch that may go on through another connection.
const CHECK_DELAY_MIN: Duration = Duration::from_millis(50);
const CHECK_DELAY_MAX: Duration = Duration::from_secs(1);
/// Time in which the other connections of a branch must store their work.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(15);

/// Time after a failover in which a client replays its branches, and the number of commands that are noted meanwhile.
const REPLAY_TIME: Duration = Duration::from_secs(10);
const REPLAYED_MAX: usize = 16_384;

/// Number of times that a message which the client rejects as a duplicate is offered again, and the number of such messages
/// that are counted.
const OFFERS_MAX: u32 = 100;
const REJECTED_MAX: usize = 16_384;

/// The part of a connection in one branch.
#[derive(Default)]
pub(super) struct Membership {
    /// The id of the command that began the work.
    began_with: Option<i32>,
    /// Number of sessions that have started the branch and not ended it.
    sessions: u32,
    /// The claim for the acknowledgements, once the connection has joined the branch.
    claim: Option<Claim>,
    has_stored: bool,
    /// The time of the next check, and the delay before it.
    check: Option<(Duration, Duration)>,
}

impl Membership {
    pub(super) fn is_waiting(&self) -> bool {
        self.sessions == 0 && self.claim.is_some()
    }

    /// Returns whether only the vote or the failure of the branch is left.
    pub(super) fn is_idle(&self) -> bool {
        self.began_with.is_some() && self.sessions == 0 && self.claim.is_none()
    }
}

#[derive(Default)]
pub(super) struct Branches {
    /// The time of the earliest check of a branch, and whether it has come.
    pub(super) check_at: Option<Duration>,
    pub(super) is_check_due: bool,
    /// The ids of the commands since a failover.
    replayed: BTreeSet<i32>,
    /// A random number that distinguishes the connection from the client's other ones.
    connection: Option<u64>,
    is_used: bool,
    /// Number of times that the client has rejected each message as a duplicate, by the message's identity.
    rejections: BTreeMap<u64, u32>,
}

impl Branches {
    /// Returns the fate of a message that the client rejects as a duplicate of one that the connection no longer has. With XA,
    /// it may be back after the rollback of a prepared branch, of which the client learns later or never.
    pub(super) fn settlement_of_duplicate(&mut self, identity: u64) -> Settlement {
        if !self.is_used {
            return Settlement::Acknowledge;
        }
        if self.rejections.len() >= REJECTED_MAX {
            self.rejections.clear();
        }
        let rejections = self.rejections.entry(identity).or_default();
        *rejections = rejections.saturating_add(1);
        if *rejections <= OFFERS_MAX { Settlement::Release } else { Settlement::Reject }
    }
}

pub(super) fn xid_of(id: &XaTransactionId) -> Result<Xid, Exception> {
    let xid = Xid::new(
        id.format,
        id.global.as_deref().unwrap_or_default(),
        id.branch.as_deref().unwrap_or_default(),
    );
    xid.map_err(|error| Code::Xa(XaCode::InvalidArgument).because(error))
}

fn id_of(xid: &Xid) -> TransactionId {
    TransactionId::Xa(XaTransactionId {
        format: xid.format(),
        global: Some(xid.global().to_vec().into()),
        branch: Some(xid.branch().to_vec().into()),
    })
}

fn failure_of(error: XaError) -> Failure {
    Exception::from(error).into()
}

impl Connection<'_> {
    /// Handles and answers a command about a branch, or the request for the branches in doubt.
    pub(super) async fn on_xa(&mut self, head: Head, id: Option<&XaTransactionId>, operation: u8) -> Handled {
        let Some(id) = id.filter(|_| operation != TransactionInfo::RECOVER) else {
            return self.recover(head).await;
        };
        self.branches.is_used = true;
        let xid = xid_of(id)?;
        let key = Key::Xa(xid.clone());
        if operation == TransactionInfo::BEGIN {
            let membership = &mut self.begin(key)?.membership;
            membership.began_with.get_or_insert(head.id);
            membership.sessions += 1;
            self.answer(head, Ok(()));
            return Ok(());
        }
        // An administrator's permission that cannot be read is refused by the coordinator, and the request can be repeated.
        let actor = self.actor().await.unwrap_or_else(|_| self.plain_actor());
        let branch = self.broker.layer.xa_branch(&self.client.namespace, &xid, actor);
        match operation {
            TransactionInfo::END => self.end_work(head, &key, &branch).await?,
            TransactionInfo::PREPARE => {
                let has_work = self.seal(head, &key, &branch, true).await?;
                self.note_state(&key, BranchState::Prepared);
                let result = if has_work { XA_OK } else { XA_RDONLY };
                self.respond(head, Command::IntegerResponse(IntegerResponse { request: head.id, result }));
                return Ok(());
            }
            TransactionInfo::COMMIT_ONE_PHASE => {
                if self.seal(head, &key, &branch, false).await? {
                    let committed = self.while_serving(Box::pin(branch.commit_in_one_phase())).await?;
                    self.finish_branch(&key, Outcome::Committed, committed)?;
                }
            }
            TransactionInfo::COMMIT_TWO_PHASE => {
                let committed = self.while_serving(Box::pin(branch.commit())).await?;
                self.finish_branch(&key, Outcome::Committed, committed)?;
            }
            TransactionInfo::ROLLBACK => self.roll_back_branch(&key, &branch).await?,
            TransactionInfo::FORGET => match self.while_serving(Box::pin(branch.forget())).await? {
                Ok(()) | Err(XaError::NotFound) => {}
                Err(error) => return Err(failure_of(error)),
            },
            other => {
                let reason = format!("a transaction has no operation {other}");
                return Err(Code::Xa(XaCode::InvalidArgument).because(reason).into());
            }
        }
        self.answer(head, Ok(()));
        Ok(())
    }

    fn respond(&mut self, head: Head, response: Command) {
        if head.needs_response {
            self.transport.send(response);
            self.count_answer();
        }
    }

    fn plain_actor(&self) -> Actor {
        Actor { role: self.client.session.caller().principal().map(str::to_owned), is_administrator: false }
    }

    async fn actor(&mut self) -> Result<Actor, XaError> {
        let client = Arc::clone(&self.client);
        let service = Arc::clone(&self.broker.service);
        let permission = Permission::Administer(client.namespace.tenant().to_owned());
        let allowed = service.access.allows(client.session.caller(), &permission).await;
        let is_administrator = allowed.map_err(|error| XaError::Unavailable(error.to_string()))?;
        Ok(Actor { is_administrator, ..self.plain_actor() })
    }

    async fn recover(&mut self, head: Head) -> Handled {
        let actor = self.actor().await.map_err(failure_of)?;
        let layer = self.broker.layer.clone();
        let namespace = self.client.namespace.clone();
        let found = self.while_serving(Box::pin(layer.xa_branches_in_doubt(&namespace, &actor))).await?;
        let transactions = Some(found.map_err(failure_of)?.iter().map(|(xid, _)| id_of(xid)).collect());
        self.respond(head, Command::DataArrayResponse(DataArrayResponse { request: head.id, transactions }));
        Ok(())
    }

    fn is_replaying(&self) -> bool {
        self.client.returned_at.is_some_and(|at| self.broker.service.clock.now() < at + REPLAY_TIME)
    }

    pub(super) fn note_command(&mut self, head: Head) {
        if !self.is_replaying() {
            self.branches.replayed.clear();
        } else if self.branches.replayed.len() < REPLAYED_MAX {
            self.branches.replayed.insert(head.id);
        }
    }

    /// Returns whether acknowledgements may be among the commands that a failover has lost. The client numbers its commands,
    /// and replays a branch without its acknowledgements.
    fn may_lack_acknowledgements(&self, first: i32, last: i32) -> bool {
        let replayed = &self.branches.replayed;
        let is_noted = first < last && !replayed.is_empty() && replayed.len() < REPLAYED_MAX;
        is_noted
            && !self.consumers.is_empty()
            && replayed.contains(&first)
            && replayed.range(first..last).count() < last.abs_diff(first) as usize
    }

    fn connection_number(&mut self) -> u64 {
        *self.branches.connection.get_or_insert_with(|| self.broker.new_id())
    }

    /// Ends a session's work, and makes sure that the branch is not committed without it.
    async fn end_work(&mut self, head: Head, key: &Key, branch: &XaBranch) -> Handled {
        let began_with = self.transactions.get(key).and_then(|known| known.membership.began_with);
        let is_torn = began_with.is_some_and(|first| self.may_lack_acknowledgements(first, head.id));
        let Some(transaction) = self.transactions.get_mut(key) else {
            // The work may have been lost, unless the branch was rolled back before its end.
            return self.while_serving(Box::pin(branch.abandon())).await?.map(drop).map_err(failure_of);
        };
        transaction.membership.sessions = transaction.membership.sessions.saturating_sub(1);
        if is_torn {
            transaction
                .fail(Code::RolledBack.because("a failover may have lost its acknowledgements").into());
        }
        if transaction.has_failed() {
            self.discard_work(key);
            return self.while_serving(Box::pin(branch.abandon())).await?.map(drop).map_err(failure_of);
        }
        if transaction.is_empty() {
            return Ok(());
        }
        let connection = self.connection_number();
        let client = self.client.owner;
        let joined = self.while_serving(Box::pin(branch.join(client, connection))).await?;
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        match joined {
            Ok(claim) => {
                transaction.membership.claim = Some(claim);
                self.check_later(key, CHECK_DELAY_MIN);
                Ok(())
            }
            Err(error) => {
                transaction.fail(Code::RolledBack.because(&error).into());
                self.discard_work(key);
                Err(failure_of(error))
            }
        }
    }

    /// Rolls back the connection's work in a branch, and keeps only the reason.
    pub(super) fn discard_work(&mut self, key: &Key) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        transaction.fail(Code::RolledBack.because("it was rolled back through another connection").into());
        transaction.membership.claim = None;
        transaction.membership.check = None;
        let work = transaction.take_work();
        self.roll_back(work);
    }

    /// Hands the connection's work over to the branch. A failure is kept in the transaction.
    async fn store_work(&mut self, key: &Key, branch: &XaBranch) -> Handled {
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        if transaction.has_failed() || transaction.membership.has_stored {
            return Ok(());
        }
        if transaction.membership.sessions > 0 {
            transaction.fail(Code::RolledBack.because("a session had not ended its work").into());
            return Ok(());
        }
        let Some(claim) = transaction.membership.claim.clone() else { return Ok(()) };
        let sends = transaction.sends.take();
        let acknowledgements = self.acknowledgements_of(key);
        let count = acknowledgements.message_count();
        let connection = self.connection_number();
        let stored = match self.acknowledge_in(&claim, &acknowledgements).await {
            Ok(()) => {
                let stored = self.while_serving(Box::pin(branch.store(connection, &sends, count))).await?;
                stored.map_err(|error| Code::RolledBack.because(error))
            }
            Err(Failure::Fatal(error)) if error.code == Code::RolledBack => Err(error),
            Err(failure) => return Err(failure),
        };
        let Some(transaction) = self.transactions.get_mut(key) else { return Ok(()) };
        match stored {
            // The client has messages that their queues may have taken back, and could never commit those.
            Err(error) if count > 0 => transaction.fail(Failure::Fatal(error)),
            Err(error) => transaction.fail(error.into()),
            Ok(()) => {
                transaction.membership.has_stored = true;
                transaction.sends.release(&mut self.sending.window);
                // Only the messages of queues without a stored cursor wait here for the outcome.
                let links = &mut self.links;
                transaction.acknowledged.retain(|(_, known)| {
                    let is_pending =
                        known.receipt.deliveries().any(|(link, _)| acknowledgements.covers(link));
                    if is_pending {
                        known.receipt.settle(links, None);
                    }
                    !is_pending
                });
            }
        }
        Ok(())
    }

    /// Has all connections store their work, and with `prepares` also prepares the branch. Returns false if it has no work.
    async fn seal(&mut self, head: Head, key: &Key, branch: &XaBranch, prepares: bool) -> Handled<bool> {
        self.store_work(key, branch).await?;
        if let Some(failure) = self.transactions.get_mut(key).and_then(|known| known.failure.take()) {
            return self.give_up(head, key, branch, failure).await.map(|()| true);
        }
        let is_empty = self.transactions.get(key).is_some_and(|known| known.membership.is_idle());
        let clock = Arc::clone(&self.broker.service.clock);
        let deadline = clock.now() + MEMBERS_TIMEOUT;
        loop {
            let reason = match self.while_serving(Box::pin(branch.seal(prepares))).await? {
                Ok(true) => return Ok(true),
                Ok(false) if clock.now() < deadline => {
                    // Another connection may be waiting for this one in the same way.
                    self.check_branches().await?;
                    self.while_serving(clock.sleep(CHECK_DELAY_MIN)).await?;
                    continue;
                }
                Err(XaError::NotFound | XaError::Disabled(_)) if is_empty => {
                    self.note_state(
                        key,
                        BranchState::Ended { outcome: Outcome::Committed, is_heuristic: false },
                    );
                    return Ok(false);
                }
                Ok(false) => "one of its connections did not store its work in time".to_owned(),
                Err(XaError::Unavailable(reason)) => reason,
                Err(error) => return self.finish_branch(key, Outcome::Aborted, Err(error)).map(|()| true),
            };
            // The request may have prepared the branch, so only the coordinator can say that it is rolled back.
            let state = self.while_serving(Box::pin(branch.abandon())).await?.map_err(failure_of)?;
            if state == (BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false }) {
                return self
                    .finish_branch(key, Outcome::Aborted, Err(XaError::RolledBack(reason)))
                    .map(|()| true);
            }
            return Ok(true);
        }
    }

    /// Rolls back a branch whose work has failed here. Succeeds if that work was only the replay of a prepared branch.
    async fn give_up(&mut self, head: Head, key: &Key, branch: &XaBranch, failure: Failure) -> Handled {
        let is_fatal = matches!(failure, Failure::Fatal(_));
        let reason = failure.to_string();
        if let Some(transaction) = self.transactions.get_mut(key) {
            transaction.fail(failure);
        }
        let abandoned = self.while_serving(Box::pin(branch.abandon())).await?;
        let error = match abandoned {
            // Without a failover, the work is no repetition, and nobody has asked to prepare it.
            _ if self.client.returned_at.is_none() => XaError::RolledBack(reason),
            Ok(BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false })
            | Err(XaError::Disabled(_)) => XaError::RolledBack(reason),
            Ok(_) => {
                self.drop_branch(key);
                return Ok(());
            }
            Err(error) => return Err(failure_of(error)),
        };
        self.drop_branch(key);
        let exception = Exception::from(error);
        if !is_fatal {
            return Err(exception.into());
        }
        self.answer(head, Err(&exception));
        Err(Failure::Answered(exception))
    }

    async fn roll_back_branch(&mut self, key: &Key, branch: &XaBranch) -> Handled {
        let is_known = self.transactions.contains_key(key);
        let is_only_here = self.client.returned_at.is_none()
            && self.transactions.get(key).is_some_and(|known| !known.membership.has_stored);
        let outcome = match self.while_serving(Box::pin(branch.roll_back())).await? {
            Err(XaError::NotFound | XaError::Disabled(_)) if is_known => Ok(()),
            // The branch cannot be prepared without this connection's work, and times out.
            Err(XaError::Unavailable(_)) if is_only_here => Ok(()),
            outcome => outcome,
        };
        self.finish_branch(key, Outcome::Aborted, outcome)
    }

    /// Applies the result of a request for `wanted` to the connection's work.
    fn finish_branch(&mut self, key: &Key, wanted: Outcome, result: Result<(), XaError>) -> Handled {
        let outcome = match &result {
            Ok(()) => Some(wanted),
            Err(XaError::Heuristic(outcome)) => Some(*outcome),
            Err(XaError::RolledBack(_) | XaError::NotFound | XaError::Disabled(_)) => Some(Outcome::Aborted),
            Err(XaError::InvalidState(_) | XaError::Unavailable(_)) => None,
        };
        if let Some(outcome) = outcome {
            self.note_state(key, BranchState::Ended { outcome, is_heuristic: false });
        }
        result.map_err(failure_of)
    }

    /// Forgets a branch once nothing in the connection waits for its outcome.
    fn note_state(&mut self, key: &Key, state: BranchState) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        match state {
            BranchState::Ended { outcome: Outcome::Committed, .. } if transaction.membership.has_stored => {
                for (_, known) in std::mem::take(&mut transaction.acknowledged) {
                    known.receipt.settle(&mut self.links, Some(Settlement::Acknowledge));
                }
            }
            BranchState::Ended { .. } => {}
            BranchState::Prepared if transaction.acknowledged.is_empty() => {}
            _ => return,
        }
        self.drop_branch(key);
    }

    fn drop_branch(&mut self, key: &Key) {
        if let Some(transaction) = self.transactions.remove(key) {
            self.roll_back(transaction);
        }
    }

    fn check_later(&mut self, key: &Key, delay: Duration) {
        let Some(transaction) = self.transactions.get_mut(key) else { return };
        let at = self.broker.service.clock.now() + delay;
        transaction.membership.check = Some((at, delay));
        self.branches.check_at = Some(self.branches.check_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Follows the branches that are prepared or finished through another connection.
    pub(super) async fn check_branches(&mut self) -> Handled {
        if !std::mem::take(&mut self.branches.is_check_due) {
            return Ok(());
        }
        let now = self.broker.service.clock.now();
        let mut due = Vec::new();
        for (key, transaction) in &self.transactions {
            match (key, transaction.membership.check) {
                (Key::Xa(xid), Some((at, delay))) if at <= now => due.push((xid.clone(), delay)),
                (_, Some((at, _))) => {
                    self.branches.check_at =
                        Some(self.branches.check_at.map_or(at, |earlier| earlier.min(at)))
                }
                (_, None) => {}
            }
        }
        let mut is_available = true;
        for (xid, delay) in due {
            let branch = self.broker.layer.xa_branch(&self.client.namespace, &xid, self.plain_actor());
            let key = Key::Xa(xid);
            self.check_later(&key, (2 * delay).min(CHECK_DELAY_MAX));
            // One wait for a coordinator is enough, because the client's commands wait meanwhile.
            if is_available {
                is_available = self.check_branch(&key, &branch).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the branch's coordinator has answered.
    async fn check_branch(&mut self, key: &Key, branch: &XaBranch) -> Handled<bool> {
        let state = match self.while_serving(Box::pin(branch.peek())).await? {
            Ok(state) => state,
            Err(XaError::NotFound) => BranchState::Ended { outcome: Outcome::Aborted, is_heuristic: false },
            Err(_) => return Ok(false),
        };
        match state {
            BranchState::Sealed => self.store_work(key, branch).await?,
            // The transaction manager may still ask this connection, and must then learn of the rollback.
            BranchState::Ended { outcome: Outcome::Aborted, .. } => self.discard_work(key),
            state => self.note_state(key, state),
        }
        let has_failed = self.transactions.get(key).is_some_and(Transaction::has_failed);
        if state == BranchState::Sealed && has_failed {
            self.discard_work(key);
            // The other connection gives up by itself if the coordinator is unavailable.
            return Ok(self.while_serving(Box::pin(branch.abandon())).await?.is_ok());
        }
        Ok(true)
    }

    /// Rolls back the branches that a closing connection has joined, unless they are prepared.
    pub(super) fn abandon_branches(&self) {
        for (key, transaction) in &self.transactions {
            if let Key::Xa(xid) = key
                && transaction.membership.claim.is_some()
            {
                let branch = self.broker.layer.xa_branch(&self.client.namespace, xid, self.plain_actor());
                // After a failure, the branch times out.
                self.broker.layer.spawn(async move { _ = branch.abandon().await });
            }
        }
    }
}
