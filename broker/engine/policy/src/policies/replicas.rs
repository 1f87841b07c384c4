//! Holds the replicas that Kafka's tools have asked for. They are only reported back, because the bookies replicate the data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::cleanup::OWN_PROPERTY;

const FIELD: &str = "replicas";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedReplicas {
    /// The replication factor of the partitions that have no assignment.
    pub factor: usize,
    /// The broker ids that a tool has assigned, by partition number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub assigned: BTreeMap<i32, Vec<i32>>,
}

impl RequestedReplicas {
    /// Maximum replication factor. Metadata lists that many ids twice for each partition.
    pub const FACTOR_MAX: usize = 32;

    pub fn with_factor(factor: usize) -> Self {
        RequestedReplicas { factor, assigned: BTreeMap::new() }
    }

    /// Reads the request from a topic's own policies. A topic without one has a factor of 1.
    pub fn stored(own: &Map<String, Value>) -> Self {
        let stored = own.get(OWN_PROPERTY).and_then(|own| Self::deserialize(&own[FIELD]).ok());
        let is_valid = |stored: &Self| {
            let mut counts = stored.assigned.values().map(Vec::len).chain([stored.factor]);
            counts.all(|count| (1..=Self::FACTOR_MAX).contains(&count))
        };
        stored.filter(is_valid).unwrap_or_else(|| Self::with_factor(1))
    }

    /// Writes the request into the object of a topic's [`OWN_PROPERTY`].
    pub fn store(&self, property: &mut Value) {
        if *self != Self::with_factor(1) || property.get(FIELD).is_some() {
            property[FIELD] = json!(self);
        }
    }

    pub fn factor_of(&self, partition: i32) -> usize {
        self.assigned.get(&partition).map_or(self.factor, Vec::len)
    }

    pub fn highest_factor(&self) -> usize {
        self.assigned.values().map(Vec::len).fold(self.factor, usize::max)
    }

    /// Adds assignments. Once all partitions have the same number of replicas, later partitions get that number too.
    pub fn assign(&mut self, assignments: &BTreeMap<i32, Vec<i32>>, partitions: i32) {
        self.assigned.extend(assignments.clone());
        let first = self.factor_of(0);
        if (1..partitions).all(|partition| self.factor_of(partition) == first) {
            self.factor = first;
        }
    }

    /// Returns the replicas that Metadata reports. They are all among the sorted ids in `live`, which repeat if they are few.
    pub fn reported(&self, partition: i32, leader: Option<i32>, live: &[i32]) -> Vec<i32> {
        if let Some(assigned) = self.assigned.get(&partition)
            && assigned.iter().all(|id| live.contains(id))
        {
            return assigned.clone();
        }
        let first = live.iter().position(|id| Some(*id) == leader).unwrap_or(0);
        live.iter().cycle().skip(first).take(self.factor_of(partition)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_reported_replicas_never_depends_on_the_brokers() {
        let mut replicas = RequestedReplicas::with_factor(3);
        assert_eq!(replicas.reported(0, Some(1), &[1]), [1, 1, 1]);
        assert_eq!(replicas.reported(0, Some(4), &[2, 4, 5, 6]), [4, 5, 6]);
        replicas.assign(&[(0, vec![5, 2])].into(), 2);
        assert_eq!(replicas.reported(0, Some(4), &[2, 4, 5]), [5, 2]);
        assert_eq!(replicas.reported(0, None, &[2, 4]), [2, 4]);
        assert_eq!(replicas.factor_of(1), 3);
        replicas.assign(&[(1, vec![2, 4])].into(), 2);
        assert_eq!(replicas.factor_of(2), 2);
    }
}
