//! Tells the consumers of advisories about the queues and topics that their client may see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::{Permission, Scope};
use magnetar_broker_metadata::namespace::topic_list;
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_proto_openwire::ids::{Destination, DestinationKind};

use super::advisories::OF_LASTING;
use super::consumers::ConsumerKey;
use super::{Connection, Failure, Handled};
use crate::exception::Exception;
use crate::names;

/// Maximum number of destinations of one kind that a listener is told about.
const LISTED_MAX: usize = 10_000;
/// The memory that is counted for a destination besides its name.
const LISTED_BYTES: usize = 96;
/// Time for which a listing waits for a client that does not read. The next review continues it.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Listing {
    /// Whether the destinations may have changed.
    pub(super) is_due: bool,
    /// The destinations that each listener has been told about.
    known: BTreeMap<ConsumerKey, BTreeSet<Destination>>,
    _charge: Option<Charge>,
}

impl Listing {
    pub(super) fn has_listeners(&self) -> bool {
        !self.known.is_empty()
    }
}

impl Connection<'_> {
    /// Reports the destinations that have appeared or gone. A failure is retried at the next review.
    pub(super) async fn update_listing(&mut self) -> Handled {
        self.advisories.listing.is_due = false;
        let mut listeners = self.advisories.listeners.clone();
        listeners
            .retain(|_, (_, topics)| topics.iter().any(|topic| OF_LASTING.contains(&topic.name.as_str())));
        let known = &mut self.advisories.listing.known;
        known.retain(|key, _| listeners.contains_key(key));
        for key in listeners.keys() {
            known.entry(*key).or_default();
        }
        if listeners.is_empty() {
            self.advisories.listing._charge = None;
            return Ok(());
        }
        let visible = match self.visible_destinations().await {
            Err(Failure::Exception(error)) => {
                tracing::info!(
                    reason = error.reason,
                    "could not list the destinations for a client; retrying"
                );
                return Ok(());
            }
            visible => visible?,
        };
        let bytes: usize = visible.iter().map(|destination| LISTED_BYTES + destination.name.len()).sum();
        let account = self.broker.service.accounts.of_tenant(self.client.namespace.tenant());
        self.advisories.listing._charge = Some(account.charge(Purpose::Queues, bytes * listeners.len()));
        for (key, listener) in &listeners {
            let known = &self.advisories.listing.known[key];
            for subject in Vec::from_iter(known.symmetric_difference(&visible).cloned()) {
                if !self.serve_until(OUTPUT_TIMEOUT, |connection| !connection.is_congested()).await? {
                    return Ok(());
                }
                let known = self.advisories.listing.known.entry(*key).or_default();
                let is_removal = known.remove(&subject);
                if !is_removal {
                    known.insert(subject.clone());
                }
                self.advise(listener, subject, is_removal);
            }
        }
        Ok(())
    }

    async fn visible_destinations(&mut self) -> Handled<BTreeSet<Destination>> {
        let broker = self.broker.clone();
        let client = Arc::clone(&self.client);
        let mut queues = BTreeMap::new();
        for queue in broker.layer.find_all(&client.namespace, "") {
            if queue.owner.is_none() {
                queues.insert(queue.name().to_owned(), queue.topic.clone());
            }
        }
        for (queue, partition) in self.virtual_queues(">").await? {
            queues.insert(queue, partition.whole());
        }
        let mut topics = BTreeMap::new();
        let listed = self.follow_topics().await?;
        for log in listed.iter() {
            if !topic_list::is_system(log)
                && let Some(name) = broker.layer.jms_topic_on(&log.whole()).map_err(Exception::from)?
            {
                topics.insert(name, log.whole());
            }
        }
        let mut visible = BTreeSet::new();
        for (kind, candidates) in [(DestinationKind::Queue, queues), (DestinationKind::Topic, topics)] {
            let count_max = visible.len() + LISTED_MAX;
            for (name, topic) in candidates {
                if visible.len() == count_max {
                    break;
                }
                // The client would take such a name for a list or a pattern.
                if name.contains(',') || names::has_wildcard(&name) {
                    continue;
                }
                let permission = Permission::Lookup(Scope::Topic(topic));
                let is_allowed = broker.service.access.allows(client.session.caller(), &permission);
                if self.while_serving(is_allowed).await?.map_err(Exception::from)? {
                    visible.insert(Destination { kind, name });
                }
            }
        }
        Ok(visible)
    }
}
