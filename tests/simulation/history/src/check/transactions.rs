//! Collects what is known about each transaction, and checks that readers see only committed messages.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Model, Verdict};
use crate::{Entry, Event, Message, Rule, Transaction, Violation};

#[derive(Default)]
pub(super) struct Transactions {
    by_message: BTreeMap<Message, Transaction>,
    fates: BTreeMap<Transaction, Fate>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Fate {
    /// The time at which the client asked for the commit.
    requested: Option<Duration>,
    /// The first time at which a response or a delivered message showed that the transaction had committed.
    pub(super) committed: Option<Duration>,
    /// Whether the transaction's own client learned of the commit.
    pub(super) is_confirmed: bool,
    is_aborted: bool,
}

impl Fate {
    pub(super) fn may_be_committed(self) -> bool {
        self.requested.is_some() && !self.is_aborted
    }
}

/// Returns the message that an event shows to a reader.
fn shown(event: &Event) -> Option<Message> {
    match *event {
        Event::Delivered { message, .. } | Event::DeadLettered { message, .. } => Some(message),
        _ => None,
    }
}

impl Transactions {
    pub(super) fn new(history: &[Entry]) -> Self {
        let Self { mut by_message, mut fates } = Self::default();
        for (at, event) in history {
            match *event {
                Event::Enlisted { transaction, message } => {
                    by_message.insert(message, transaction);
                    fates.entry(transaction).or_default();
                }
                Event::Committing { transaction } => {
                    fates.entry(transaction).or_default().requested.get_or_insert(*at);
                }
                Event::Ended { transaction, is_committed: false } => {
                    fates.entry(transaction).or_default().is_aborted = true
                }
                Event::Ended { transaction, is_committed: true } => {
                    let fate = fates.entry(transaction).or_default();
                    fate.is_confirmed = true;
                    fate.committed.get_or_insert(*at);
                }
                _ => {}
            }
            if let Some(transaction) = shown(event).and_then(|message| by_message.get(&message)) {
                fates.entry(*transaction).or_default().committed.get_or_insert(*at);
            }
        }
        Self { by_message, fates }
    }

    /// Returns what is known about the message's transaction, or `None` if the message is not part of one.
    pub(super) fn fate_of(&self, message: Message) -> Option<Fate> {
        Some(self.fates[self.by_message.get(&message)?])
    }
}

pub(super) fn only_commits_are_read(model: &Model<'_>) -> Verdict {
    for (at, event) in model.history {
        let Some(message) = shown(event) else { continue };
        let Some(fate) = model.transactions.fate_of(message) else { continue };
        let reason = match fate.requested {
            _ if fate.is_aborted => "its transaction was aborted",
            Some(requested) if requested <= *at => continue,
            _ => "its client had not asked for the commit",
        };
        let details = format!("{message:?} was delivered at {at:?}, but {reason}");
        return Err(Violation::new(Rule::OnlyCommitsAreRead, &[message], details));
    }
    let contradictory =
        model.transactions.fates.iter().find(|(_, fate)| fate.is_confirmed && !fate.may_be_committed());
    contradictory.map_or(Ok(()), |(transaction, _)| {
        let details = format!("transaction {transaction} is reported as committed, but it was aborted");
        Err(Violation::new(Rule::TransactionIsAtomic, &[], details))
    })
}
