//! Finds the reasons for which a server must stay although its pool could do with fewer.
//!
//! These checks scan all ledgers, queues or namespaces, so they run only just before a removal.

use anyhow::Result;
use magnetar_broker_metadata::namespace::NamespaceStore;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::text::printable;
use magnetar_ledger::Client;
use magnetar_proto_bookkeeper::BookieId;

use crate::backend::{Fleet, Group, Server};
use crate::drain_facts::Facts;
use crate::{safe_to_stop, transient_queues};

pub(crate) async fn to_removing_broker(
    store: &SharedMetadata,
    fleet: &Fleet,
    group: &Group,
    server: &Server,
) -> Result<Option<String>> {
    // An operator who lowers the maximum has decided that the broker ends.
    if group.running().count() > group.limits.max {
        return to_retiring(store, group).await;
    }
    // A broker that advertises another address than its back end expects may be this one.
    let others =
        Vec::from_iter(fleet.groups.iter().flat_map(Group::running).filter(|other| *other != server));
    let is_elsewhere = |broker: &str| {
        others.iter().filter_map(|other| other.broker.as_deref()).any(|id| broker.starts_with(id))
    };
    let queues = transient_queues::by_broker(store).await?;
    Ok(queues
        .iter()
        .find(|(broker, _)| !is_elsewhere(broker))
        .map(|(broker, queues)| format!("{queues} would end with the broker {}", printable(broker))))
}

/// Runs the checks of `magnetar bookie safe-to-stop` and `magnetar bookie drain`.
pub(crate) async fn to_draining(client: &Client, group: &Group, bookie: &BookieId) -> Result<Option<String>> {
    let store = client.metadata_store();
    if let Some(obstacle) = to_retiring(store, group).await? {
        return Ok(Some(obstacle));
    }
    if let Some(obstacle) = safe_to_stop::obstacle(client).await? {
        return Ok(Some(obstacle));
    }
    let facts = Facts::read(store, &client.env().clock, bookie).await?;
    // A retired pool is meant to take no more writes.
    let is_blocked = facts.is_needed() || (group.limits.max > 0 && facts.stopped_writes().is_some());
    Ok(is_blocked.then(|| {
        let mut sentences = vec!["too few writable bookies would remain.".to_owned()];
        sentences.extend(facts.obstacles());
        sentences.join(" ")
    }))
}

/// Names a tenant or a namespace that needs a group whose maximum is 0.
async fn to_retiring(store: &SharedMetadata, group: &Group) -> Result<Option<String>> {
    if group.limits.max > 0 {
        return Ok(None);
    }
    let choices = NamespaceStore::new(store.clone()).pool_choices().await?;
    let mut holders = choices.tenants.iter().chain(&choices.namespaces);
    let user = holders.find(|(_, choice)| choice.pool(group.layer) == group.pool).map(|(name, _)| name);
    Ok(match (user, choices.unknown.first()) {
        (Some(name), _) => Some(format!("{} still uses the pool", printable(name))),
        (None, Some(name)) => Some(format!("the pools of {} cannot be read", printable(name))),
        (None, None) => None,
    })
}
