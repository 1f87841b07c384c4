//! Raises the alert for an etcd that is nearly full, or whose size is unknown.

use std::time::Duration;

use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{Growth, SpaceState};
use magnetar_common::text::size;

use super::Alert;

/// The percentage of etcd's quota from which the alert is a warning. The rule `MagnetarMetadataStoreFilling` has the same.
const WARNING_PERCENT: u64 = 70;
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn alert(node: &Node) -> Option<Alert> {
    // The latest measurement may date from an outage that has ended.
    if matches!(node.store.space(), SpaceState::Unknown(_)) {
        within(&node.clock, MEASUREMENT_TIMEOUT, node.store.measure_space()).await;
    }
    alert_for(&node.store.space())
}

fn alert_for(state: &SpaceState) -> Option<Alert> {
    let is_failure = state.refusing(Growth::New).is_some();
    let (what, advice) = match state {
        SpaceState::Unknown(reason) => (
            "It is unknown how full etcd is".to_owned(),
            format!(
                "{reason}; new topics are accepted until etcd refuses all writes, so let the brokers read its status and metrics"
            ),
        ),
        SpaceState::Known(space) if space.used_percent() >= WARNING_PERCENT => (
            format!("etcd uses {} % of its quota of {}", space.used_percent(), size(space.quota_bytes)),
            format!(
                "new topics are refused from {} % on; delete topics, lower etcd's --auto-compaction-retention, or raise its \
                 --quota-backend-bytes",
                Growth::New.refused_from_percent()
            ),
        ),
        SpaceState::Known(_) | SpaceState::Unlimited => return None,
    };
    Some(Alert { what, advice, topic: None, is_failure })
}

#[cfg(test)]
mod tests {
    use magnetar_common::metadata::Space;

    use super::*;

    #[test]
    fn a_filling_or_unknown_size_is_a_warning_and_a_refusal_is_a_failure() {
        let is_failure = |state: SpaceState| alert_for(&state).map(|alert| alert.is_failure);
        let using = |used_bytes| SpaceState::Known(Space { used_bytes, quota_bytes: 100 });
        assert_eq!([69, 70, 79, 80].map(using).map(is_failure), [None, Some(false), Some(false), Some(true)]);
        assert_eq!(is_failure(SpaceState::Unknown("no metrics".into())), Some(false));
        assert_eq!(is_failure(SpaceState::Unlimited), None);
    }
}
