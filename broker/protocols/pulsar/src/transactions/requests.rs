//! Handles the requests to a transaction coordinator, and the acknowledgements that are part of a transaction.

use magnetar_broker_core::transactions::Local;
use magnetar_broker_topic::transactions::{Claim, Outcome, Participant, TransactionError, TransactionId};
use magnetar_common::runtime::chained;
use magnetar_common::topic_name::{Domain, TopicName};
use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, ServerError, TxnAction};

use crate::connection::context::{Context, RequestPermit};
use crate::wire::error::PulsarError;
use crate::wire::values::acks;

/// The timeout of a transaction whose client names none. Pulsar's clients have the same default.
const TIMEOUT_MS_DEFAULT: u64 = 60_000;

pub(crate) enum TransactionRequest {
    Connect(api::CommandTcClientConnectRequest),
    Begin(api::CommandNewTxn),
    AddPartitions(api::CommandAddPartitionToTxn),
    AddSubscriptions(api::CommandAddSubscriptionToTxn),
    End(api::CommandEndTxn),
}

impl TransactionRequest {
    /// Returns the transaction that the request names. A new transaction has only its coordinator so far.
    fn id(&self) -> TransactionId {
        let (coordinator, number) = match self {
            Self::Connect(command) => (command.tc_id, 0),
            Self::Begin(command) => (command.tc_id(), 0),
            Self::AddPartitions(command) => (command.txnid_most_bits(), command.txnid_least_bits()),
            Self::AddSubscriptions(command) => (command.txnid_most_bits(), command.txnid_least_bits()),
            Self::End(command) => (command.txnid_most_bits(), command.txnid_least_bits()),
        };
        TransactionId { coordinator, number }
    }

    /// Builds the response. Clients route it by the id, so an error has one too.
    pub(crate) fn response(&self, result: Result<TransactionId, PulsarError>) -> Command {
        let (id, failure) = result.map_or_else(|error| (self.id(), Some(error)), |id| (id, None));
        let (error, message) = failure.clone().map(|error| (error.code as i32, error.message)).unzip();
        macro_rules! response {
            ($type:ident, $command:ident) => {
                api::$type {
                    request_id: $command.request_id,
                    txnid_most_bits: Some(id.coordinator),
                    txnid_least_bits: Some(id.number),
                    error,
                    message,
                }
                .into()
            };
        }
        match self {
            // The Go client ignores an error in TC_CLIENT_CONNECT_RESPONSE.
            Self::Connect(command) => match failure {
                Some(error) => error.into_command(command.request_id).into(),
                None => {
                    api::CommandTcClientConnectResponse { request_id: command.request_id, error, message }
                        .into()
                }
            },
            Self::Begin(command) => response!(CommandNewTxnResponse, command),
            Self::AddPartitions(command) => response!(CommandAddPartitionToTxnResponse, command),
            Self::AddSubscriptions(command) => response!(CommandAddSubscriptionToTxnResponse, command),
            Self::End(command) => response!(CommandEndTxnResponse, command),
        }
    }
}

/// Parses the name of a topic that can take part in a transaction.
fn persistent(name: &str) -> Result<TopicName, TransactionError> {
    match name.parse::<TopicName>() {
        Ok(topic) if topic.domain() == Domain::Persistent => Ok(topic),
        Ok(topic) => Err(TransactionError::NotAllowed(format!(
            "{topic} stores nothing, so it cannot take part in a transaction"
        ))),
        Err(error) => Err(TransactionError::NotAllowed(error.to_string())),
    }
}

impl Context {
    pub(crate) fn on_transaction_request(&self, request_permit: RequestPermit, request: TransactionRequest) {
        let context = self.clone();
        self.spawn(
            request_permit,
            chained(async move {
                match context.serve_transaction_request(&request).await {
                    // The Go client looks its coordinator up again only when the connection has closed.
                    Err(error)
                        if error.is_transient()
                            && context.is_go()
                            && !matches!(request, TransactionRequest::Connect(_)) =>
                    {
                        context.outbound.close();
                    }
                    result => context.send(request.response(result.map_err(PulsarError::from))),
                }
            }),
        );
    }

    fn is_go(&self) -> bool {
        ["Pulsar-Go", "Pulsar Go"].iter().any(|name| self.outbound.client().version.starts_with(name))
    }

    async fn serve_transaction_request(
        &self,
        request: &TransactionRequest,
    ) -> Result<TransactionId, TransactionError> {
        let id = request.id();
        let coordinator = Local::get(&self.service.transactions, id.coordinator).await?;
        match request {
            TransactionRequest::Connect(_) => {}
            TransactionRequest::Begin(command) => {
                let timeout_ms = Some(command.txn_ttl_millis()).filter(|ms| *ms > 0);
                return coordinator.begin(self.role(), timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT)).await;
            }
            TransactionRequest::AddPartitions(command) => {
                let topics = command.partitions.iter().map(|name| persistent(name));
                let topics = topics.collect::<Result<Vec<_>, _>>()?;
                let participants = topics.iter().map(|topic| Participant::Topic(topic.to_string()));
                coordinator.announce(id.number, self.role(), participants.collect()).await?;
                for topic in topics.iter().filter_map(|topic| self.service.topics.get(topic)) {
                    topic.expect_transaction(self.outbound.id(), Claim::Id { id, role: self.role() });
                }
            }
            TransactionRequest::AddSubscriptions(command) => {
                let subscription = |named: &api::Subscription| {
                    persistent(&named.topic).map(|topic| Participant::Subscription {
                        topic: topic.to_string(),
                        name: named.subscription.clone(),
                    })
                };
                let subscriptions =
                    command.subscription.iter().map(subscription).collect::<Result<_, _>>()?;
                coordinator.announce(id.number, self.role(), subscriptions).await?;
            }
            TransactionRequest::End(command) => {
                let outcome = match command.txn_action.map(TxnAction::try_from) {
                    Some(Ok(TxnAction::Commit)) => Outcome::Committed,
                    Some(Ok(TxnAction::Abort)) => Outcome::Aborted,
                    _ => {
                        return Err(TransactionError::NotAllowed(
                            "END_TXN must ask for a commit or an abort".into(),
                        ));
                    }
                };
                coordinator.end(id.number, self.role(), outcome).await?;
            }
        }
        Ok(id)
    }

    /// Handles an ACK that is part of a transaction. It is queued at its topic before this returns, so that a
    /// consumer's acknowledgements keep their order.
    pub(crate) fn on_transactional_ack(&self, request_permit: RequestPermit, command: api::CommandAck) {
        let claim = self
            .claim(command.txnid_most_bits, command.txnid_least_bits)
            .expect("the command was routed by its id");
        let key = self.consumer_key(command.consumer_id);
        let pending =
            self.consumed_topic(command.consumer_id).map(|topic| topic.ack_in(key, acks(&command), claim));
        let context = self.clone();
        self.spawn(request_permit, async move {
            let result = match pending {
                Some(pending) => pending.await.map_err(PulsarError::from),
                None => Err(PulsarError::new(
                    ServerError::ConsumerNotFound,
                    "consumer not found; it may have been closed",
                )),
            };
            context.send_ack_response(&command, result);
        });
    }
}
