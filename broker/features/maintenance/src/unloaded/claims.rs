//! Assigns an owner to every bundle that has topics, even if no client looks them up. Otherwise their
//! backlogs would be neither maintained nor counted after a broker dies.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::routes;
use magnetar_broker_cluster::lookup::{Located, LookupOptions};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_log::failing_jobs::{JobKind, WHOLE_BROKER};
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::coverage::unserved;

/// Interval at which the schedule is consulted, which costs no request.
const TICK: Duration = Duration::from_secs(1);
/// Interval between checks while no bundle changes its owner.
const CHECK_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Interval between checks while owners change, or after a check that has found work.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);
/// Time after a broker's departure in which every change of an owner is checked at once. The records of its bundles can
/// outlast its registration by a drain or a lease.
const DEPARTURE_TIME: Duration = Duration::from_secs(60);

/// Delay between the election and the first check, so that brokers that start together each get a share of
/// the bundles.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(10);

const ASSIGNMENT: JobKind =
    JobKind::new("bundle-assignment", "assign owners to unowned bundles", Duration::from_secs(60))
        .at_most(CHECK_INTERVAL);

/// Decides when the leader looks for unowned bundles. Every broker follows the departures, because the one that has died
/// may be the leader.
#[derive(Default)]
struct Schedule {
    /// The id and the start time of each registered broker.
    brokers: BTreeSet<(String, u64)>,
    urgent_until: Duration,
    /// The time of the next regular check, or `None` while this broker is not the leader.
    next: Option<Duration>,
    /// The cluster's count of ownership changes at the start of the last check.
    checked_changes: Option<u64>,
    /// The end of the last check, and whether that has failed.
    checked_at: Option<Duration>,
    has_failed: bool,
}

impl Schedule {
    fn follow_brokers(&mut self, now: Duration, brokers: BTreeSet<(String, u64)>) {
        // A check fails while a pool has no broker, and a new broker may be the missing one.
        if !self.brokers.is_subset(&brokers) || (self.has_failed && self.brokers != brokers) {
            self.urgent_until = now + DEPARTURE_TIME;
            self.checked_changes = None;
        }
        self.brokers = brokers;
    }

    fn is_due(&mut self, now: Duration, changes: u64) -> bool {
        // A namespace that keeps failing must not delay the bundles of the others.
        let is_rested = self.checked_at.is_some_and(|at| now >= at + BUSY_INTERVAL);
        now >= *self.next.get_or_insert(now + FIRST_CHECK_DELAY)
            || (self.checked_changes != Some(changes) && (now < self.urgent_until || is_rested))
    }
}

/// Assigns unowned bundles whenever this broker is the leader. Never returns.
pub async fn assign_bundles(node: Arc<Node>, cluster: Arc<Cluster>) {
    let mut schedule = Schedule::default();
    loop {
        let began = node.clock.now();
        schedule.follow_brokers(began, registered(&cluster));
        let changes = cluster.ownership_changes();
        if !cluster.is_leader() {
            schedule.next = None;
            schedule.checked_at = None;
            schedule.has_failed = false;
            node.failing_jobs.forget_kind(ASSIGNMENT);
        } else if schedule.is_due(began, changes) {
            let outcome = claim_all(&node, &cluster).await;
            let now = node.clock.now();
            schedule.checked_changes = Some(changes);
            schedule.checked_at = Some(now);
            schedule.has_failed = outcome.is_err();
            let delay = match outcome {
                Ok(has_found_work) => {
                    node.failing_jobs.succeeded(ASSIGNMENT, WHOLE_BROKER);
                    // A chosen broker may not have claimed its bundle.
                    if has_found_work {
                        schedule.checked_changes = None;
                    }
                    CHECK_INTERVAL
                }
                Err(error) => {
                    node.failing_jobs.failed(ASSIGNMENT, WHOLE_BROKER, now.saturating_sub(began), error)
                }
            };
            schedule.next = Some(now + delay);
        }
        // A check of a large cluster is followed by a pause of the same length.
        let took = node.clock.now().saturating_sub(began);
        node.clock.sleep(took.clamp(TICK, BUSY_INTERVAL)).await;
    }
}

