//! Provides the requests that clients send to a coordinator, on the broker that runs it.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_topic::RateQuota;
use magnetar_broker_topic::transactions::{
    Claim, Outcome, Participant, ProducerEpoch, TransactionError, TransactionId,
};
use tokio::sync::oneshot;

use super::branch::{Actor, Branch, BranchName, Step};
use super::table::Table;
use super::{
    Origin, Overview, ProducerDescription, Protocol, Request, Response, Transactions, check_cluster,
};
use crate::coordinator::{Coordinator, StateMachine, Unavailable};

/// Maximum time for which a request waits until the participants have confirmed an outcome.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between the checks of a request that waits during a backup's pause.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A handle to a coordinator that runs on this broker.
pub struct Local {
    transactions: Arc<Transactions>,
    coordinator: Coordinator<Table>,
}

impl From<Unavailable> for TransactionError {
    fn from(reason: Unavailable) -> Self {
        match reason {
            Unavailable::NotCoordinator => TransactionError::NotCoordinator,
            Unavailable::Loading | Unavailable::Throttled | Unavailable::NotLocated => {
                TransactionError::Unavailable(reason.to_string())
            }
        }
    }
}

impl Local {
    /// Returns the coordinator with this number once it has loaded its state.
    pub async fn get(transactions: &Arc<Transactions>, coordinator: u64) -> Result<Local, TransactionError> {
        let shard = transactions.existing_shard(coordinator).await?;
        let coordinator = transactions.coordinators.get(&transactions.node, shard).await?;
        Ok(Local { transactions: Arc::clone(transactions), coordinator })
    }

    /// Returns the coordinator for the requests of a named producer. Fails unless it runs on this broker.
    #[magnetar_common::boxed]
    pub async fn of_producer(
        transactions: &Arc<Transactions>,
        name: &str,
    ) -> Result<Local, TransactionError> {
        let coordinator =
            transactions.coordinators.get_for(&transactions.node, vec![name.to_owned()]).await?;
        Ok(Local { transactions: Arc::clone(transactions), coordinator })
    }

    /// Makes later requests fail unless the coordinator serves the name, if there is one.
    pub(super) fn for_name(self, name: Option<String>) -> Local {
        Local { coordinator: self.coordinator.for_names(Vec::from_iter(name)), ..self }
    }

    /// Returns the coordinators that are running on this broker, without starting any.
    pub fn running(transactions: &Arc<Transactions>) -> Vec<Local> {
        let running = transactions.coordinators.running().into_iter();
        running.map(|coordinator| Local { transactions: Arc::clone(transactions), coordinator }).collect()
    }

    /// Charges the records of later requests to a tenant's publish rate limit, and waits until that allows a write.
    pub async fn charged_to(self, quota: RateQuota) -> Result<Local, TransactionError> {
        let coordinator = self.coordinator.charged_to(quota);
        coordinator.throttle().await?;
        Ok(Local { coordinator, ..self })
    }

