//! Finds out, without the metadata store, whether this broker alone has lost it.
//!
//! The other brokers report when they last had the store. The bookies report whether it lists another broker, which covers
//! brokers that are silent or that have joined since.

use std::time::Duration;

use futures::future::{join, join_all};
use magnetar_common::bookie_check::Testimony;
use magnetar_ledger::Contacts;

use super::checks::sample_of_brokers;
use super::confirmation::has_ended;
use super::status::Answer;
use super::view::VALIDITY;
use crate::jobs::within;
use crate::namespace::Cluster;
use crate::service::BrokerService;

const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// What one other broker has said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    /// The broker has had the metadata store well after this one, so it may have confirmed changes and taken bundles.
    HadStore,
    /// The broker has not had the store either, or cannot tell.
    NoStore,
    /// Nothing listens at the broker's address.
    Ended,
    Silent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No other broker has the store, so this broker's view is as new as any.
    OutageOfAll,
    /// Another broker has the store, or nobody can be asked.
    Overtaken,
}

/// The bookies count only if some broker has not answered or the lease has ended. At the start of a fault between all
/// brokers and the store, the bookies still find the brokers' registrations.
pub(super) fn verdict(brokers: &[Statement], bookies: &[Testimony], has_lease: bool) -> Verdict {
    let have_all_answered = brokers.iter().all(|statement| *statement == Statement::NoStore);
    let is_isolated =
        bookies.is_empty() && brokers.contains(&Statement::Silent) && !brokers.contains(&Statement::NoStore);
    let is_another_listed = bookies.contains(&Testimony::AnotherBroker) && !(have_all_answered && has_lease);
    if brokers.contains(&Statement::HadStore) || is_another_listed || is_isolated {
        Verdict::Overtaken
    } else {
        Verdict::OutageOfAll
    }
}

/// Asks some brokers and bookies. `synced_at` is the time at which this broker last had the store.
pub(super) async fn ask(
    service: &BrokerService,
    cluster: &Cluster,
    contacts: &mut Contacts,
    synced_at: Duration,
) -> (Vec<Statement>, Vec<Testimony>) {
    let ask_broker = |broker| async move {
        match within(&service.clock, PEER_TIMEOUT, service.report_of(&broker)).await {
            Some(Answer::Report(report)) => {
                let had_store_at = report.view_age().map(|age| service.clock.now().saturating_sub(age));
                if had_store_at > Some(synced_at + VALIDITY) {
                    Statement::HadStore
                } else {
                    Statement::NoStore
                }
            }
            Some(Answer::Rejected) => Statement::NoStore,
            Some(Answer::Failed(error)) if has_ended(&error) => Statement::Ended,
            Some(Answer::Failed(_)) | None => Statement::Silent,
        }
    };
    let brokers = Vec::from_iter(sample_of_brokers(service, cluster).into_iter().map(ask_broker));
    join(join_all(brokers), contacts.ask_about_brokers(cluster.id())).await
}
