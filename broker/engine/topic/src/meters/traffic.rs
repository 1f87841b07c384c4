//! Sums the traffic of each namespace on this broker. The sums outlive the topics, so a move does not reset them.
//!
//! A topic adds the growth of its own counters once for each batch of receipts, each dispatch and each fetch.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Messages and bytes that topics have stored and delivered. The fields are part of a stored format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub messages_in: u64,
    pub bytes_in: u64,
    pub messages_out: u64,
    pub bytes_out: u64,
}

impl Volume {
    /// Applies `combine` to each pair of fields.
    pub fn zip(self, other: Volume, combine: fn(u64, u64) -> u64) -> Volume {
        Volume {
            messages_in: combine(self.messages_in, other.messages_in),
            bytes_in: combine(self.bytes_in, other.bytes_in),
            messages_out: combine(self.messages_out, other.messages_out),
            bytes_out: combine(self.bytes_out, other.bytes_out),
        }
    }

    pub fn add_from(&mut self, other: Volume) {
        *self = self.zip(other, u64::saturating_add);
    }
}

/// The traffic of one namespace since the broker started. Its topics share it.
#[derive(Default)]
pub(crate) struct TrafficMeter(Mutex<Volume>);

impl TrafficMeter {
    pub(crate) fn count_in(&self, messages_in: u64, bytes_in: u64) {
        self.0.lock().add_from(Volume { messages_in, bytes_in, ..Volume::default() });
    }

    pub(crate) fn count_out(&self, messages_out: u64, bytes_out: u64) {
        self.0.lock().add_from(Volume { messages_out, bytes_out, ..Volume::default() });
    }

    fn total(&self) -> Volume {
        *self.0.lock()
    }
}

#[derive(Default)]
struct Metered {
    meter: Arc<TrafficMeter>,
    /// The part of the total that [`TrafficMeters::take_new`] has returned.
    taken: Volume,
    is_deleted: bool,
}

/// The meters of all namespaces that have had a topic on this broker.
#[derive(Default)]
pub struct TrafficMeters {
    is_metered: OnceLock<fn(&TopicName) -> bool>,
    by_namespace: Mutex<BTreeMap<NamespaceName, Metered>>,
    /// The traffic of the namespaces that were removed from `by_namespace`. Only a holder of that lock changes it.
    of_deleted: Mutex<Volume>,
}

impl TrafficMeters {
    /// Meters the topics that are loaded from now on, if `is_metered` accepts them. Only the first call counts.
    pub fn start(&self, is_metered: fn(&TopicName) -> bool) {
        let _ = self.is_metered.set(is_metered);
    }

    pub(crate) fn of(&self, topic: &TopicName) -> Option<Arc<TrafficMeter>> {
        let is_metered = self.is_metered.get()?;
        if !is_metered(topic) {
            return None;
        }
        let mut all = self.by_namespace.lock();
        let metered = all.entry(topic.namespace().clone()).or_default();
        metered.is_deleted = false;
        Some(Arc::clone(&metered.meter))
    }

    /// Returns the traffic of each existing namespace since the broker started.
    pub fn totals(&self) -> Vec<(NamespaceName, Volume)> {
        let all = self.by_namespace.lock();
        let existing = all.iter().filter(|(_, metered)| !metered.is_deleted);
        existing.map(|(namespace, metered)| (namespace.clone(), metered.meter.total())).collect()
    }

    /// Returns the traffic of all namespaces since the broker started, including deleted ones. It never decreases.
    pub fn sum(&self) -> Volume {
        let all = self.by_namespace.lock();
        let mut sum = *self.of_deleted.lock();
        for metered in all.values() {
            sum.add_from(metered.meter.total());
        }
        sum
    }

    /// Returns the traffic since the previous call. A deleted namespace is dropped once all its traffic is taken.
    pub fn take_new(&self) -> Vec<(NamespaceName, Volume)> {
        let mut new = Vec::new();
        self.by_namespace.lock().retain(|namespace, metered| {
            // This is decided before the total is read, because a closing topic may still add to it.
            let stays = !metered.is_deleted || Arc::strong_count(&metered.meter) > 1;
            let total = metered.meter.total();
            if total != metered.taken {
                new.push((namespace.clone(), total.zip(metered.taken, u64::saturating_sub)));
                metered.taken = total;
            }
            if !stays {
                self.of_deleted.lock().add_from(total);
            }
            stays
        });
        new
    }

    pub(super) fn forget(&self, deleted: &NamespaceName) {
        if let Some(metered) = self.by_namespace.lock().get_mut(deleted) {
            metered.is_deleted = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_keeps_the_traffic_of_a_deleted_namespace() {
        let meters = TrafficMeters::default();
        meters.start(|_| true);
        let topic: TopicName = "persistent://a/b/t".parse().unwrap();
        meters.of(&topic).unwrap().count_in(2, 20);
        meters.forget(topic.namespace());
        assert_eq!(meters.sum().messages_in, 2);
        meters.take_new();
        meters.of(&topic).unwrap().count_in(1, 10);
        assert_eq!(meters.sum().messages_in, 3);
    }

    #[test]
    fn traffic_is_taken_once_even_after_its_namespace_is_deleted() {
        let meters = TrafficMeters::default();
        meters.start(|topic| topic.local() != "own");
        let topic: TopicName = "persistent://a/b/t".parse().unwrap();
        let of = |volume: Volume| vec![(topic.namespace().clone(), volume)];
        assert!(meters.of(&"persistent://a/b/own".parse().unwrap()).is_none());

        meters.of(&topic).unwrap().count_in(2, 20);
        let published = Volume { messages_in: 2, bytes_in: 20, ..Volume::default() };
        assert_eq!(meters.take_new(), of(published));
        assert!(meters.take_new().is_empty());
        assert_eq!(meters.totals(), of(published));

        meters.of(&topic).unwrap().count_out(1, 10);
        meters.forget(topic.namespace());
        assert!(meters.totals().is_empty());
        assert_eq!(meters.take_new(), of(Volume { messages_out: 1, bytes_out: 10, ..Volume::default() }));
        assert!(meters.by_namespace.lock().is_empty());
    }
}
