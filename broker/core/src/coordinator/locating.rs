//! Finds the shard of a name by asking the coordinators of its chain, and caches their answers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_cluster::node::Node;
use serde::{Deserialize, Serialize};

use super::handle::{Coordinator, Unavailable};
use super::machine::StateMachine;
use super::scope::next_in_chain;
use super::shards::Coordinators;
use crate::state_topic::shard_of;

/// The call that [`Coordinators::serves`] serves.
pub const SERVES: Endpoint<Question, bool> = Endpoint::new(Route::CoordinatorServes);

/// Timeout of one question. It ends the wait for a broker that is paused or cut off, whose bundles move after 3 s.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which a shard that has kept a name is asked again, because it may have deleted the name's state.
const KEPT_TTL: Duration = Duration::from_secs(1);

/// Maximum memory of the cached locations.
const CACHE_BYTES_MAX: usize = 16 << 20;

/// Asks the coordinator of a shard whether it serves a name.
#[derive(Serialize, Deserialize)]
pub struct Question {
    /// The local name of the state topic.
    pub topic: String,
    pub shard: u32,
    pub name: String,
}

#[derive(Clone, Copy)]
struct Location {
    /// All earlier shards of the chain have passed the name on, which holds for good.
    shard: u32,
    expires_at: Duration,
}

#[derive(Default)]
pub(super) struct Locations {
    by_name: HashMap<String, Location>,
    bytes: usize,
}

impl Locations {
    fn insert(&mut self, name: &str, location: Location) {
        if self.bytes >= CACHE_BYTES_MAX {
            *self = Locations::default();
        }
        if self.by_name.insert(name.to_owned(), location).is_none() {
            self.bytes += 2 * size_of::<(String, Location)>() + name.len();
        }
    }
}

impl<M: StateMachine> Coordinators<M> {
    /// Returns the shard of a name. A result that is out of date is harmless, because its coordinator refuses the name.
    pub async fn locate(&self, node: &Arc<Node>, name: &str) -> Result<u32, Unavailable> {
        let count = self.recent_count(node).await.map_err(|_| Unavailable::NotLocated)?;
        let last = shard_of(name, count);
        let mut shard = last % self.topic.initial_shards;
        if shard == last {
            return Ok(shard);
        }
        let known = self.locations.lock().by_name.get(name).copied();
        if let Some(known) = known {
            if known.shard >= last || node.clock.now() < known.expires_at {
                return Ok(known.shard);
            }
            shard = known.shard;
        }
        while shard < last && !Box::pin(self.ask_shard(node, shard, name)).await? {
            shard = next_in_chain(shard, last);
        }
        let expires_at = node.clock.now() + KEPT_TTL;
        self.locations.lock().insert(name, Location { shard, expires_at });
        Ok(shard)
    }

    /// Makes the next [`Self::locate`] ask again whether a shard still keeps the name.
    pub fn expire_location(&self, name: &str) {
        if let Some(known) = self.locations.lock().by_name.get_mut(name) {
            known.expires_at = Duration::ZERO;
        }
    }

    /// Returns a handle for requests about these names. Fails unless they all belong to one shard of this broker.
    pub async fn get_for(&self, node: &Arc<Node>, names: Vec<String>) -> Result<Coordinator<M>, Unavailable> {
        let mut found = None;
        for name in &names {
            let shard = self.locate(node, name).await?;
            if *found.get_or_insert(shard) != shard {
                return Err(Unavailable::NotCoordinator);
            }
        }
        let shard = found.ok_or(Unavailable::NotCoordinator)?;
        Ok(self.get(node, shard).await?.for_names(names))
    }

    /// Returns whether a shard of this broker serves a name. If not, it never will again.
    pub async fn serves(&self, node: &Arc<Node>, shard: u32, name: String) -> Result<bool, Unavailable> {
        let coordinator = self.get(node, shard).await?;
        let count = self.recent_count(node).await.map_err(|_| Unavailable::NotLocated)?;
        coordinator.serves(name, count).await
    }

    async fn ask_shard(&self, node: &Arc<Node>, shard: u32, name: &str) -> Result<bool, Unavailable> {
        let topic = self.topic.shard_topic(shard);
        // A coordinator may go on while the metadata store is unavailable, but a lookup would fail then.
        if node.ownership.is_held(&topic) {
            return self.serves(node, shard, name.to_owned()).await;
        }
        let question = Question { topic: self.topic.name.to_owned(), shard, name: name.to_owned() };
        let call = SERVES.call(&question).within(QUESTION_TIMEOUT);
        let here =
            || async { self.serves(node, shard, name.to_owned()).await.map_err(CallError::unavailable) };
        node.calls.call_owner(&topic, &call, here).await.required().map_err(|error| {
            tracing::debug!(%topic, %error, "could not ask a coordinator for a name; the request is retried");
            Unavailable::NotLocated
        })
    }
}
