//! Relates positions of this cluster's log to positions in the other clusters, and decides when a replicated subscription
//! moves there. This module does no IO.
//!
//! A request is stored at some position in each remote log, and each cluster sends that position back behind all of its
//! own earlier entries. Whoever has consumed this log up to the last response has therefore consumed each remote log up to
//! its position. With three clusters a remote log also has entries of the third, so a second round waits for those.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_broker_topic::replication::Replication;
use magnetar_proto_base::ids::Position;

use super::markers::{Marker, Places};

/// Time after which a round without all its responses is given up.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum interval between the starts of two snapshots.
const INTERVAL_MIN: Duration = Duration::from_millis(900);
const SNAPSHOTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Snapshots {
    clusters: Vec<String>,
    round: Option<Round>,
    began_at: Option<Duration>,
    /// The complete snapshots, oldest first.
    complete: Vec<Snapshot>,
    /// Whether no message has been seen since the last snapshot began. An idle topic must not gain markers.
    is_quiet: bool,
    is_ticking: bool,
    /// The local position up to which the other clusters know each subscription's progress.
    known: BTreeMap<String, Position>,
    /// The subscriptions that the other clusters have been told to create.
    announced: BTreeSet<String>,
    /// The markers that each cluster's link has not taken yet.
    requests: BTreeMap<String, String>,
    updates: BTreeMap<String, BTreeMap<String, Update>>,
}

#[derive(Clone, Default)]
struct Update {
    places: Places,
    request: Option<String>,
}

struct Round {
    id: String,
    awaited: BTreeSet<String>,
    is_last: bool,
    snapshot: Snapshot,
}

struct Snapshot {
    at: Duration,
    /// The position of the last response, if one has arrived.
    local: Option<Position>,
    places: Places,
    /// The id of the first round's request, which is stored at `places`.
    request: String,
}

impl Snapshots {
    /// Starts a snapshot if one is due, and reports the subscriptions that have passed one. Returns whether a link has
    /// markers to take. `random` makes the snapshot's id unique.
    pub(super) fn tick(&mut self, topic: &Replication, now: Duration, random: u64) -> bool {
        if self.clusters != topic.clusters {
            *self = Snapshots { clusters: topic.clusters.clone(), ..Snapshots::default() };
        }
        let is_new = |(name, _): &(String, Position)| !self.known.contains_key(name);
        let is_wanted =
            !self.is_quiet || (self.complete.is_empty() && topic.subscriptions.iter().any(is_new));
        self.known.retain(|known, _| topic.subscriptions.iter().any(|(name, _)| name == known));
        if self.round.take_if(|round| now >= round.snapshot.at + ROUND_TIMEOUT).is_some() {
            self.is_quiet = false;
        }
        if topic.subscriptions.is_empty() {
            self.is_quiet = true;
            self.round = None;
            self.complete.clear();
        } else if is_wanted && self.round.is_none() && self.began_at.is_none_or(|at| now >= at + INTERVAL_MIN)
        {
            self.is_quiet = true;
            self.began_at = Some(now);
            let id = format!("{random:016x}");
            self.begin(
                id.clone(),
                self.clusters.len() == 1,
                Snapshot { at: now, local: None, places: Places::new(), request: id },
            );
        }
        self.announce(topic);
        let mut is_behind = false;
        for (name, first) in &topic.subscriptions {
            let passed = self.complete.partition_point(|snapshot| snapshot.local < Some(*first));
            is_behind |= passed < self.complete.len();
            let newest = self.complete[..passed]
                .last()
                .filter(|snapshot| snapshot.local > self.known.get(name).copied());
            let Some(Snapshot { local: Some(local), places, request, .. }) = newest else { continue };
            self.known.insert(name.clone(), *local);
            let update = Update { places: places.clone(), request: Some(request.clone()) };
            for cluster in &self.clusters {
                self.updates.entry(cluster.clone()).or_default().insert(name.clone(), update.clone());
            }
        }
        self.is_ticking = is_wanted || is_behind || self.round.is_some() || !self.is_quiet;
        !self.requests.is_empty() || !self.updates.is_empty()
    }

    /// Sends an update without positions for each new subscription. The other clusters create the subscription, so that it
    /// keeps their copies of the messages before the first snapshot. Apache Pulsar ignores such an update.
    fn announce(&mut self, topic: &Replication) {
        self.announced.retain(|known| topic.subscriptions.iter().any(|(name, _)| name == known));
        for (name, _) in &topic.subscriptions {
            if self.announced.insert(name.clone()) && !self.known.contains_key(name) {
                for cluster in &self.clusters {
                    self.updates.entry(cluster.clone()).or_default().entry(name.clone()).or_default();
                }
            }
        }
    }

    /// Returns whether [`Self::tick`] must be called again although nothing else happens.
    pub(super) fn is_ticking(&self) -> bool {
        self.is_ticking
    }

    fn begin(&mut self, id: String, is_last: bool, snapshot: Snapshot) {
        self.requests = self.clusters.iter().map(|cluster| (cluster.clone(), id.clone())).collect();
        self.round = Some(Round { id, awaited: self.clusters.iter().cloned().collect(), is_last, snapshot });
    }

    /// Takes note of a message in the log. Returns whether ticks must start again.
    pub(super) fn on_message(&mut self) -> bool {
        self.is_quiet = false;
        !std::mem::replace(&mut self.is_ticking, true)
    }

    /// Takes note that a link may have lost the markers that it had taken. Returns whether ticks must start again.
    pub(super) fn on_failure(&mut self) -> bool {
        self.known.clear();
        self.announced.clear();
        self.round.is_none() && !std::mem::replace(&mut self.is_ticking, true)
    }

