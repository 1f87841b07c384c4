//! Applies rate limits to the messages and writes that do not pass through a topic of their tenant.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Group;
use super::resource_groups::ResourceGroups;
use super::throttle::Throttle;
use crate::policies::ResourceGroup;

/// A handle to some rate limits. Those of resource groups are shared with the groups' topics. The default has no limit.
/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RateQuota(Option<Arc<Mutex<Throttle>>>);

impl RateQuota {
    /// Returns the publish rate limits of some resource groups.
    pub fn new(all: &ResourceGroups, groups: &[ResourceGroup]) -> Self {
        let limited = groups.iter().filter(|group| group.publish.is_limited());
        let shared = Vec::from_iter(limited.map(|group| Group::join(all, group).publishing));
        if shared.is_empty() {
            return RateQuota(None);
        }
        let mut throttle = Throttle::default();
        throttle.share(shared);
        RateQuota(Some(Arc::new(Mutex::new(throttle))))
    }

    /// Returns how long the next write must wait.
    pub fn delay(&self, now: Duration) -> Duration {
        let Some(throttle) = &self.0 else { return Duration::ZERO };
        let throttle = throttle.lock();
        if throttle.allows(now).is_spent() { throttle.opens_at().saturating_sub(now) } else { Duration::ZERO }
    }

    /// Counts a write. An amount above the rate delays the writes and messages that follow.
    pub fn charge(&self, messages: u64, bytes: u64, now: Duration) {
        if let Some(throttle) = &self.0 {
            throttle.lock().spend(messages, bytes, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::Rate;

    #[test]
    fn a_charge_delays_the_topics_of_the_group_and_outlasts_other_groups_joining() {
        const SECOND: Duration = Duration::from_secs(1);
        let publish = Rate { messages: None, bytes: Some(100), period: SECOND };
        let group = |name: &str| ResourceGroup { name: name.into(), publish, dispatch: Rate::default() };
        let all = ResourceGroups::default();
        let quota = RateQuota::new(&all, &[group("tenant:a")]);
        assert_eq!(quota.delay(SECOND), Duration::ZERO);
        quota.charge(1, 1_100, SECOND);
        assert_eq!(quota.delay(SECOND).as_secs(), 10);

        Group::join(&all, &group("tenant:b"));
        let mut topic = Throttle::default();
        topic.share(vec![Group::join(&all, &group("tenant:a")).publishing]);
        assert_eq!([10, 12].map(|seconds| topic.allows(seconds * SECOND).is_spent()), [true, false]);
    }
}
