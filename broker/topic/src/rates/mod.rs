//! Measures message and byte rates, and enforces rate limits.

mod counter;
mod quota;
mod resource_groups;
mod throttle;

pub(super) use counter::Counter;
pub use quota::RateQuota;
pub use resource_groups::ResourceGroups;
pub(super) use throttle::{Allowance, SharedThrottle, Throttle};
