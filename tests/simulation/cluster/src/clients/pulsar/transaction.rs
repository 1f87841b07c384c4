//! Begins and ends a transaction at its coordinator, as Pulsar's Java client does.

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, ServerError, TxnAction};
use magnetar_test_history::{Event, Transaction};

use super::{Connection, unexpected};
use crate::clients::transactions::Ending;
use crate::clients::{Context, Retry};
use crate::cluster::PULSAR_PORT;
use crate::dice::Dice;
use crate::plan::TransactionPlan;

const STATE_TOPIC: &str = "persistent://pulsar/system/transaction_coordinator_assign";

/// The number of coordinators that clients use. With few of them, several clients share one.
const COORDINATORS: u64 = 2;

/// A client's connection to one coordinator.
pub(super) struct Coordinator<'a> {
    context: &'a Context,
    dice: &'a Dice,
    number: u64,
    connection: Option<Connection>,
}

/// An open transaction.
#[derive(Clone, Copy)]
pub(super) struct Open {
    pub(super) in_history: Transaction,
    pub(super) most_bits: Option<u64>,
    pub(super) least_bits: Option<u64>,
}

impl<'a> Coordinator<'a> {
    pub(super) fn new(context: &'a Context, dice: &'a Dice) -> Self {
        Self { context, dice, number: dice.between(0..=COORDINATORS - 1), connection: None }
    }

    async fn connect(&mut self) -> Result<Connection, Retry> {
        let mut any = Connection::open(self.context, &self.context.any_broker(PULSAR_PORT)).await?;
        any.request(api::CommandPartitionedTopicMetadata { topic: STATE_TOPIC.into(), ..Default::default() })
            .await?;
        Connection::to_owner(self.context, &format!("{STATE_TOPIC}-partition-{}", self.number)).await
    }

    /// Repeats a request until `accept` returns a result for its response.
    async fn request<T>(&mut self, command: Command, accept: impl Fn(&Command) -> Option<T>) -> T {
        loop {
            let attempt = async {
                let mut connection = match self.connection.take() {
                    Some(connection) => connection,
                    None => self.connect().await?,
                };
                let response = connection.request(command.clone()).await?;
                let result = accept(&response).ok_or_else(|| unexpected(&response))?;
                if self.context.is_turbulent() && self.dice.percent(3) {
                    return Err(Retry("the response is lost".into()));
                }
                self.connection = Some(connection);
                Ok(result)
            };
            match attempt.await {
                Ok(result) => return result,
                Err(retry) => retry.back_off(self.dice).await,
            }
        }
    }

    pub(super) async fn begin(&mut self, plan: TransactionPlan) -> Open {
        let txn_ttl_millis = Some(plan.timeout.as_millis() as u64);
        let begin = api::CommandNewTxn { tc_id: Some(self.number), txn_ttl_millis, ..Default::default() };
        let accept = |response: &Command| match response {
            Command::NewTxnResponse(new) if new.error.is_none() => {
                Some((new.txnid_most_bits, new.txnid_least_bits))
            }
            _ => None,
        };
        let (most_bits, least_bits) = self.request(begin.into(), accept).await;
        let in_history = self.context.history.new_transaction();
        tracing::debug!("transaction {in_history} has the id ({most_bits:?},{least_bits:?})");
        Open { in_history, most_bits, least_bits }
    }

    /// Ends a transaction, and returns whether it has committed.
    pub(super) async fn end(&mut self, open: Open, ending: Ending) -> bool {
        let transaction = open.in_history;
        let action = match ending {
            Ending::Abandon => return false,
            Ending::Abort => TxnAction::Abort,
            Ending::Commit => {
                self.context.history.record(Event::Committing { transaction });
                TxnAction::Commit
            }
        };
        let end = api::CommandEndTxn {
            txnid_most_bits: open.most_bits,
            txnid_least_bits: open.least_bits,
            txn_action: Some(action.into()),
            ..Default::default()
        };
        // Applications take these errors to mean that nothing was committed.
        let definite = [ServerError::InvalidTxnStatus, ServerError::TransactionNotFound];
        let accept = |response: &Command| match response {
            Command::EndTxnResponse(ended) if ended.error.is_none() => Some(ending == Ending::Commit),
            Command::EndTxnResponse(ended) if definite.contains(&ended.error()) => Some(false),
            _ => None,
        };
        let is_committed = self.request(end.into(), accept).await;
        self.context.history.record(Event::Ended { transaction, is_committed });
        is_committed
    }
}
