//! Limits the memory that a namespace's groups may use at one coordinator, and a tenant's at one broker. No IO.
//!
//! Every request that can enlarge a group computes its growth first, and is rejected unless the growth fits.
//! A request that enlarges nothing is always accepted, even in a namespace that an older release has left
//! above the limit.

/// Maximum memory for the groups of one namespace at one coordinator.
pub(super) const NAMESPACE_BYTES_MAX: usize = 16 << 20;

/// Memory usage above which new members and offsets are rejected. The rest is reserved for existing members
/// and offsets, whose size changes in a rebalance.
const ADMISSION_BYTES_MAX: usize = NAMESPACE_BYTES_MAX - (1 << 20);

#[derive(Clone, Copy, Debug)]
pub(super) struct Headroom {
    pub(super) used: usize,
    /// Whether the tenant's account allows a further member or offset, and the growth of an existing one.
    pub(super) may_add: bool,
    pub(super) may_grow: bool,
}

/// The number of bytes by which a request enlarges a group.
#[derive(Clone, Copy, Debug)]
pub(super) struct Growth {
    pub(super) bytes: usize,
    /// Whether the request adds a member or an offset.
    pub(super) is_addition: bool,
}

impl Growth {
    /// Returns the growth from `before` to `after` bytes. `before` is `None` if the member or offset does not
    /// exist yet.
    pub(super) fn between(before: Option<usize>, after: usize) -> Self {
        Growth { bytes: after.saturating_sub(before.unwrap_or(0)), is_addition: before.is_none() }
    }
}

impl Headroom {
    pub(super) fn allows(self, growth: Growth) -> bool {
        let max = if growth.is_addition { ADMISSION_BYTES_MAX } else { NAMESPACE_BYTES_MAX };
        let has_account_room = if growth.is_addition { self.may_add } else { self.may_grow };
        growth.bytes == 0 || (has_account_room && self.used + growth.bytes <= max)
    }
}
