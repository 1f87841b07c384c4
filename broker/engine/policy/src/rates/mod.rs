//! Measures message and byte rates, and enforces rate limits.

mod counter;
mod quota;
mod resource_groups;
mod throttle;

pub use counter::Counter;
pub use quota::RateQuota;
pub use resource_groups::{Group, ResourceGroups};
pub use throttle::{Allowance, SharedThrottle, Throttle};
