//! Chooses the brokers for the child segments of an automatic split or merge. A segment's name determines its
//! bundle, and its id can be chosen freely. Ids are therefore skipped until the name hashes to the broker
//! with the fewest of the topic's segments, so no bundle has to move.

use std::collections::HashMap;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::scalable::{Change, Segment};
use magnetar_common::bundles::{BundleRange, Bundles};
use magnetar_common::topic_name::TopicName;

use super::control::Control;

/// Number of ids that are tried for each child segment.
const CANDIDATES: u64 = 32;

struct Places<'a> {
    service: &'a BrokerService,
    bundles: Bundles,
    /// The owner of each bundle that was looked up, or `None` if no broker can serve the bundle now.
    owners: HashMap<BundleRange, Option<String>>,
}

/// A broker and one of its bundles.
type Place = (String, BundleRange);

impl Places<'_> {
    async fn of(&mut self, segment: &TopicName) -> Option<Place> {
        let bundle = self.bundles.of_hash(segment.bundle_hash());
        if !self.owners.contains_key(&bundle) {
            let owner = self.service.calls.serving(segment).await;
            self.owners.insert(bundle, owner.map(|owner| owner.http_url));
        }
        Some((self.owners[&bundle].clone()?, bundle))
    }
}

impl Control<'_> {
    /// Reassigns the children's ids to spread the segments across brokers. Segments are also spread across
    /// each broker's bundles, so that the load balancer can separate them.
    pub(super) async fn place(&self, change: &mut Change) -> Result<(), StoreError> {
        let Some(cluster) = &self.service.cluster else { return Ok(()) };
        let bundles = cluster.boundaries().get(self.topic.namespace()).await?.bundles;
        let mut places = Places { service: self.service, bundles, owners: HashMap::new() };
        let layout = &self.record.layout;
        let parents = change.parents();
        let mut taken: Vec<Place> = Vec::new();
        for staying in layout.active().into_iter().filter(|segment| !parents.contains(&segment.id)) {
            taken.extend(places.of(&layout.name_of(self.topic, staying)).await);
        }
        let mut next_id = layout.next_id;
        for child in &mut change.children {
            let mut candidates = Vec::new();
            for id in next_id..next_id + CANDIDATES {
                let name = layout.name_of(self.topic, &Segment { id, ..child.clone() });
                candidates.extend(places.of(&name).await.map(|place| (id, place)));
            }
            let crowd = |(_, place): &(u64, Place)| {
                let on_broker = taken.iter().filter(|(broker, _)| *broker == place.0);
                (on_broker.clone().count(), on_broker.filter(|(_, bundle)| *bundle == place.1).count())
            };
            let best = candidates.into_iter().min_by_key(crowd);
            child.id = best.as_ref().map_or(next_id, |(id, _)| *id);
            taken.extend(best.map(|(_, place)| place));
            next_id = child.id + 1;
        }
        Ok(())
    }
}
