//! Describes a coordinator's transactions and named producers for operators.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_topic::transactions::{Outcome, Participant, ProducerEpoch, TransactionInfo};
use serde::{Deserialize, Serialize};

use super::table::{Table, Transaction};

/// Maximum number of transactions in an overview, and of the participants that it lists for each. Together they keep
/// it within the size of a response between brokers.
const LISTED_MAX: usize = 200;
const LISTED_PARTICIPANTS_MAX: usize = 100;

/// A transaction that is open, or whose participants are still learning its outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    pub info: TransactionInfo,
    pub outcome: Option<Outcome>,
    /// The full name of the named producer that began the transaction.
    pub producer: Option<String>,
    pub participants: Vec<Participant>,
}

#[derive(Clone, Debug)]
pub struct ProducerDescription {
    /// The producer's name, as `tenant/namespace/name`.
    pub name: String,
    pub producer: ProducerEpoch,
    pub timeout_ms: u64,
    pub transaction: Option<Description>,
    /// The outcome of the last transaction since the producer was initialized.
    pub last_outcome: Option<Outcome>,
}

/// The state of one coordinator. The totals count from its start on the present broker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Overview {
    /// Number of transactions that have not completed.
    pub active: u64,
    /// The oldest of those transactions, oldest first. Those of XA branches hold up no reader, and are left out.
    pub oldest: Vec<Description>,
    /// The number that the next transaction gets.
    pub next_number: u64,
    pub created: u64,
    pub committed: u64,
    /// Number of aborted transactions, including those that timed out.
    pub aborted: u64,
    pub timed_out: u64,
    /// The time since which each namespace's oldest prepared XA branch waits, in ms since 1970.
    #[serde(default)]
    pub prepared_since: BTreeMap<String, u64>,
}

/// Returns the tenant of a participant's topic or group.
pub fn tenant_of(participant: &Participant) -> &str {
    let path = match participant {
        Participant::Topic(topic) | Participant::Subscription { topic, .. } => {
            topic.split_once("://").map_or(topic.as_str(), |(_, path)| path)
        }
        Participant::Group { name, .. } => name,
    };
    path.split('/').next().unwrap_or_default()
}

impl Table {
    pub(super) fn describe(&self, number: u64) -> Option<Description> {
        self.transactions.get(&number).map(|transaction| self.description(number, transaction, usize::MAX))
    }

    fn description(&self, number: u64, transaction: &Transaction, participants_max: usize) -> Description {
        Description {
            info: self.info(number),
            outcome: transaction.header.verdict.map(|verdict| verdict.outcome),
            producer: transaction.header.producer.as_ref().map(|(name, _)| name.clone()),
            participants: transaction.participants.iter().take(participants_max).cloned().collect(),
        }
    }

    pub(super) fn overview(&self) -> Overview {
        let oldest =
            self.transactions.iter().filter(|(number, _)| !self.branches.owns(**number)).take(LISTED_MAX);
        Overview {
            active: self.transactions.len() as u64,
            oldest: oldest
                .map(|(number, found)| self.description(*number, found, LISTED_PARTICIPANTS_MAX))
                .collect(),
            next_number: self.next_number,
            prepared_since: self.branches.prepared_since(),
            ..self.totals.clone()
        }
    }

    /// Returns the oldest transactions that use a tenant's topics or groups, each with only those participants.
    pub(super) fn oldest_of(&self, tenants: &BTreeSet<String>) -> Vec<Description> {
        let describe = |(number, transaction): (&u64, &Transaction)| {
            let own = transaction
                .participants
                .iter()
                .filter(|participant| tenants.contains(tenant_of(participant)));
            let participants = Vec::from_iter(own.take(LISTED_PARTICIPANTS_MAX).cloned());
            (!participants.is_empty() && !self.branches.owns(*number))
                .then(|| Description { participants, ..self.description(*number, transaction, 0) })
        };
        self.transactions.iter().filter_map(describe).take(LISTED_MAX).collect()
    }

    pub(super) fn describe_producer(&self, name: &str) -> Option<ProducerDescription> {
        let known = self.producers.get(name)?;
        Some(ProducerDescription {
            name: name.to_owned(),
            producer: known.current,
            timeout_ms: known.timeout_ms,
            transaction: known.transaction.and_then(|number| self.describe(number)),
            last_outcome: known.last.map(|last| last.verdict.outcome),
        })
    }
}