    /// Takes note that another cluster has moved a subscription, so that the move is not reported back.
    pub(super) fn on_moved(&mut self, subscription: &str, position: Position) {
        let known = self.known.entry(subscription.to_owned()).or_insert(position);
        *known = position.max(*known);
    }

    /// Handles a response that is stored at `local`. Returns whether the links have a second request to take.
    pub(super) fn on_response(&mut self, cluster: &str, id: &str, remote: Position, local: Position) -> bool {
        let Some(round) = self.round.as_mut().filter(|round| round.id == id) else { return false };
        round.awaited.remove(cluster);
        round.snapshot.places.entry(cluster.to_owned()).or_insert(remote);
        round.snapshot.local = round.snapshot.local.max(Some(local));
        let Some(Round { id, is_last, snapshot, .. }) = self.round.take_if(|round| round.awaited.is_empty())
        else {
            return false;
        };
        if is_last {
            self.keep(snapshot);
        } else {
            self.begin(format!("{id}-2"), true, snapshot);
        }
        !is_last
    }

    /// Old snapshots are thinned out and not dropped, so that a consumer that is hours behind still passes some.
    fn keep(&mut self, snapshot: Snapshot) {
        let now = snapshot.at;
        self.complete.push(snapshot);
        if self.complete.len() > SNAPSHOTS_MAX {
            let gap_for_age = |(_, three): &(usize, &[Snapshot])| {
                (three[2].at - three[0].at).as_millis() * 1_000 / (now - three[1].at).as_millis().max(1)
            };
            let closest = self
                .complete
                .windows(3)
                .enumerate()
                .min_by_key(gap_for_age)
                .map_or(0, |(index, _)| index + 1);
            self.complete.remove(closest);
        }
    }

    pub(super) fn take(&mut self, cluster: &str) -> Vec<Marker> {
        let updates = self.updates.remove(cluster).into_iter().flatten();
        let updates = updates.map(|(subscription, Update { places, request })| Marker::Update {
            subscription,
            places,
            request,
        });
        updates.chain(self.requests.remove(cluster).map(|id| Marker::Request { id })).collect()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    fn at(entry: u64) -> Position {
        Position::new(LedgerId(1), EntryId(entry))
    }

    fn tick(snapshots: &mut Snapshots, clusters: &[&str], first: u64, second: u64) {
        let clusters = clusters.iter().map(ToString::to_string).collect();
        snapshots.tick(
            &Replication { clusters, subscriptions: vec![("s".into(), at(first))] },
            Duration::from_secs(second),
            second,
        );
    }

    fn respond(snapshots: &mut Snapshots, cluster: &str, remote: u64, local: u64) {
        let Some(Marker::Request { id }) = snapshots.take(cluster).pop() else {
            panic!("{cluster} has no request")
        };
        snapshots.on_response(cluster, &id, at(remote), at(local));
    }

    fn moved_to(snapshots: &mut Snapshots, cluster: &str) -> Option<Position> {
        snapshots.take(cluster).into_iter().find_map(|marker| match marker {
            Marker::Update { places, .. } => Some(places[cluster]),
            _ => None,
        })
    }

    #[test]
    fn a_subscription_moves_once_when_it_has_passed_the_response_and_an_idle_topic_writes_nothing() {
        let mut snapshots = Snapshots::default();
        tick(&mut snapshots, &["b"], 0, 0);
        respond(&mut snapshots, "b", 70, 10);
        tick(&mut snapshots, &["b"], 10, 1);
        assert_eq!(snapshots.take("b"), []);
        tick(&mut snapshots, &["b"], 11, 2);
        assert_eq!(moved_to(&mut snapshots, "b"), Some(at(70)));
        tick(&mut snapshots, &["b"], 11, 3_600);
        assert_eq!((snapshots.take("b"), snapshots.is_ticking()), (vec![], false));
        assert!(snapshots.on_failure());
        tick(&mut snapshots, &["b"], 11, 3_601);
        assert_eq!(moved_to(&mut snapshots, "b"), Some(at(70)));
    }

    #[test]
    fn three_clusters_keep_the_first_positions_and_wait_for_the_second_round() {
        let mut snapshots = Snapshots::default();
        let clusters = ["b", "c"];
        tick(&mut snapshots, &clusters, 0, 0);
        for (cluster, remote, local) in [("b", 70, 10), ("c", 80, 11), ("c", 88, 20), ("b", 77, 19)] {
            respond(&mut snapshots, cluster, remote, local);
        }
        tick(&mut snapshots, &clusters, 20, 1);
        assert_eq!(moved_to(&mut snapshots, "b"), None);
        tick(&mut snapshots, &clusters, 21, 2);
        assert_eq!(clusters.map(|cluster| moved_to(&mut snapshots, cluster)), [Some(at(70)), Some(at(80))]);
    }

    #[test]
    fn a_consumer_that_is_an_hour_behind_still_moves_the_remote_subscription() {
        let mut snapshots = Snapshots::default();
        for second in 0..7_200 {
            snapshots.on_message();
            tick(&mut snapshots, &["b"], 0, second);
            respond(&mut snapshots, "b", second, second);
        }
        tick(&mut snapshots, &["b"], 3_600, 7_200);
        let moved = moved_to(&mut snapshots, "b").unwrap();
        assert!(
            (at(2_700)..at(3_600)).contains(&moved) && snapshots.complete.len() == SNAPSHOTS_MAX,
            "{moved}"
        );
    }
}
