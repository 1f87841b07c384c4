//! Stores Kafka's client quotas for each namespace, and throttles the connections to which they apply.
//!
//! As in Kafka, a quota holds on each broker by itself. The rate limits of tenants and topics apply in addition.

mod requests;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use magnetar_broker_core::access::user_of;
use magnetar_broker_core::records::{Record, RecordType, Update, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_common::topic_name::{NamespaceName, encode};
use magnetar_proto_kafka::Text;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::Context;

const SECOND: Duration = Duration::from_secs(1);
/// Maximum pause after one request. It is below the timeouts of clients. The next requests make up for a longer one.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const QUOTA_BYTES: usize = 512;
/// The name of the user if authentication is off.
const ANONYMOUS: &str = "ANONYMOUS";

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

type SharedLimiter = Arc<Mutex<RateLimiter>>;
type Limiters = HashMap<(NamespaceName, Entity, Direction), Weak<Mutex<RateLimiter>>>;

/// This broker's copies of the quotas, and the usage of its clients.
#[derive(Default)]
pub(crate) struct Quotas {
    changes: AtomicU64,
    copies: Mutex<HashMap<NamespaceName, BTreeMap<Entity, Arc<Quota>>>>,
    /// The limiters that connections share. Each lasts as long as one of them.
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

    fn limiter(&self, context: &Context, client: &str, direction: Direction) -> Option<SharedLimiter> {
        let caller = context.session.caller();
        let user = user_of(caller).or(caller.principal()).unwrap_or(ANONYMOUS);
        let (rate, sharers) = self.rate_of(&context.namespace, user, client, direction)?;
        let mut limiters = self.limiters.lock();
        if limiters.len() == limiters.capacity() {
            limiters.retain(|_, limiter| limiter.strong_count() > 0);
        }
        let known = limiters.entry((context.namespace.clone(), sharers, direction)).or_default();
        let limiter =
            known.upgrade().unwrap_or_else(|| Arc::new(Mutex::new(RateLimiter::new(rate, SECOND, SECOND))));
        limiter.lock().set_limit(rate, context.service.clock.now());
        *known = Arc::downgrade(&limiter);
        Some(limiter)
    }
}

/// The quotas of one connection. The client id of its first request counts for all.
#[derive(Default)]
pub(crate) struct ClientQuotas {
    /// The count of changes at which the limiters were looked up.
    changes: u64,
    client: Option<String>,
    limiters: [Option<SharedLimiter>; 2],
}

impl ClientQuotas {
    /// Counts the bytes of a request or a response, and returns the time for which the connection must then pause.
    pub(crate) fn spend(
        &mut self,
        context: &Context,
        client: &Text,
        direction: Direction,
        bytes: usize,
    ) -> Duration {
        let quotas = &context.handler.quotas;
        let changes = quotas.changes.load(Ordering::Acquire);
        if changes != self.changes {
            let client = self.client.get_or_insert_with(|| client.to_string());
            self.limiters = [Direction::Produce, Direction::Fetch]
                .map(|direction| quotas.limiter(context, client, direction));
            self.changes = changes;
        }
        let Some(limiter) = &self.limiters[direction as usize] else { return Duration::ZERO };
        limiter.lock().spend(bytes as u64, context.service.clock.now()).min(PAUSE_MAX)
    }
}
