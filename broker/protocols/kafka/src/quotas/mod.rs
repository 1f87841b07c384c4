//! Stores Kafka's client quotas for each namespace, and throttles the connections to which they apply.
//!
//! As in Kafka, a quota holds on each broker by itself. The rate limits of tenants and topics apply in addition.

mod requests;
mod throttling;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use magnetar_broker_metadata::records::{Record, RecordType, Update, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::{NamespaceName, encode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) use self::throttling::ClientQuotas;
use self::throttling::Limiters;

const QUOTA_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Direction {
    Produce,
    Fetch,
}

/// The users or the client ids to which a quota applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Selector {
    /// All of them share the quota.
    #[default]
    Shared,
    /// Each one that has no quota of its own gets this one.
    Default,
    Named(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Entity {
    user: Selector,
    client: Selector,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Quota {
    entity: Entity,
    bytes_per_second: BTreeMap<Direction, u64>,
}

impl Entity {
    fn name(&self) -> String {
        let [user, client] = [&self.user, &self.client].map(|selector| match selector {
            Selector::Shared => "all".to_owned(),
            Selector::Default => "default".to_owned(),
            Selector::Named(name) => format!("={}", encode(name)),
        });
        format!("user {user} client {client}")
    }

    fn key(&self, namespace: &NamespaceName) -> String {
        key_of::<Quota>(namespace, &self.name())
    }
}

impl Record for Quota {
    const KIND: &str = "kafka-quotas";
    const FORMAT: &str = "kafka-quota-1";
    const BYTES_MAX: usize = 4 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        QUOTA_BYTES + 2 * self.entity.name().len()
    }
}

/// This broker's copies of the quotas, and the usage of its clients.
#[derive(Default)]
pub(crate) struct Quotas {
    changes: AtomicU64,
    copies: Mutex<HashMap<NamespaceName, BTreeMap<Entity, Arc<Quota>>>>,
    /// The limiters that connections share. Each lasts as long as one of them, or as its debt.
    limiters: Mutex<Limiters>,
}

impl Quotas {
    pub(crate) fn record_type(self: &Arc<Self>) -> RecordType {
        let quotas = Arc::clone(self);
        RecordType::observed(move |update: Update<'_, Quota>| {
            if let Some(quota) = &update.after {
                update.check_key(&quota.entity.key(update.namespace))?;
            }
            let mut copies = quotas.copies.lock();
            let mut own = copies.remove(update.namespace).unwrap_or_default();
            if let Some(quota) = &update.before {
                own.remove(&quota.entity);
            }
            if let Some(quota) = update.after {
                own.insert(quota.entity.clone(), quota);
            }
            if !own.is_empty() {
                copies.insert(update.namespace.clone(), own);
            }
            quotas.changes.fetch_add(1, Ordering::Release);
            Ok(())
        })
    }

    /// Returns the rate of the most specific quota of a client, and the clients that share it.
    fn rate_of(
        &self,
        namespace: &NamespaceName,
        user: &str,
        client: &str,
        direction: Direction,
    ) -> Option<(u64, Entity)> {
        let copies = self.copies.lock();
        let quotas = copies.get(namespace)?;
        let selectors = |name: &str| [Selector::Named(name.into()), Selector::Default, Selector::Shared];
        let own = |selector: &Selector, name: &str| {
            if *selector == Selector::Shared { Selector::Shared } else { Selector::Named(name.into()) }
        };
        for of_user in selectors(user) {
            for of_client in selectors(client) {
                let entity = Entity { user: of_user.clone(), client: of_client };
                if let Some(rate) =
                    quotas.get(&entity).and_then(|quota| quota.bytes_per_second.get(&direction))
                {
                    return Some((
                        *rate,
                        Entity { user: own(&entity.user, user), client: own(&entity.client, client) },
                    ));
                }
            }
        }
        None
    }

    /// Returns whether some quota names this user.
    fn names_user(&self, namespace: &NamespaceName, user: &str) -> bool {
        let user = Selector::Named(user.into());
        let first = Entity { user: user.clone(), client: Selector::Shared };
        let copies = self.copies.lock();
        copies
            .get(namespace)
            .and_then(|quotas| quotas.range(first..).next())
            .is_some_and(|(entity, _)| entity.user == user)
    }
}
