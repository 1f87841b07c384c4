//! Finds out, without the metadata store, whether this broker alone has lost it.
//!
//! The other brokers report when they last had the store. The bookies report whether it lists another broker, which covers
//! brokers that are silent or that have joined since.

use std::time::Duration;

use futures::future::{join, join_all};
use magnetar_common::bookie_check::CheckReply;
use magnetar_ledger::Contacts;

use super::checks::sample_of_brokers;
use super::status::Answer;
use super::view::VALIDITY;
use crate::jobs::within;
use crate::node::Node;
use crate::ownership::Cluster;

const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The answer of one other broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    /// The broker has had the metadata store well after this one, so it may have confirmed changes and taken bundles.
    HadStore,
    /// The broker has not had the store either, or cannot tell.
    NoStore,
    /// The broker may be dead, or on the other side of a partition. A refused connection may come from a firewall too.
    Unreachable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No other broker has the store, so this broker's view is as new as any.
    OutageOfAll,
    /// An unreachable broker may have the store and confirm changes, but hardly the bookies to take topics over.
    Undecided,
    /// Another broker has the store, or this one is on the smaller side of a partition.
    Overtaken,
}

/// `bookies` are the answers that have arrived from `bookies_asked` bookies.
pub(super) fn verdict(
    brokers: &[Statement],
    bookies: &[CheckReply],
    bookies_asked: usize,
    has_lease: bool,
) -> Verdict {
    let have_all_answered = !brokers.contains(&Statement::Unreachable);
    // At the start of a fault between all brokers and the store, the bookies still find the brokers' registrations.
    let is_another_listed = bookies.contains(&CheckReply::AnotherBroker) && !(have_all_answered && has_lease);
    if brokers.contains(&Statement::HadStore) || is_another_listed {
        Verdict::Overtaken
    } else if have_all_answered || (bookies_asked > 0 && bookies.len() >= bookies_asked) {
        Verdict::OutageOfAll
    } else if 2 * bookies.len() > bookies_asked {
        Verdict::Undecided
    } else {
        Verdict::Overtaken
    }
}

/// Asks some brokers and bookies. `synced_at` is the time at which this broker last had the store.
pub(super) async fn ask(
    node: &Node,
    cluster: &Cluster,
    contacts: &mut Contacts,
    synced_at: Duration,
) -> (Vec<Statement>, Vec<CheckReply>) {
    let ask_broker = |broker| async move {
        match within(&node.clock, PEER_TIMEOUT, node.report_of(&broker)).await {
            Some(Answer::Report(report)) => {
                let had_store_at = report.view_age().map(|age| node.clock.now().saturating_sub(age));
                if had_store_at > Some(synced_at + VALIDITY) {
                    Statement::HadStore
                } else {
                    Statement::NoStore
                }
            }
            Some(Answer::Rejected) => Statement::NoStore,
            Some(Answer::Failed) | None => Statement::Unreachable,
        }
    };
    let brokers = Vec::from_iter(sample_of_brokers(node, cluster).into_iter().map(ask_broker));
    join(join_all(brokers), contacts.ask_about_brokers(cluster.id())).await
}
