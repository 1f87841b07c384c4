//! Refuses new objects while etcd is nearly full, or while their tenant has used its metadata quota.
//!
//! The rest of etcd is kept for what exists: loading, rolling over and deleting a topic must never be checked here. A size that
//! is unknown refuses nothing.

use magnetar_common::metadata::Space;
use magnetar_common::text::size;
use magnetar_common::topic_name::{Domain, SYSTEM_TENANT, TopicName};

use super::error::StoreError;
use super::internal_topics::is_internal;
use super::store::NamespaceStore;

/// The kinds of creation, which are refused one after the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// A new topic, partition, queue, exchange, binding, namespace or tenant.
    New,
    /// A durable subscription, a schema or the first use of a partition. An accepted topic needs these to be usable.
    OfExistingTopic,
}

impl Growth {
    /// Returns the percentage of etcd's quota from which this kind of creation is refused.
    pub fn refused_from_percent(self) -> u64 {
        match self {
            Growth::New => 80,
            Growth::OfExistingTopic => 90,
        }
    }
}

/// A broker's latest measurement of the metadata store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SpaceState {
    /// The store has no quota.
    #[default]
    Unlimited,
    Known(Space),
    /// The measurement has failed for this reason.
    Unknown(String),
}

impl SpaceState {
    /// Returns the measurement if it refuses this kind of creation.
    pub fn refusing(&self, growth: Growth) -> Option<Space> {
        match self {
            SpaceState::Known(space) if space.used_percent() >= growth.refused_from_percent() => Some(*space),
            _ => None,
        }
    }
}

impl NamespaceStore {
    /// Returns the result of the latest [`Self::measure_space`].
    pub fn space(&self) -> SpaceState {
        self.space.lock().clone()
    }

    /// Measures the metadata store for the checks of this store and its clones. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn measure_space(&self) {
        let state = match self.metadata().space().await {
            Ok(Some(space)) => SpaceState::Known(space),
            Ok(None) => SpaceState::Unlimited,
            Err(error) => SpaceState::Unknown(error.to_string()),
        };
        let before = std::mem::replace(&mut *self.space.lock(), state.clone());
        match (&before, &state) {
            (SpaceState::Unknown(_), SpaceState::Unknown(_)) => {}
            (_, SpaceState::Unknown(reason)) => {
                tracing::warn!(%reason, "could not read etcd's size and quota; new topics are accepted however full it is");
            }
            _ => match (before.refusing(Growth::New), state.refusing(Growth::New)) {
                (None, Some(space)) => tracing::warn!("{}", refusal(space, Growth::New)),
                (Some(_), None) => tracing::info!("etcd has enough space again; new topics are accepted"),
                _ => {}
            },
        }
    }

    /// Fails with `Invalid` if etcd is too full for this kind of creation. The system tenant is exempt, because existing
    /// topics need its coordinators.
    pub(crate) fn check_space(&self, tenant: &str, growth: Growth) -> Result<(), StoreError> {
        let refusing = self.space.lock().refusing(growth);
        match refusing {
            Some(space) if tenant != SYSTEM_TENANT => Err(StoreError::Invalid(refusal(space, growth))),
            _ => Ok(()),
        }
    }

    /// Works like [`Self::check_space`] for a new record, but passes if `key` exists, so that its creation can report that.
    pub(super) async fn check_space_unless_exists(&self, tenant: &str, key: &str) -> Result<(), StoreError> {
        let checked = self.check_space(tenant, Growth::New);
        if checked.is_err() && self.records.exists(key).await? { Ok(()) } else { checked }
    }

    /// Fails with `Invalid` unless etcd and the tenant's metadata quota have room for `records` more topics, partitions or
    /// subscriptions.
    #[magnetar_common::boxed]
    pub(super) async fn check_capacity(
        &self,
        tenant: &str,
        growth: Growth,
        records: u32,
    ) -> Result<(), StoreError> {
        if records == 0 || tenant == SYSTEM_TENANT {
            return Ok(());
        }
        self.check_space(tenant, growth)?;
        match &self.topic_usage {
            Some(usage) => usage.admit(self.metadata(), tenant, growth, records).await,
            None => Ok(()),
        }
    }

    /// Fails with `Invalid` unless there is room for a new durable subscription of the topic, or for the first use of a partition.
    pub async fn check_addition_to(&self, topic: &TopicName) -> Result<(), StoreError> {
        if topic.domain() != Domain::Persistent || is_internal(topic) {
            return Ok(());
        }
        self.check_capacity(topic.namespace().tenant(), Growth::OfExistingTopic, 1).await
    }
}

fn refusal(space: Space, growth: Growth) -> String {
    let refused = match growth {
        Growth::New => "new topics, partitions, queues and namespaces",
        Growth::OfExistingTopic => "new subscriptions, schemas and the first use of a partition",
    };
    format!(
        "etcd is nearly full: it uses {} % of its quota of {}, and {refused} are refused from {} % on; delete topics, or ask an \
         operator to compact etcd or to raise its quota",
        space.used_percent(),
        size(space.quota_bytes),
        growth.refused_from_percent()
    )
}