    /// Runs a request, and returns its result when everything that it has seen or written is durable.
    async fn call<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table) -> Result<T, TransactionError> + Send + 'static,
    ) -> Result<T, TransactionError> {
        self.coordinator.call(request).await?
    }

    /// Runs a request whose success promises nothing, and so need not wait for a write.
    async fn call_early<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Table) -> Result<T, TransactionError> + Send + 'static,
    ) -> Result<T, TransactionError> {
        let answer = |table: &mut Table, reply: oneshot::Sender<_>| match request(table) {
            Ok(value) if table.is_term_durable() => drop(reply.send(Ok(value))),
            result => table.outbox().answer(reply, result),
        };
        self.coordinator.ask(answer).await?
    }

    /// Runs a request that decides an outcome. A commit waits while a backup has paused commits.
    async fn decide<T: Send + 'static>(
        &self,
        outcome: Outcome,
        request: impl FnOnce(&mut Table) -> Result<T, TransactionError> + Clone + Send + 'static,
    ) -> Result<T, TransactionError> {
        loop {
            let request = request.clone();
            let attempt = self.call(move |table| {
                if outcome == Outcome::Committed && table.is_paused() {
                    Ok(None)
                } else {
                    request(table).map(Some)
                }
            });
            if let Some(result) = attempt.await? {
                return Ok(result);
            }
            self.transactions.node.clock.sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Pauses commits, and waits until the groups have the offsets of the earlier ones. Topics ask for outcomes themselves.
    async fn pause_commits(&self, token: u64, time: Duration) -> Result<(), TransactionError> {
        loop {
            let must_wait = self.call(move |table| {
                table.pause_commits(token, time);
                Ok(table.is_paused() && table.has_commits_for_groups())
            });
            if !must_wait.await? {
                return Ok(());
            }
            self.transactions.node.clock.sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Waits for a completion, if there is one. Returns false after the timeout.
    async fn wait(&self, completion: Option<oneshot::Receiver<()>>) -> bool {
        let Some(completion) = completion else { return true };
        tokio::select! {
            biased;
            completed = completion => completed.is_ok(),
            () = self.transactions.node.clock.sleep(COMPLETION_TIMEOUT) => false,
        }
    }

    /// Runs a request of a named producer. If its previous transaction is still completing, waits for that first.
    async fn call_when_idle<T: Send + 'static>(
        &self,
        name: String,
        request: impl FnOnce(&mut Table) -> Result<T, TransactionError> + Clone + Send + 'static,
    ) -> Result<T, TransactionError> {
        let first = request.clone();
        let attempt = self.call(move |table| match first(table) {
            Err(TransactionError::Busy) => Ok(Err(completion_of_producer(table, &name))),
            result => result.map(Ok),
        });
        match attempt.await? {
            Ok(value) => Ok(value),
            Err(completion) => {
                self.wait(completion).await;
                self.call(request).await
            }
        }
    }

    /// Begins a transaction that the client names by id.
    pub async fn begin(
        &self,
        role: Option<String>,
        timeout_ms: u64,
    ) -> Result<TransactionId, TransactionError> {
        check_cluster(&self.transactions.node)?;
        self.call_early(move |table| table.begin(role, timeout_ms)).await
    }

    /// Lists participants that the client is about to use.
    pub async fn announce(
        &self,
        number: u64,
        role: Option<String>,
        participants: Vec<Participant>,
    ) -> Result<(), TransactionError> {
        self.call_early(move |table| table.announce(number, role.as_deref(), participants)).await
    }

    /// Commits or aborts a transaction. On success the outcome is durable, and readers see it unless a participant
    /// has taken longer than a second. After a transient error the outcome is unknown, and the call can be repeated.
    pub async fn end(
        &self,
        number: u64,
        role: Option<String>,
        outcome: Outcome,
    ) -> Result<(), TransactionError> {
        let end = move |table: &mut Table| {
            table.end(number, role.as_deref(), outcome).map(|()| table.completion_of(number))
        };
        self.wait(self.decide(outcome, end).await?).await;
        Ok(())
    }

    /// Gives a named producer its next epoch. On success, all earlier transactions of that name have completed.
    pub async fn init_producer(
        &self,
        name: String,
        timeout_ms: u64,
        held: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch, TransactionError> {
        check_cluster(&self.transactions.node)?;
        let terms = super::timeout_limit::terms_of(&self.transactions.node, &name, timeout_ms).await?;
        let init = move |table: &mut Table| {
            Ok((table.init_producer(&name, terms, held)?, completion_of_producer(table, &name)))
        };
        let (producer, completion) = self.call(init).await?;
        if self.wait(completion).await { Ok(producer) } else { Err(TransactionError::Busy) }
    }

    /// Durably adds participants to a named producer's transaction, which begins with the first of them.
    pub async fn add_for_producer(
        &self,
        name: String,
        producer: ProducerEpoch,
        role: Option<String>,
        participants: Vec<Participant>,
        origin: Origin,
    ) -> Result<(), TransactionError> {
        check_cluster(&self.transactions.node)?;
        self.call_when_idle(name.clone(), move |table| {
            table.add_for_producer(&name, producer, role, participants, origin)
        })
        .await
    }

    /// Durably ends a named producer's transaction, and returns the epoch for its next one.
    pub async fn end_for_producer(
        &self,
        name: String,
        producer: ProducerEpoch,
        outcome: Outcome,
        protocol: Protocol,
        origin: Origin,
    ) -> Result<ProducerEpoch, TransactionError> {
        self.decide(outcome, move |table| table.end_for_producer(&name, producer, outcome, protocol, origin))
            .await
    }

    pub async fn describe_producer(&self, name: String) -> Result<ProducerDescription, TransactionError> {
        self.call(move |table| table.describe_producer(&name).ok_or(TransactionError::NotFound)).await
    }

    /// Describes the named producers of a namespace.
    pub async fn list_producers(
        &self,
        namespace: String,
    ) -> Result<Vec<ProducerDescription>, TransactionError> {
        self.call(move |table| {
            Ok(table
                .producers
                .names_in(&namespace)
                .iter()
                .filter_map(|name| table.describe_producer(name))
                .collect())
        })
        .await
    }

    /// Returns the coordinator's number and state.
    pub async fn overview(&self) -> Result<(u64, Overview), TransactionError> {
        self.call(|table| Ok((table.shard, table.overview()))).await
    }

    /// Takes a step of an XA branch. If that ends the branch, readers see its outcome as they do after [`Self::end`].
    async fn step_branch(
        &self,
        name: BranchName,
        actor: Actor,
        step: Step,
    ) -> Result<Option<Branch>, TransactionError> {
        let is_commit = matches!(step, Step::Commit { .. });
        let waits = is_commit || matches!(step, Step::RollBack { .. });
        let request = move |table: &mut Table| -> Result<_, TransactionError> {
            let branch = table.step_branch(&name, &actor, step)?;
            let numbers = branch
                .as_ref()
                .filter(|_| waits)
                .map_or([None; 2], |ended| [Some(ended.number), ended.attempt]);
            Ok((branch, numbers.map(|number| table.completion_of(number?))))
        };
        let (branch, [first, second]) = if is_commit {
            self.decide(Outcome::Committed, request).await?
        } else {
            self.call(request).await?
        };
        futures::future::join(self.wait(first), self.wait(second)).await;
        Ok(branch)
    }

    pub(super) async fn serve(&self, request: Request) -> Result<Response, TransactionError> {
        match request {
            Request::Join(claim @ Claim::Id { .. }, participant) => {
                self.call(|table| table.join(claim, participant).map(Response::Joined)).await
            }
            Request::Join(ref claim @ Claim::Producer { ref name, is_implicit, .. }, participant) => {
                if is_implicit {
                    check_cluster(&self.transactions.node)?;
                }
                let claim = claim.clone();
                self.call_when_idle(name.clone(), |table| {
                    table.join(claim, participant).map(Response::Joined)
                })
                .await
            }
            Request::JoinAfter(seen, claim, participant) => {
                self.call(move |table| table.join_after(seen, claim, participant).map(Response::Joined)).await
            }
            Request::Status(number) => {
                self.call(move |table| Ok(Response::Status(table.status(number)))).await
            }
            Request::Describe(number) => {
                self.call(move |table| {
                    table.describe(number).map(Response::Described).ok_or(TransactionError::NotFound)
                })
                .await
            }
            Request::Begin { role, timeout_ms } => self.begin(role, timeout_ms).await.map(Response::Begun),
            Request::End { number, role, outcome } => {
                self.end(number, role, outcome).await.map(|()| Response::Done)
            }
            Request::PauseCommits { token, time } => {
                self.pause_commits(token, time).await.map(|()| Response::Done)
            }
            Request::ResumeCommits { token } => {
                self.call(move |table| table.resume_commits(token).map(|()| Response::Done)).await
            }
            Request::Overview => Ok(Response::Overview(self.overview().await?.1)),
            Request::OldestOf(tenants) => {
                let oldest = self.call(move |table| Ok(table.oldest_of(&tenants))).await?;
                Ok(Response::Overview(Overview { oldest, ..Overview::default() }))
            }
            Request::Abort(number) => {
                self.wait(
                    self.call(move |table| table.force_abort(number).map(|()| table.completion_of(number)))
                        .await?,
                )
                .await;
                Ok(Response::Done)
            }
            Request::StepBranch(name, actor, step) => {
                Box::pin(self.step_branch(name, actor, step)).await.map(Response::Branch)
            }
            Request::ReadBranch(name, actor, index) => {
                self.call(move |table| table.read_branch(&name, &actor, index).map(Response::Sends)).await
            }
            Request::BranchesInDoubt(namespace) => {
                self.call(move |table| {
                    // The write fails if another broker has taken the coordinator over, and may know more branches.
                    table.save_term();
                    Ok(Response::Branches(table.branches.in_doubt(&namespace)))
                })
                .await
            }
            Request::ForgetNamespace(namespace) => {
                let forget = move |table: &mut Table| table.forget_namespace(&namespace);
                Ok(self.coordinator.call(forget).await.map(|()| Response::Done)?)
            }
        }
    }
}

fn completion_of_producer(table: &mut Table, name: &str) -> Option<oneshot::Receiver<()>> {
    table.completion_of(table.producers.get(name)?.transaction?)
}
