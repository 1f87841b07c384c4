//! Finds the broker that serves a topic, and caches it briefly.

use std::collections::HashMap;
use std::time::Duration;

use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

use super::{Calls, routes};
use crate::lookup::{Located, LookupOptions, Owner};

/// How long a topic's owner is cached, so that a series of requests needs only one lookup.
const OWNER_TTL: Duration = Duration::from_secs(1);
const OWNERS_MAX: usize = 4_096;

/// Time after which a broker that is to assign or claim a bundle counts as unreachable. The caller may then choose again.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(5);

const DEPARTURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a broker has for its answer after it has left the cluster. A stopping broker leaves before it closes its topics.
const DEPARTURE_GRACE_PERIOD: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct KnownOwners(Mutex<HashMap<TopicName, KnownOwner>>);

struct KnownOwner {
    owner: Owner,
    expires_at: Duration,
}

impl KnownOwners {
    fn current(&self, topic: &TopicName, now: Duration) -> Option<Owner> {
        self.0.lock().get(topic).filter(|known| now < known.expires_at).map(|known| known.owner.clone())
    }

    fn last(&self, topic: &TopicName) -> Option<Owner> {
        self.0.lock().get(topic).map(|known| known.owner.clone())
    }

    fn remember(&self, topic: &TopicName, owner: Owner, now: Duration) {
        let mut owners = self.0.lock();
        if owners.len() >= OWNERS_MAX {
            owners.clear();
        }
        owners.insert(topic.clone(), KnownOwner { owner, expires_at: now + OWNER_TTL });
    }
}

fn unassigned(topic: &TopicName) -> StoreError {
    StoreError::Unplaced(format!("no broker serves topic {topic} yet; retry later"))
}

impl Calls {
    /// Returns the broker that serves the topic, or `None` if it is this one. A bundle without an owner is assigned first.
    pub async fn owner_of(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        if self.ownership.is_owned(topic) {
            return Ok(None);
        }
        if let Some(owner) = self.owners.current(topic, self.clock.now()) {
            return Ok(Some(owner));
        }
        let owner = match self.ownership.locate(topic, LookupOptions::default()).await? {
            Located::Serves(owner) => owner,
            Located::Ask { .. } => self.serving(topic).await.ok_or_else(|| unassigned(topic))?,
        };
        if owner.broker_url == self.advertised.broker_url {
            return Ok(None);
        }
        self.owners.remember(topic, owner.clone(), self.clock.now());
        Ok(Some(owner))
    }

    /// Works like [`Self::owner_of`], but returns the last known owner while the metadata store is unavailable, and
    /// `None` while the topic is still open here. The caller must be ready for that broker's refusal.
    pub async fn likely_owner_of(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        if self.ownership.is_owned(topic) || self.topics.get(topic).is_some() {
            return Ok(None);
        }
        if let Some(owner) = self.owners.current(topic, self.clock.now()) {
            return Ok(Some(owner));
        }
        let last = self.owners.last(topic);
        let lookup = Box::pin(self.owner_of(topic));
        if last.is_none() {
            return lookup.await;
        }
        match self.reads.unless_silent(lookup).await {
            Err(_) | Ok(Err(StoreError::Metadata(_))) => Ok(last),
            Ok(found) => found,
        }
    }

    /// Waits until a broker that is registered now has left the cluster, and is not expected to answer.
    pub(super) async fn departure_of(&self, broker: &Owner) {
        let is_registered = || {
            let brokers = self.cluster.as_ref().map(|cluster| cluster.directory().now());
            brokers.is_some_and(|brokers| {
                brokers.values().any(|record| record.web_service_url == broker.http_url)
            })
        };
        if !is_registered() {
            return std::future::pending().await;
        }
        while is_registered() {
            self.clock.sleep(DEPARTURE_CHECK_INTERVAL).await;
        }
        self.clock.sleep(DEPARTURE_GRACE_PERIOD).await;
    }

    /// Makes the next [`Self::owner_of`] look the topic up again.
    pub fn forget_owner(&self, topic: &TopicName) {
        if let Some(known) = self.owners.0.lock().get_mut(topic) {
            known.expires_at = Duration::ZERO;
        }
    }

    /// Returns the broker that serves a topic, and has its bundle assigned first if necessary. Returns `None`
    /// if no broker can serve the topic now.
    #[magnetar_common::boxed]
    pub async fn serving(&self, topic: &TopicName) -> Option<Owner> {
        let (broker, authoritative) =
            match self.ownership.locate(topic, LookupOptions::default()).await.ok()? {
                Located::Serves(broker) => return Some(broker),
                Located::Ask { broker, authoritative } => (broker, authoritative),
            };
        // The chosen broker claims the bundle when it receives a lookup, so one is sent as a client would
        // send it.
        let call = routes::look_up(topic, authoritative).within(ASSIGNMENT_TIMEOUT);
        let found = self.call(&broker, &call).await.required().ok()?;
        let url = |name: &str| found[name].as_str().filter(|url| !url.is_empty()).map(str::to_owned);
        Some(Owner {
            broker_url: url("brokerUrl")?,
            http_url: url("httpUrl")?,
            broker_url_tls: url("brokerUrlTls"),
            http_url_tls: url("httpUrlTls"),
        })
    }

    /// Returns the broker that serves the topic, or `None` if it is this broker.
    #[magnetar_common::boxed]
    pub(crate) async fn remote_owner(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        if !self.ownership.is_shared() {
            return Ok(None);
        }
        let located = self.ownership.locate(topic, LookupOptions::default()).await?;
        let (Located::Serves(owner) | Located::Ask { broker: owner, .. }) = located;
        Ok((owner != self.advertised).then_some(owner))
    }

    /// Returns the broker to which a call for the topic goes, or `None` if that is this one.
    #[magnetar_common::boxed]
    pub(super) async fn locate_for_call(
        &self,
        topic: &TopicName,
        is_redirected: bool,
    ) -> Result<Option<Owner>, StoreError> {
        if self.ownership.is_owned(topic) || !self.ownership.is_shared() {
            return Ok(None);
        }
        let owner = match self.ownership.locate(topic, LookupOptions::default()).await? {
            Located::Serves(owner) => owner,
            Located::Ask { broker, .. } if is_redirected => broker,
            Located::Ask { .. } => self.serving(topic).await.ok_or_else(|| unassigned(topic))?,
        };
        Ok((owner.http_url != self.advertised.http_url).then_some(owner))
    }
}
