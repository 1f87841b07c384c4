//! The gauges of every topic of this broker, in memory or not. A large census is used for a time that grows with its cost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::{Gauges, Handle};
use magnetar_common::topic_name::TopicName;

use super::BrokerService;
use crate::namespace::is_heartbeat;

/// A smaller census is made anew for each caller.
const LARGE: usize = 2_000;
/// For each topic: a few hundred times what it takes to count it.
const KEPT: Duration = Duration::from_micros(100);
/// For the active topics together. Of those that have not answered the gauges are a few seconds old.
const PATIENCE: Duration = Duration::from_millis(50);
const AT_A_TIME: usize = 64;

#[derive(Default)]
pub struct Census {
    pub topics: Vec<(TopicName, Gauges)>,
    /// For each of them the number of its tenant: reading 100,000 names takes far longer than adding up their gauges.
    pub tenant_of: Vec<usize>,
    pub tenants: BTreeMap<String, usize>,
    /// So many of them, at the front, are in memory.
    pub loaded: usize,
    /// Topics without figures: their last owner did not close them, and their turn to be opened has not come.
    pub unmeasured: Vec<TopicName>,
}

impl Census {
    fn push(&mut self, topic: &TopicName, gauges: Gauges) {
        let (tenant, next) = (topic.namespace().tenant(), self.tenants.len());
        let number = self.tenants.get(tenant).copied();
        self.tenant_of.push(number.unwrap_or_else(|| *self.tenants.entry(tenant.into()).or_insert(next)));
        self.topics.push((topic.clone(), gauges));
    }
}

/// With the time until which it is used. Locked while the next one is made.
#[derive(Default)]
pub(super) struct Last(Arc<tokio::sync::Mutex<(Arc<Census>, Duration)>>);

impl BrokerService {
    /// Loads no topic. `None`: the broker is stopping. Cancel-safe.
    pub async fn census(self: &Arc<Self>) -> Option<Arc<Census>> {
        let mut last = Arc::clone(&self.census.0).lock_owned().await;
        if self.clock.now() < last.1 {
            return Some(Arc::clone(&last.0));
        }
        let service = Arc::clone(self);
        let counting = tokio::task::spawn_blocking(move || {
            let mut census = Arc::into_inner(std::mem::take(&mut last.0)).unwrap_or_default();
            let stale = service.count(&mut census);
            (last, census, stale)
        });
        let (mut last, mut census, stale) = counting.await.ok()?;
        let ask = |(at, handle): (usize, Handle)| async move { (at, handle.gauges().await) };
        let mut answers =
            stream::iter(stale).map(ask).buffer_unordered(AT_A_TIME).take_until(self.clock.sleep(PATIENCE));
        while let Some((at, answer)) = answers.next().await {
            census.topics[at].1 = answer.unwrap_or(census.topics[at].1);
        }
        let counted = census.topics.len() + census.unmeasured.len();
        *last =
            (Arc::new(census), self.clock.now() + KEPT * if counted < LARGE { 0 } else { counted as u32 });
        Some(Arc::clone(&last.0))
    }

    /// Into the memory of the census before. Gives the topics that have newer gauges, with their places.
    fn count(&self, census: &mut Census) -> Vec<(usize, Handle)> {
        let (now, mut stale) = (self.clock.now(), Vec::new());
        census.topics.clear();
        census.tenant_of.clear();
        census.tenants.clear();
        census.unmeasured.clear();
        self.topics.each_loaded(|topic, handle| {
            if !handle.is_closed() && !is_heartbeat(topic) {
                let (gauges, is_stale) = handle.last_gauges(now);
                stale.extend(is_stale.then(|| (census.topics.len(), handle.clone())));
                census.push(topic, gauges);
            }
        });
        census.loaded = census.topics.len();
        self.unloaded.each(|topic, figures| match figures {
            _ if self.topics.get(topic).is_some()
                || !self.ownership.is_owned(topic)
                || is_heartbeat(topic) => {}
            Some(figures) => census.push(topic, figures.gauges()),
            None => census.unmeasured.push(topic.clone()),
        });
        stale
    }
}