fn registered(cluster: &Cluster) -> BTreeSet<(String, u64)> {
    cluster.directory().now().iter().map(|(id, record)| (id.clone(), record.start_timestamp)).collect()
}

/// Returns whether a bundle lacked an owner. Goes on after a namespace that fails, and returns the first error.
async fn claim_all(node: &Node, cluster: &Cluster) -> Result<bool, StoreError> {
    let owned: HashSet<String> = cluster.owners().await?.into_keys().collect();
    let mut outcome = Ok(false);
    for namespace in node.store.all_namespaces().await? {
        let claimed = claim(node, cluster, &namespace, &owned).await;
        outcome = outcome.and_then(|before| claimed.map(|found| before || found));
    }
    outcome
}

async fn claim(
    node: &Node,
    cluster: &Cluster,
    namespace: &NamespaceName,
    owned: &HashSet<String>,
) -> Result<bool, StoreError> {
    let topics = unserved(node, cluster, namespace, owned).await?;
    for topic in &topics {
        place(node, topic).await?;
    }
    Ok(!topics.is_empty())
}

/// Has the topic's bundle assigned by looking the topic up, as a client would.
async fn place(node: &Node, topic: &TopicName) -> Result<(), StoreError> {
    if let Located::Ask { broker, authoritative: true } =
        node.ownership.locate(topic, LookupOptions::default()).await?
        && let Err(error) = node.calls.call(&broker, &routes::look_up(topic, true)).await.required()
    {
        tracing::debug!(%topic, %error, "could not ask the chosen broker to claim the topic's bundle; retrying at the next check");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_failure(now: Duration) -> Schedule {
        Schedule {
            next: Some(now + CHECK_INTERVAL),
            checked_changes: Some(5),
            checked_at: Some(now),
            has_failed: true,
            ..Schedule::default()
        }
    }

    #[test]
    fn a_failed_check_does_not_delay_the_check_after_a_change_of_owners() {
        let mut schedule = after_failure(Duration::ZERO);
        assert!(!schedule.is_due(TICK, 6));
        assert!(!schedule.is_due(BUSY_INTERVAL, 5));
        assert!(schedule.is_due(BUSY_INTERVAL, 6));
    }

    #[test]
    fn a_failed_check_is_repeated_as_soon_as_a_broker_joins() {
        let now = Duration::from_secs(1_000);
        let mut schedule = after_failure(now);
        assert!(!schedule.is_due(now, 5));
        schedule.follow_brokers(now, BTreeSet::from([("a".to_owned(), 1)]));
        assert!(schedule.is_due(now, 5));
    }

    #[test]
    fn a_new_leader_waits_for_brokers_that_start_but_not_after_one_has_died_or_restarted() {
        let second = Duration::from_secs;
        let brokers = |starts: &[(&str, u64)]| {
            BTreeSet::from_iter(starts.iter().map(|(id, start)| ((*id).to_owned(), *start)))
        };
        for after in [brokers(&[("a", 1)]), brokers(&[("a", 1), ("b", 2)])] {
            let mut schedule = Schedule::default();
            schedule.follow_brokers(second(0), brokers(&[("a", 1)]));
            schedule.follow_brokers(second(1), brokers(&[("a", 1), ("b", 1)]));
            assert!(!schedule.is_due(second(1), 5));
            schedule.follow_brokers(second(2), after);
            assert!(schedule.is_due(second(2), 5));
            schedule.checked_changes = Some(5);
            assert!(!schedule.is_due(second(3), 5));
            assert!(schedule.is_due(second(4), 6), "the records of its bundles have expired later");
        }
    }
}
